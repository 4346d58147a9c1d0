//! Deals with a bug of earlier releases: a secret that cluster.js embedded in a string became the
//! text `[object Object]`. Such a secret is called *unfilled* here.
//!
//! A database that was set up with that text as its password still has it, so giving its clients
//! the real secret would lock them out.

use crate::logic::{levels, state::State};
use disco_model::{
    problem::Problem,
    projects::{
        project::ProjectName,
        script::{Declaration, ModuleSet},
        secret_text,
    },
    services::{container::TextOrSecret, service::ServiceSpec},
};

const UNFILLED: &str = "[object Object]";
/// After `encodeURIComponent`, as passwords in URLs usually are.
const UNFILLED_IN_URL: &str = "%5Bobject%20Object%5D";

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns a problem for each service that runs with the text `[object Object]` where its
    /// script probably meant a secret. Earlier releases inserted that for a secret inside a text.
    pub(crate) fn unfilled_secrets(&self) -> impl Iterator<Item = Problem> {
        self.services.values().filter_map(|service| {
            let (option, line) = unfilled_option(service.spec())?;
            let set = self.script_of(&ProjectName::from_full_name(&service.name))?.deployed()?;
            let problem = Problem::SecretNotFilled { service: service.name.clone(), option };
            may_mean_secret(set, line).then_some(problem)
        })
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Refuses to give a service the real value of a secret for which an earlier release has
    /// inserted `[object Object]`. A database that was set up with that text as its password would
    /// lock its clients out. Any edit of the script counts as the user's confirmation, and lifts
    /// the refusal.
    ///
    /// `version` has the project's files that are being deployed, and `declaration` the services
    /// that they produce.
    pub(super) fn check_keeps_passwords(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        version: &ModuleSet,
    ) -> Result<(), String> {
        let Some(deployed) = self.script_of(project).and_then(|script| script.deployed()) else {
            return Ok(());
        };
        // A script runs by the rules of the feature level at which it was stored. Before
        // `PLAIN_VALUES`, these rules include the bug, so no password changes.
        let was_stored_after_fix = version.feature_level >= Some(levels::PLAIN_VALUES);
        if !was_stored_after_fix {
            return Ok(());
        }
        let is_script_edited = !scripts(deployed).eq(scripts(version));
        if is_script_edited {
            return Ok(());
        }
        for service in self.services.values().filter(|service| project.owns(&service.name)) {
            // For example: `env.DATABASE_URL`, and `postgres://app:[object Object]@db`.
            let Some((option, unfilled_line)) = unfilled_option(service.spec()) else { continue };
            let may_get_real_secret = match declaration.services.get(&service.name) {
                Some(new_spec) => may_fill_in_secret(new_spec, &option),
                // A callback in the script may create this service later, so its new spec is
                // unknown. Assume that it gets a secret if the script contains the word `secret`,
                // and does not spell out `unfilled_line` itself.
                None => may_mean_secret(version, unfilled_line),
            };
            if may_get_real_secret {
                let name = project.short_name(&service.name);
                return Err(format!(
                    "service `{name}` runs with the text {UNFILLED} in `{option}`, and the script \
                     now gives the secret's value; first change the password in the database to \
                     that value, then confirm it by any edit of cluster.js, like a comment"
                ));
            }
        }
        Ok(())
    }
}

/// Whether this line may come from a secret that was not filled in. Every way to name a secret
/// contains the word `secret`. A line that the same file spells out literally is intentional.
fn may_mean_secret(set: &ModuleSet, line: &str) -> bool {
    set.files.values().any(|text| text.contains("secret") && !text.contains(line))
}

/// Whether `new_spec` may have a real secret in the `option` that has had `[object Object]` so far.
/// That is assumed if the option no longer has that text, and the spec embeds a secret in some
/// string.
fn may_fill_in_secret(new_spec: &ServiceSpec, option: &str) -> bool {
    let stays_unfilled =
        unfilled_option(new_spec).is_some_and(|(new_option, _)| new_option == option);
    // A reference is either the bare name of a secret, or a text with secrets inside, like a URL.
    let embeds_secret = new_spec.secret_references().any(secret_text::is_text);
    embeds_secret && !stays_unfilled
}

/// The modules that people write. The others change with each build.
fn scripts(set: &ModuleSet) -> impl Iterator<Item = (&String, &String)> {
    set.files.iter().filter(|(name, _)| name.ends_with(".js") || name.ends_with(".mjs"))
}

/// Returns the first option that contains an unfilled secret, and the affected line.
fn unfilled_option(spec: &ServiceSpec) -> Option<(String, &str)> {
    for (name, value) in &spec.env {
        if let Some(line) = unfilled_line(value) {
            return Some((format!("env.{name}"), line));
        }
    }
    for (path, content) in spec.container.iter().flat_map(|container| &container.files) {
        if let TextOrSecret::Text(text) = content
            && let Some(line) = unfilled_line(text)
        {
            return Some((format!("files.{path}"), line));
        }
    }
    let line = spec.command.iter().find_map(|word| unfilled_line(word))?;
    Some(("command".into(), line))
}

fn unfilled_line(text: &str) -> Option<&str> {
    text.lines().find(|line| line.contains(UNFILLED) || line.contains(UNFILLED_IN_URL))
}
