//! Selects the secrets that a task gets.

use super::{health::HealthCheck, service::ServiceSpec};
use crate::base::{
    names::ProjectName,
    secret::{NodeSecrets, SecretName, SecretValue, TaskSecrets},
    secret_text,
};
use alloc::{collections::BTreeMap, format, string::String, vec::Vec};
use core::fmt;

/// Collects references to the fields of [`ServiceSpec::task_texts`], with `mut` or without.
macro_rules! task_texts {
    ($spec:ident $(, $mutable:tt)?) => {{
        let mut texts = Vec::new();
        if let Some(container) = &$($mutable)? $spec.container {
            if let Some(words) = &$($mutable)? container.entrypoint {
                texts.extend(words);
            }
            if let Some(options) = &$($mutable)? container.extra_options
                && let Some(hooks) = &$($mutable)? options.post_start
            {
                for hook in hooks {
                    texts.extend(&$($mutable)? hook.command);
                }
            }
        }
        if let Some(health) = &$($mutable)? $spec.health {
            match &$($mutable)? health.check {
                Some(HealthCheck::Command(words)) => texts.extend(words),
                Some(HealthCheck::Http(request)) => texts.push(&$($mutable)? request.path),
                _ => {}
            }
            if let Some(headers) = &$($mutable)? health.headers {
                for (_name, value) in headers {
                    texts.push(value);
                }
            }
        }
        if let Some(words) = &$($mutable)? $spec.migration_command {
            texts.extend(words);
        }
        texts
    }};
}

#[allow(clippy::for_kv_map, reason = "`values` and `values_mut` would need a macro each")]
impl ServiceSpec {
    /// Returns the texts for a task that may be templates with secrets ([`secret_text`], feature
    /// level 14): the words of the entrypoint, the hooks, the health check and the migration, and
    /// the path and the headers of an HTTP check.
    pub fn task_texts(&self) -> Vec<&String> {
        task_texts!(self)
    }

    pub fn task_texts_mut(&mut self) -> Vec<&mut String> {
        task_texts!(self, mut)
    }

    /// Returns the templates among the [`task_texts`](Self::task_texts).
    pub fn task_templates(&self) -> impl Iterator<Item = &String> {
        self.task_texts().into_iter().filter(|text| secret_text::is_text(text))
    }
}

/// Returns one of a task's texts with its `secrets` filled in, which come from [`of_task`].
pub fn filled(text: &str, secrets: &TaskSecrets) -> String {
    if !secret_text::is_text(text) {
        return text.into();
    }
    secrets.get(text).and_then(SecretValue::as_text).unwrap_or_default().into()
}

/// Selects the secrets that the tasks of a service need from `node_secrets`, which has those of all
/// tasks on the node. `service` is the service's full name.
///
/// The result maps each secret's name to its value. It also maps each text with embedded secrets,
/// such as a database URL, to the text with the values filled in.
///
/// # Errors
/// A secret is not set, or a binary secret is used where only text is possible.
pub fn of_task(
    service: &str,
    spec: &ServiceSpec,
    node_secrets: &NodeSecrets,
) -> Result<TaskSecrets, SecretError> {
    let project = ProjectName::from_full_name(service);
    let mut secrets = TaskSecrets::new();
    for name in spec.secrets() {
        let key = SecretName::new(project.clone(), name);
        secrets.insert(
            name.into(),
            node_secrets.get(&key).ok_or_else(|| SecretError::Missing(key.clone()))?.clone(),
        );
    }

    // A reference is a secret's name, or a template with secrets in it. Fill in the templates.
    let templates = spec.secret_references().filter(|reference| secret_text::is_text(reference));
    for template in templates {
        let filled = secret_text::fill(template, |name| secrets.get(name)?.as_text())
            .map_err(|binary_secret| SecretError::NotTextForText(binary_secret.into()))?;
        secrets.insert(template.into(), SecretValue::new(filled.into()));
    }

    check_variables_and_arguments(spec, &secrets)?;
    Ok(secrets)
}

/// Fails if `spec` uses a binary secret in an environment variable or a command argument, which can
/// hold only text.
fn check_variables_and_arguments(
    spec: &ServiceSpec,
    secrets: &TaskSecrets,
) -> Result<(), SecretError> {
    for (variable, name) in spec.env_secrets.iter().flatten() {
        if secrets[name].as_text().is_none() {
            return Err(SecretError::NotTextForVariable {
                name: name.clone(),
                variable: variable.clone(),
            });
        }
    }
    if let Some(name) = spec
        .command_secrets
        .iter()
        .flat_map(BTreeMap::values)
        .find(|name| secrets[*name].as_text().is_none())
    {
        return Err(SecretError::NotTextForArgument(name.clone()));
    }
    Ok(())
}

/// Why a task cannot get its secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretError {
    NotTextForVariable { name: String, variable: String },
    NotTextForArgument(String),
    NotTextForText(String),
    Missing(SecretName),
}

impl fmt::Display for SecretError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotTextForVariable { name, variable } => {
                write!(
                    f,
                    "the secret `{name}` is not text, so the variable {variable} cannot hold it"
                )
            }
            Self::NotTextForArgument(name) => {
                write!(f, "the secret `{name}` is not text, so it cannot be an argument")
            }
            Self::NotTextForText(name) => {
                write!(f, "the secret `{name}` is not text, so it cannot be part of a text")
            }
            Self::Missing(secret) => f.write_str(&secret.missing()),
        }
    }
}

impl core::error::Error for SecretError {}

impl From<SecretError> for String {
    fn from(error: SecretError) -> String {
        format!("{error}")
    }
}
