//! Before kind 11, a secret inside a text became `[object Object]`. A database that was set up with
//! that password still has it, so the real secret would lock its clients out.

use crate::logic::{kinds, state::State};
use disco_model::{
    problem::Problem,
    projects::{project::ProjectName, script::ModuleSet, secret_text},
    services::{container::TextOrSecret, service::ServiceSpec},
};

const UNFILLED: &str = "[object Object]";
/// After `encodeURIComponent`, as passwords in URLs usually are.
const UNFILLED_IN_URL: &str = "%5Bobject%20Object%5D";

impl State {
    pub(crate) fn unfilled_secrets(&self) -> impl Iterator<Item = Problem> {
        self.services.values().filter_map(|service| {
            let option = unfilled_option(service.spec())?;
            let set = self.script_of(&ProjectName::of(&service.name))?.in_force()?;
            let may_be_secret =
                |text: &String| text.contains("secret(") && !text.contains(UNFILLED);
            let problem = Problem::SecretNotFilled { service: service.name.clone(), option };
            set.files.values().any(may_be_secret).then_some(problem)
        })
    }

    /// Refuses to give a service the real secret unless somebody has edited the script. `set` has
    /// made `spec`, and `before` may have made the running service.
    pub(super) fn check_keeps_password(
        &self,
        name: &str,
        spec: &ServiceSpec,
        set: &ModuleSet,
        before: Option<&ModuleSet>,
    ) -> Result<(), String> {
        let running = self.services.get(name).map(|service| service.spec());
        if let Some(option) = running.and_then(unfilled_option)
            && unfilled_option(spec).as_ref() != Some(&option)
            && spec.secret_references().any(secret_text::is_text)
            && before.is_some_and(|before| scripts(before).eq(scripts(set)))
        {
            return Err(format!(
                "service `{name}` runs with the text {UNFILLED} in `{option}`, and would get the \
                 secret's value now; first change the password in the database to that value, \
                 then confirm it by any edit of cluster.js, like a comment"
            ));
        }
        Ok(())
    }

    /// The same for a service that a hook sets. Its script is in force by then.
    pub(super) fn check_hook_keeps_password(
        &self,
        project: &ProjectName,
        name: &str,
        spec: &ServiceSpec,
    ) -> Result<(), String> {
        let Some(script) = self.script_of(project) else { return Ok(()) };
        let Some(set) = script.current() else { return Ok(()) };
        let converting = script.sets.iter().rfind(|it| it.kind < Some(kinds::PLAIN_VALUES));
        self.check_keeps_password(name, spec, set, converting.or(script.sets.front()))
    }
}

/// The modules that people write. The others change with each build.
fn scripts(set: &ModuleSet) -> impl Iterator<Item = (&String, &String)> {
    set.files.iter().filter(|(name, _)| name.ends_with(".js") || name.ends_with(".mjs"))
}

fn unfilled_option(spec: &ServiceSpec) -> Option<String> {
    let is_unfilled = |text: &String| text.contains(UNFILLED) || text.contains(UNFILLED_IN_URL);
    if let Some((name, _)) = spec.env.iter().find(|(_, value)| is_unfilled(value)) {
        return Some(format!("env.{name}"));
    }
    for (path, content) in spec.container.iter().flat_map(|container| &container.files) {
        if matches!(content, TextOrSecret::Text(text) if is_unfilled(text)) {
            return Some(format!("files.{path}"));
        }
    }
    spec.command.iter().any(is_unfilled).then(|| "command".into())
}
