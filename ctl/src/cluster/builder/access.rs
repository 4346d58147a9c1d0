//! Checks what an image build may read on this machine. The build's options come from the cluster's
//! leader, which must not be able to request arbitrary local files or variables.

use super::BuildRecipe;
use crate::{folder::guard::outside, terminal::message::Failure};
use disco_spec::{BuildSpec, BuildValue};
use std::{io::ErrorKind, path::PathBuf};

impl BuildRecipe<'_> {
    /// Checks every path that the build reads, and does the same for the builds of its base images
    /// (`bases`). Returns a list, for display, of what they use from outside the project folder.
    ///
    /// # Errors
    /// A path leads to a cluster's private keys. Or the build uses an outside file or variable that
    /// is not mentioned in any of the project's modules (its scripts and Compose files).
    pub fn check(&self) -> Result<Vec<String>, Failure> {
        // This call fails if a path leads to a cluster's keys.
        let outside_uses = self.outside_uses()?;
        let uses_of_bases =
            self.bases.iter().map(Self::check).collect::<Result<Vec<_>, _>>()?.concat();

        // The options for building a base image are read from local Compose files, and not sent by
        // the leader, so they can be trusted. Only such a build has a `tag`.
        let is_base_image = self.tag.is_some();
        for (as_written, description) in &outside_uses {
            let mention = as_written.trim_start_matches("./");
            let is_mentioned = self.draft.modules.texts.values().any(|text| text.contains(mention));
            if !is_base_image && !is_mentioned {
                return Err(self
                    .build_failure()
                    .because(format!(
                        "the build would get {description}, but the modules do not name it"
                    ))
                    .hint(format!("write \"{as_written}\" in cluster.js as one string")));
            }
        }
        let descriptions = outside_uses.into_iter().map(|(_, description)| description);
        Ok(descriptions.chain(uses_of_bases).collect())
    }

    /// Lists what the build uses from outside the project folder. Each pair has the text by which
    /// the build's options request the resource, and a description for the user.
    fn outside_uses(&self) -> Result<Vec<(&str, String)>, Failure> {
        let build = &self.build;
        let mut outside_uses = Vec::new();
        let mut paths = Vec::new();
        for location in [&build.context].into_iter().chain(build.contexts.values()) {
            match location.strip_prefix("oci-layout://") {
                None if BuildSpec::is_address(location) => {
                    outside_uses.push((location.as_str(), location.clone()))
                }
                layout => {
                    paths.push((location.as_str(), self.folder.join(layout.unwrap_or(location))))
                }
            }
        }

        // A Dockerfile inside the context is covered by the check of the context, unless its own
        // path is refused or missing.
        let is_inside = |path: &PathBuf| {
            self.context().is_some_and(|folder| matches!(outside(&folder, path), Ok(None)))
        };
        let needs_check = |path: &PathBuf| !is_inside(path) || outside(self.folder, path).is_err();
        paths.extend(
            self.dockerfile()
                .filter(needs_check)
                .map(|path| (build.dockerfile.as_deref().unwrap_or_default(), path)),
        );
        for value in build.args.values().chain(build.secrets.values()) {
            match value {
                BuildValue::File(path) => paths.push((path, self.folder.join(path))),
                BuildValue::Variable(name)
                    if !self.draft.modules.build_values.contains_key(name) =>
                {
                    outside_uses.push((name, format!("the variable {name}")));
                }
                _ => {}
            }
        }
        for agent in &build.ssh {
            match agent.split_once('=') {
                Some((_, files)) => {
                    paths.extend(files.split(',').map(|path| (path, self.folder.join(path))))
                }
                None => outside_uses.push(("ssh", "your SSH agent".into())),
            }
        }
        outside_uses.extend(
            build
                .network
                .iter()
                .filter(|network| *network == "host")
                .map(|_| ("network", "this machine's network".into())),
        );

        // Keep the paths that resolve to a location outside the project folder.
        for (as_written, path) in paths {
            match outside(self.folder, &path) {
                Ok(resolved) => outside_uses
                    .extend(resolved.map(|resolved| (as_written, resolved.display().to_string()))),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    return Err(self
                        .build_failure()
                        .because(format!("{}: {error}", path.display())));
                }
            }
        }

        Ok(outside_uses)
    }
}
