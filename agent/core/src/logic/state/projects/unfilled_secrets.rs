//! Before kind 11, a secret inside a text became `[object Object]`. A database that was set up with
//! that password still has it, so the real secret would lock its clients out.

use crate::logic::state::State;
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
        for (name, spec) in &declaration.services {
            let running = self.services.get(name).map(|service| service.spec());
            if let Some(option) = running.and_then(unfilled_option)
                && unfilled_option(spec).as_ref() != Some(&option)
                && spec.secret_references().any(secret_text::is_text)
                && scripts(in_force).eq(scripts(set))
            {
                let name = project.short_name(name);
                return Err(format!(
                    "service `{name}` runs with the text {UNFILLED} in `{option}`, and would get \
                     the secret's value now; first change the password in the database to that \
                     value, then confirm it by any edit of cluster.js, like a comment"
                ));
            }
        }
        Ok(())
    }
}

/// The modules that people write. The others change with each build.
fn scripts(set: &ModuleSet) -> impl Iterator<Item = (&String, &String)> {
    set.files.iter().filter(|(name, _)| name.ends_with(".js") || name.ends_with(".mjs"))
}

fn unfilled_option(spec: &ServiceSpec) -> Option<String> {
    if let Some((name, _)) = spec.env.iter().find(|(_, value)| value.contains(UNFILLED)) {
        return Some(format!("env.{name}"));
    }
    for (path, content) in spec.container.iter().flat_map(|container| &container.files) {
        if matches!(content, TextOrSecret::Text(text) if text.contains(UNFILLED)) {
            return Some(format!("files.{path}"));
        }
    }
    spec.command.iter().any(|word| word.contains(UNFILLED)).then(|| "command".into())
}
