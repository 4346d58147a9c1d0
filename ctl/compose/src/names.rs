//! The name of a stack. Its volumes are named after it, so it must never change by accident.

use super::{
    compat,
    load::{Loader, is_default, name_in},
    notes::Warnings,
    read_options::{Naming, stack_name},
    stored::PROJECT_NAME,
    variables::Variables,
    yaml::Node,
};
use disco_model::base::limits::NAME_BYTES_MAX;
use std::path::Path;

pub(crate) struct Names {
    pub stack: String,
    /// The value of `${COMPOSE_PROJECT_NAME}`.
    pub variable: String,
    /// The name that the variables or files ask for.
    pub wanted: Option<String>,
}

impl Names {
    pub(crate) fn of(
        loader: &Loader,
        path: &Path,
        documents: &[Node],
        naming: &Naming,
        variables: &Variables,
    ) -> Result<Names, String> {
        let fallback = if is_default(path) || *naming == Naming::NewByEnvFile {
            path.parent().and_then(Path::file_name)
        } else {
            path.file_stem()
        };
        let fallback = stack_name(&fallback.unwrap_or_default().to_string_lossy());
        let wanted = match variables.get(PROJECT_NAME).filter(|name| !name.is_empty()) {
            Some(name) => Some(name.to_owned()),
            None => {
                name_in(documents, &variables.with(PROJECT_NAME, &fallback), loader.files.budget)?
            }
        };
        let wanted = wanted.map(|name| stack_name(&name));
        let both = |name: String| (name.clone(), name);
        let (stack, variable) = match naming {
            Naming::Given(name) | Naming::Chosen(name) => both(name.clone()),
            Naming::New | Naming::NewByEnvFile => both(wanted.clone().unwrap_or(fallback)),
            Naming::Earlier => {
                let (name, variable) = compat::names(loader, path, variables, &fallback)?;
                (name.map_or(fallback, |name| stack_name(&name)), variable)
            }
        };
        Ok(Names { stack, variable, wanted })
    }

    /// Validates the stack's name, and warns if Compose would use a different name. Call this after
    /// variable interpolation.
    pub(crate) fn check(
        &self,
        file: &str,
        naming: &Naming,
        variables: &Variables,
        notes: &Warnings,
    ) -> Result<(), String> {
        let Names { stack, variable, wanted } = self;
        if stack.is_empty() || stack.len() > NAME_BYTES_MAX {
            return Err(format!(
                "{file}: the stack needs a `name` of 1 to {NAME_BYTES_MAX} letters and digits"
            ));
        }

        let say = format!("end its import in cluster.js with `with {{ name: \"{stack}\" }}`");
        match (wanted.as_ref().filter(|wanted| *wanted != stack), naming) {
            (_, Naming::Chosen(_)) => {}
            (Some(wanted), Naming::Earlier) => {
                notes.warn(
                    &file,
                    format!(
                        "the stack keeps the name `{stack}` and its volumes, though Compose would \
                         call it `{wanted}`; {say}"
                    ),
                );
            }
            (Some(wanted), _) => notes.warn(
                &file,
                format!(
                    "the stack is not called `{wanted}`: its import in cluster.js says `{stack}`"
                ),
            ),
            (None, _) if variable != stack && variables.has_used_fixed() => {
                notes.warn(
                    &file,
                    format!(
                        "{PROJECT_NAME} stays `{variable}`, because data may be named after it; \
                         for `{stack}`, {say}"
                    ),
                );
            }
            (None, _) => {}
        }
        Ok(())
    }
}
