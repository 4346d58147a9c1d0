//! Finds mistakes in the exports of cluster.js, the user's script that describes the cluster. Disco
//! calls its exported functions (hooks) by name, so a misspelt one would never run. The most
//! important is `configure`, which declares the services.

use crate::frame::UnexportedConfigure;
use disco_model::base::spelling::nearest;

const CONFIGURE: &str = "configure";
/// The exports of cluster.js that Disco uses.
const KNOWN_EXPORTS: [&str; 5] = ["init", CONFIGURE, "leader", "follower", "project"];
/// The hooks of `disco.start`. Disco does not call exports with these names, because scripts
/// written for earlier releases may export them for `disco eval`.
const DISCO_START_HOOKS: [&str; 9] =
    ["start", "stop", "scale", "deploy", "undeploy", "status", "metrics", "events", "teardown"];

/// Returns the export known to Disco of which `name` is probably a misspelling.
fn intended_name(name: &str) -> Option<String> {
    nearest(&name.to_lowercase(), KNOWN_EXPORTS.into_iter().map(String::from))
}

/// The names that a module exports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exports {
    /// The names of the functions.
    pub hooks: Vec<String>,
    /// The names of the other exports.
    pub(super) non_functions: Vec<String>,
    pub(super) unexported: Option<UnexportedConfigure>,
}

impl Exports {
    pub fn has(&self, hook: &str) -> bool {
        self.hooks.iter().any(|known| known == hook)
    }

    /// Checks the exports of cluster.js for mistakes, and returns a warning for each export that
    /// Disco does not use. `has_services` says whether the script has declared a service.
    ///
    /// # Errors
    /// The script exports no function `configure`, but seems to be meant to.
    pub(super) fn check(&self, has_services: bool) -> Result<Vec<String>, String> {
        if !self.has(CONFIGURE) {
            self.check_configure_is_omitted_on_purpose(has_services)?;
        }
        Ok(self.unused_names().map(|name| self.warning_for_unused(name)).collect())
    }

    /// Returns the exported names that mean nothing to Disco.
    fn unused_names(&self) -> impl Iterator<Item = &String> {
        self.hooks
            .iter()
            .chain(&self.non_functions)
            .filter(|name| !KNOWN_EXPORTS.contains(&name.as_str()))
    }

    /// Fails if a script that exports no function `configure` seems to lack it by mistake. Applying
    /// such a script would remove all services. `has_services` says whether the script has declared
    /// a service anyway.
    fn check_configure_is_omitted_on_purpose(&self, has_services: bool) -> Result<(), String> {
        if self.non_functions.iter().any(|name| name == CONFIGURE) {
            return Err(
                "`configure` must be a function: `export function configure(cluster) { … }`".into(),
            );
        }

        // Look for `configure` under a wrong name, among the exports that Disco does not know.
        for name in self.unused_names() {
            let is_function = self.has(name);
            let is_misspelt = is_function && intended_name(name).as_deref() == Some(CONFIGURE);
            if name == "default" || is_misspelt {
                return Err(format!(
                    "it exports `{name}` but no `configure`, so it would declare no service: write \
                     `export function configure(cluster)`"
                ));
            }
        }

        // A `configure` without `export` is fine only if the script calls that function itself, and
        // so declares services.
        let Some(UnexportedConfigure { file, is_used }) = &self.unexported else { return Ok(()) };
        if *is_used && has_services {
            return Ok(());
        }
        Err(format!(
            "`configure` in {file} is not exported, so its services would be removed: write \
             `export` before it, or add `export {{ configure }};`. To run no services, export an \
             empty `configure`"
        ))
    }

    /// Returns the warning for an export that Disco does not use, with a guess at what the script's
    /// author meant.
    fn warning_for_unused(&self, name: &str) -> String {
        // These names work as hooks only if the script passes them to `disco.start`.
        if DISCO_START_HOOKS.contains(&name) {
            return format!(
                "cluster.js exports `{name}`, which only `disco eval` can use; for a hook, write \
                 `disco.start(cluster, {{ {name} }})`"
            );
        }
        // Suggest a similar name, unless the script exports that one too.
        if let Some(intended) = intended_name(name)
            && !self.has(&intended)
            && !self.non_functions.contains(&intended)
        {
            return format!(
                "cluster.js exports `{name}`, which Disco does not use; did you mean `{intended}`?"
            );
        }
        format!(
            "cluster.js exports `{name}`, which only `disco eval` can use; Disco itself uses {}",
            KNOWN_EXPORTS.join(", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_configure_is_refused_and_other_unknown_exports_are_named() {
        let table: [(&str, &str, Result<&str, &str>); 10] = [
            ("init configure leader follower", "project", Ok("")),
            ("init", "", Ok("")),
            ("init confgure", "", Err("exports `confgure` but no `configure`")),
            ("Configure", "", Err("exports `Configure` but no `configure`")),
            ("init", "default", Err("exports `default` but no `configure`")),
            ("init", "configure", Err("`configure` must be a function")),
            ("init", "config", Ok("exports `config`, which Disco does not use")),
            ("configure confgure", "", Ok("exports `confgure`, which only `disco eval` can use")),
            ("configure teardown", "", Ok("exports `teardown`, which only `disco eval` can use")),
            ("configure", "projekt", Ok("did you mean `project`?")),
        ];
        for (hooks, values, expected) in table {
            let names = |text: &str| text.split_whitespace().map(String::from).collect();
            let exports =
                Exports { hooks: names(hooks), non_functions: names(values), unexported: None };
            match (exports.check(false), expected) {
                (Ok(warnings), Ok("")) => assert!(warnings.is_empty(), "{warnings:?}"),
                (Ok(warnings), Ok(part)) => {
                    assert!(warnings.len() == 1 && warnings[0].contains(part), "{warnings:?}")
                }
                (Err(why), Err(part)) => assert!(why.contains(part), "{why}"),
                (found, _) => panic!("{hooks} {values}: {found:?}"),
            }
        }
    }
}
