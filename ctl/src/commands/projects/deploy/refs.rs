//! Chooses the commits to deploy from the references that a git server lists.

use disco_model::projects::{
    deploy::{DeploySource, is_commit},
    previews::{BRANCHES_MAX, is_branch, matches},
};
use proto::v1;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const HEADS: &str = "refs/heads/";
const TAGS: &str = "refs/tags/";

/// The commits that a poll of the git repository has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// The commit to deploy: the head of the configured branch, or the highest matching tag.
    pub head: String,
    /// The commit of each branch that matches `previews.branches`.
    pub branches: BTreeMap<String, String>,
}

/// Returns the prefixes of the git references that a poll must list.
pub fn prefixes(source: &DeploySource) -> Vec<String> {
    let fixed_prefix = |pattern: &str| pattern.split('*').next().unwrap_or_default().to_owned();
    let main = match (&source.tag, source.branch.as_str()) {
        (Some(tag), _) => format!("{TAGS}{}", fixed_prefix(tag)),
        (None, "") => "HEAD".to_owned(),
        (None, branch) => format!("{HEADS}{branch}"),
    };
    let previews =
        source.previews.iter().map(|options| format!("{HEADS}{}", fixed_prefix(&options.branches)));
    previews.chain([main]).collect()
}

impl Found {
    /// Returns the last poll's result as the cluster has stored it. `None` if no poll has
    /// succeeded, or the last one has failed.
    pub fn reported(deploy: &v1::Deploy) -> Option<Found> {
        if deploy.git_error.is_some() {
            return None;
        }
        let head = deploy.head.clone()?;
        let branches = deploy.branches.iter().map(|one| (one.name.clone(), one.commit.clone()));
        Some(Found { head, branches: branches.collect() })
    }

    /// Chooses the commit to deploy, and the branches that get previews, from a git server's list
    /// of references. `lines` is the output of `git ls-remote --symref`, or a server's answer as in
    /// gitprotocol-v2(5) or gitprotocol-pack(5).
    ///
    /// # Errors
    /// The repository lacks the configured branch or tag, or too many branches match
    /// `previews.branches`.
    pub fn read<'a>(
        source: &DeploySource,
        lines: impl Iterator<Item = &'a str>,
    ) -> Result<Found, String> {
        // Collect each reference's commit, and the default branch, which each format states
        // differently.
        let mut commits = BTreeMap::new();
        let mut default_branch = None;
        for line in lines {
            let words: Vec<&str> = line.split([' ', '\t', '\0', '\n']).collect();
            let attribute = |name| words.iter().skip(2).find_map(|word| word.strip_prefix(name));
            match words[..] {
                ["ref:", target, "HEAD"] => default_branch = Some(target),
                [id, name, ..] if is_commit(id) => {
                    if name == "HEAD" {
                        let target = attribute("symref-target:").or(attribute("symref=HEAD:"));
                        default_branch = default_branch.or(target);
                    }
                    // The commit of an annotated tag follows the tag's own id.
                    let commit = attribute("peeled:").filter(|id| is_commit(id)).unwrap_or(id);
                    commits.insert(name.trim_end_matches("^{}"), commit);
                }
                _ => {}
            }
        }

        // Choose the commit to deploy: the highest matching tag, or the head of the branch.
        let with_prefix = |prefix: &'static str| {
            commits.iter().filter_map(move |(name, id)| Some((name.strip_prefix(prefix)?, *id)))
        };
        let (production_branch, head) = match (&source.tag, source.branch.as_str()) {
            (Some(pattern), _) => {
                let tags = with_prefix(TAGS).filter(|(tag, _)| is_release(pattern, tag));
                let highest = tags.max_by_key(|(tag, _)| version(tag)).map(|(_, id)| id);
                (None, highest.ok_or(format!("tag {pattern}")))
            }
            (None, "") => (
                default_branch.and_then(|name| name.strip_prefix(HEADS)),
                commits.get("HEAD").copied().ok_or("default branch".into()),
            ),
            (None, branch) => {
                let found = with_prefix(HEADS).find(|(name, _)| *name == branch).map(|(_, id)| id);
                (Some(branch), found.ok_or(format!("branch {branch}")))
            }
        };
        let head = head.map_err(|missing_ref| {
            // Git takes a web page, such as a notice of maintenance, for an empty repository.
            if commits.is_empty() {
                return format!(
                    "the server lists no {missing_ref}: push it, or name another one; if it \
                     exists, check whether the address shows a maintenance or login page"
                );
            }
            format!("the repository has no {missing_ref}: push it, or name another one")
        })?;

        // Collect the branches that get previews.
        let is_previewed = |name: &str| {
            source.previews.as_ref().is_some_and(|options| matches(&options.branches, name))
                && Some(name) != production_branch
                && is_branch(name)
        };
        let branches = with_prefix(HEADS).filter(|(name, _)| is_previewed(name));
        let branches: BTreeMap<_, _> =
            branches.map(|(name, id)| (name.into(), id.into())).collect();
        if branches.len() > BRANCHES_MAX {
            return Err(format!(
                "more than {BRANCHES_MAX} branches match `previews.branches`: narrow it, or delete \
                 some"
            ));
        }
        Ok(Found { head: head.into(), branches })
    }

    /// Converts the branches that get previews to the form in which they are reported to the
    /// cluster.
    pub fn list(&self) -> v1::DeployBranches {
        let branches = self.branches.clone().into_iter();
        let branches =
            branches.map(|(name, commit)| v1::DeployBranch { name, commit, ..Default::default() });
        v1::DeployBranches { branches: branches.collect() }
    }
}

/// Whether `tag` matches `pattern`. Pre-releases must be asked for: `v*` does not match
/// `v2.0.0-rc1`, but `v*-rc*` does.
fn is_release(pattern: &str, tag: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == tag };
    let is_prerelease = |version: &str| {
        version.as_bytes().windows(3).any(|window| {
            window[0].is_ascii_digit() && window[1] == b'-' && window[2].is_ascii_alphabetic()
        })
    };
    matches(pattern, tag) && (rest.contains('-') || !is_prerelease(&tag[start.len()..]))
}

/// Orders tags by their numbers, so that `v1.10` follows `v1.9`.
fn version(tag: &str) -> (Vec<u128>, &str) {
    let numbers = tag.split(|c: char| !c.is_ascii_digit());
    (numbers.filter_map(|digits| digits.parse().ok()).collect(), tag)
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::projects::deploy::PreviewOptions;

    /// `<a>` stands for a commit.
    fn read(source: &DeploySource, text: &str) -> Result<(char, Vec<String>), String> {
        let ids = ["a", "b", "c"].iter();
        let text =
            ids.fold(text.to_owned(), |text, id| text.replace(&format!("<{id}>"), &id.repeat(40)));
        let found = Found::read(source, text.lines())?;
        Ok((found.head.chars().next().unwrap(), found.branches.into_keys().collect()))
    }

    #[test]
    fn the_branch_of_production_gets_no_preview_in_any_form_of_the_list() {
        let previews = PreviewOptions { branches: "*".into(), ..PreviewOptions::default() };
        let source = DeploySource { previews: Some(previews.into()), ..DeploySource::default() };
        for start in [
            "ref: refs/heads/main\tHEAD\n<a>\tHEAD",
            "<a> HEAD symref-target:refs/heads/main",
            "<a> HEAD\0multi_ack symref=HEAD:refs/heads/main agent=git",
        ] {
            let list =
                format!("{start}\n<a> refs/heads/main\n<b> refs/heads/x\n<c> refs/pull/1/head");
            assert_eq!(read(&source, &list), Ok(('a', vec!["x".into()])), "{start}");
        }
        let source = DeploySource { branch: "main".into(), ..source };
        assert!(read(&source, "<a> refs/heads/main2").unwrap_err().contains("no branch main"));
        assert!(read(&source, "").unwrap_err().contains("maintenance"));
    }

    #[test]
    fn the_highest_release_among_the_tags_is_deployed() {
        for (tag, list, expected) in [
            ("v*", "<a> refs/tags/v1.10\n<b> refs/tags/v1.9\n<c> refs/tags/w3", 'a'),
            ("v*", "<a> refs/tags/v1.0\n<b> refs/tags/v2.0-rc1", 'a'),
            ("v*-rc*", "<a> refs/tags/v1.0\n<b> refs/tags/v2.0-rc1", 'b'),
            ("r-*", "<a> refs/tags/r-2026-12-30\n<b> refs/tags/r-2026-02-01", 'a'),
            ("v1", "<a> refs/tags/v1\n<b> refs/tags/v1^{}\n<c> refs/tags/v10", 'b'),
            ("v1", "<a> refs/tags/v1 peeled:<b>", 'b'),
        ] {
            let source = DeploySource { tag: Some(tag.into()), ..DeploySource::default() };
            assert_eq!(read(&source, list), Ok((expected, vec![])), "{tag}: {list}");
        }
    }
}
