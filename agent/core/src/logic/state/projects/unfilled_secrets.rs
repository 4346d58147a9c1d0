//! Before kind 11, a secret inside a text became `[object Object]`. A database that was set up with
//! that password still has it, so the real secret would lock its clients out.

use crate::logic::{kinds, state::State};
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

impl State {
    pub(crate) fn unfilled_secrets(&self) -> impl Iterator<Item = Problem> {
        self.services.values().filter_map(|service| {
            let option = unfilled_option(service.spec())?;
            let set = self.script_of(&ProjectName::of(&service.name))?.in_force()?;
            let problem = Problem::SecretNotFilled { service: service.name.clone(), option };
            may_mean_secret(set).then_some(problem)
        })
    }

    /// Refuses to give a service the real secret unless somebody has edited the script.
    pub(super) fn check_keeps_passwords(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        set: &ModuleSet,
    ) -> Result<(), String> {
        let Some(in_force) = self.script_of(project).and_then(|script| script.in_force()) else {
            return Ok(());
        };
        if set.kind < Some(kinds::PLAIN_VALUES) || !scripts(in_force).eq(scripts(set)) {
            return Ok(());
        }
        for service in self.services.values().filter(|service| project.owns(&service.name)) {
            let Some(option) = unfilled_option(service.spec()) else { continue };
            let may_switch = match declaration.services.get(&service.name) {
                Some(spec) => {
                    unfilled_option(spec).as_ref() != Some(&option)
                        && spec.secret_references().any(secret_text::is_text)
                }
                // A hook may have set it, and would set it again.
                None => may_mean_secret(set),
            };
            if may_switch {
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

/// A text that a script spells out is meant.
fn may_mean_secret(set: &ModuleSet) -> bool {
    set.files.values().any(|text| text.contains("secret(") && !text.contains(UNFILLED))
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
