//! Encrypts (seals) secrets for the log, and decrypts (opens) them, with the cluster's key.

use super::{evaluations::open_evaluation, variables::Composer};
use crate::logic::{
    kinds,
    replica::Config,
    seal::SecretCipher,
    state::{SecretRecord, State, bounded},
};
use disco_model::{
    base::{
        codec,
        limits::{EVENT_TEXT_BYTES_MAX, NAME_BYTES_MAX, SECRET_BYTES_MAX},
    },
    command::{Command, ProjectChange},
    io::Keyring,
    projects::{
        project::ProjectName,
        secret::{PROVIDER, REGISTRY, SecretName, SecretValue, is_secret_name},
        variables::Composition,
        version::{ProjectVersion, SealedSecrets, StackSecret, VersionDraft, VersionFiles},
    },
    services::service::is_name,
};
use minicbor::bytes::ByteVec;
use std::collections::BTreeMap;

/// The log command that sets a secret.
///
/// # Errors
/// Why the value is not allowed.
pub(in crate::logic::replica) fn seal_secret(
    keyring: &Keyring,
    key: SecretName,
    value: &SecretValue,
) -> Result<Command, String> {
    let sealed = seal(&SecretCipher::new(&keyring.secrets_key), &key, value)?;
    Ok(Command::Project {
        project: key.project,
        change: ProjectChange::SecretSet { name: key.name, sealed },
    })
}

/// Like [`seal_secret`], for several secrets.
pub(in crate::logic::replica) fn seal_secrets(
    keyring: &Keyring,
    project: ProjectName,
    values: BTreeMap<String, SecretValue>,
) -> Result<Command, String> {
    let change = ProjectChange::SecretsSet(seal_all(keyring, &project, values)?);
    Ok(Command::Project { project, change })
}

pub(in crate::logic::replica) fn seal_all(
    keyring: &Keyring,
    project: &ProjectName,
    values: BTreeMap<String, SecretValue>,
) -> Result<BTreeMap<String, ByteVec>, String> {
    let sealer = SecretCipher::new(&keyring.secrets_key);
    let one = |(name, value): (String, SecretValue)| match seal(
        &sealer,
        &SecretName::new(project.clone(), &name),
        &value,
    ) {
        Ok(sealed) => Ok((name, sealed.into())),
        Err(why) => Err(format!("secret `{}`: {why}", bounded(&name, NAME_BYTES_MAX))),
    };
    values.into_iter().map(one).collect()
}

/// The secrets of `disco run`, with the values that their variables have now.
pub(in crate::logic::replica) fn seal_run(
    keyring: &Keyring,
    state: &State,
    project: &ProjectName,
    mut values: BTreeMap<String, SecretValue>,
    compositions: &BTreeMap<String, Composition>,
) -> Result<BTreeMap<String, ByteVec>, String> {
    let cipher = &SecretCipher::new(&keyring.secrets_key);
    let composer = Composer { cipher, state, project };
    let mut sealed = BTreeMap::new();
    for (name, composition) in compositions {
        let Some(value) = values.remove(name) else { continue };
        let (value, composition) = composer.complete(name, &value, composition)?;
        let value = composer
            .overridden(&value, &composition)
            .ok_or("a secret is too long after its variables are substituted")?;
        sealed.insert(name.clone(), composer.seal(name, &value).into());
    }
    sealed.extend(seal_all(keyring, project, values)?);
    Ok(sealed)
}

/// Turns a draft into a version for the log, by encrypting its secrets and source files.
///
/// # Errors
/// Which secret is not allowed, and why.
pub(in crate::logic::replica) fn seal_version(
    keyring: &Keyring,
    state: &State,
    project: &ProjectName,
    draft: VersionDraft,
) -> Result<ProjectVersion, String> {
    if let Some(sealed) = &draft.evaluation
        && open_evaluation(keyring, project, &draft.files, sealed).is_none()
    {
        return Err("the plan was made for different project files; run the command again".into());
    }

    let sealer = SecretCipher::new(&keyring.secrets_key);
    let mut secrets = SealedSecrets::new();
    let composer = Composer { cipher: &sealer, state, project };
    for (name, StackSecret { stack, value, composition }) in draft.secrets {
        let refuse = |why: String| format!("secret `{}`: {why}", bounded(&name, NAME_BYTES_MAX));
        // A version must not replace the login for a registry.
        if !is_secret_name(&name) || name.contains('/') || !is_name(&stack) {
            return Err(refuse("this name is not valid for a secret of a stack".into()));
        }
        let (sealed, composition) = match composition {
            Some(composition) if state.allows(kinds::VARIABLES) => {
                let (value, composition) =
                    composer.complete(&name, &value, &composition).map_err(refuse)?;
                (composer.seal(&name, &value), Some(composition))
            }
            _ => {
                let key = SecretName::new(project.clone(), &name);
                (seal(&sealer, &key, &value).map_err(refuse)?, None)
            }
        };
        secrets.insert(name, StackSecret { stack, value: sealed.into(), composition });
    }

    let sender = draft.sender.and_then(|key| Some(state.admins.as_ref()?.find(&key)?.name.clone()));
    let [author, subject] = [sender.or(draft.commit_author), draft.commit_subject].map(|text| {
        if state.allows(kinds::FAILED_UPDATES) {
            text.map(|text| bounded(&text, EVENT_TEXT_BYTES_MAX))
        } else {
            None
        }
    });
    let sources = if state.allows(kinds::SOURCES) { draft.sources } else { None };
    let sources = sources
        .map(|sources| seal(&sealer, &sources_name(project), &sources).map(ByteVec::from))
        .transpose()
        .map_err(|why| {
            format!("cannot store the Compose files, which have the same limits as a secret: {why}")
        })?;

    Ok(ProjectVersion {
        files: draft.files,
        base: draft.base,
        evaluation: draft.evaluation,
        secrets: Some(secrets),
        images: Some(draft.images),
        permissions: None,
        commit: draft.commit,
        author,
        subject,
        sources,
        variables: if state.allows(kinds::VARIABLES) { draft.variables } else { None },
    })
}

/// Returns the name under which a version's source files are encrypted. No secret can have this
/// name, so a request for the sources can never decrypt a secret.
fn sources_name(project: &ProjectName) -> SecretName {
    SecretName::new(project.clone(), "disco sources")
}

/// The files of a stored version, with its sources decrypted.
pub(in crate::logic::replica) fn open_version(
    project: &ProjectName,
    number: u32,
    state: &State,
    config: &Config,
) -> Option<VersionFiles> {
    let set = state.script_of(project)?.with_number(number)?;
    let open = |sealed: &ByteVec| {
        SecretCipher::new(&config.keyring.as_ref()?.secrets_key)
            .open(&codec::encode(&sources_name(project)), sealed)
    };
    Some(VersionFiles {
        number,
        modules: set.files.clone(),
        sources: set.sources.as_ref().and_then(open).map(SecretValue::new),
        images: set.images.iter().flatten().map(|(name, _)| name.clone()).collect(),
    })
}

fn seal(sealer: &SecretCipher, key: &SecretName, value: &SecretValue) -> Result<Vec<u8>, String> {
    if value.as_bytes().is_empty() || value.as_bytes().len() > SECRET_BYTES_MAX {
        return Err(format!(
            "a secret must have 1 to {SECRET_BYTES_MAX} bytes, but this one has {}",
            value.as_bytes().len()
        ));
    }
    if key.name.starts_with(REGISTRY) && value.as_login().is_none() {
        return Err("the login for a registry must have the form USER:PASSWORD".into());
    }
    Ok(sealer.seal(&codec::encode(key), value.as_bytes()))
}

/// Decrypts a secret for a node or a service. Returns `None` for the cluster's own secrets, which
/// nodes and services never get.
pub(super) fn open_secret(
    key: &SecretName,
    record: &SecretRecord,
    state: &State,
    config: &Config,
) -> Option<SecretValue> {
    if key.is_reserved() {
        return None;
    }
    let value = open(key, record, config)?;
    let Some(composition) = &record.composition else { return Some(value) };
    let cipher = &SecretCipher::new(&config.keyring.as_ref()?.secrets_key);
    let composer = Composer { cipher, state, project: &key.project };
    composer.overridden(value.as_bytes(), composition).map(SecretValue::new)
}

/// Like [`open_secret`], for the secret that the state has under this name.
pub(in crate::logic::replica) fn open_named(
    key: &SecretName,
    state: &State,
    config: &Config,
) -> Option<SecretValue> {
    open_secret(key, state.secrets.as_ref()?.get(key)?, state, config)
}

/// Decrypts the provider's script and token. Only a leader calls this, for a call of that script.
pub(in crate::logic::replica) fn open_provider(
    state: &State,
    config: &Config,
) -> Option<SecretValue> {
    open(
        &SecretName::new(ProjectName::FIRST, PROVIDER),
        state.secret(&ProjectName::FIRST, PROVIDER)?,
        config,
    )
}

fn open(key: &SecretName, record: &SecretRecord, config: &Config) -> Option<SecretValue> {
    let sealer = SecretCipher::new(&config.keyring.as_ref()?.secrets_key);
    sealer.open(&codec::encode(key), &record.sealed).map(SecretValue::new)
}
