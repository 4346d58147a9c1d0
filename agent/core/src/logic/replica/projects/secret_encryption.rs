//! Encrypts (seals) secrets for the log, and decrypts (opens) them, with the cluster's key.

use super::{evaluations::open_evaluation, variables::Composer};
use crate::logic::{
    levels,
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
        secret::{PROVIDER, REGISTRY, SecretMask, SecretName, SecretValue, is_secret_name},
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
    skips_migrations: bool,
) -> Result<Command, String> {
    let sealed = seal_all(keyring, &project, values)?;
    let change = if skips_migrations {
        ProjectChange::SecretsSetWithoutMigrations(sealed)
    } else {
        ProjectChange::SecretsSet(sealed)
    };
    Ok(Command::Project { project, change })
}

/// Encrypts several secrets of a project for the log. The error names the first secret whose value
/// is not allowed.
pub(in crate::logic::replica) fn seal_all(
    keyring: &Keyring,
    project: &ProjectName,
    values: BTreeMap<String, SecretValue>,
) -> Result<BTreeMap<String, ByteVec>, String> {
    let cipher = SecretCipher::new(&keyring.secrets_key);
    let seal_one = |(name, value): (String, SecretValue)| match seal(
        &cipher,
        &SecretName::new(project.clone(), &name),
        &value,
    ) {
        Ok(sealed) => Ok((name, sealed.into())),
        Err(reason) => Err(format!("secret `{}`: {reason}", bounded(&name, NAME_BYTES_MAX))),
    };
    values.into_iter().map(seal_one).collect()
}

/// Encrypts the secrets of a `disco run` for the log. `compositions` says where variables occur in
/// some of the `values`; those variables get the values that they have now, including the ones that
/// the cluster stores or overrides.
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
        let (value, composition) = composer.fill_in_variables(name, &value, composition)?;
        let value = composer
            .apply_overrides(&value, &composition)
            .ok_or("a secret is too long after its variables are substituted")?;
        sealed.insert(name.clone(), composer.seal(name, &value).into());
    }
    sealed.extend(seal_all(keyring, project, values)?);
    Ok(sealed)
}

/// Turns the draft of a project version, as `disco apply` sends it, into a version for the log.
/// Encrypts its secrets and source files, and fills in the values of variables that the cluster
/// stores. Leaves out the fields that the cluster is not upgraded far enough to store.
///
/// # Errors
/// The draft's evaluation was made for other files, a secret is not allowed, or the source files
/// are too large.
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

    let cipher = SecretCipher::new(&keyring.secrets_key);
    let mut secrets = SealedSecrets::new();
    let composer = Composer { cipher: &cipher, state, project };
    // Replacing plain text with a secret changes the modules.
    let deployed = state.script_of(project).and_then(|script| script.deployed());
    let may_replace_plain_text = state.allows(levels::SECRETS_IN_ALL_FIELDS)
        && deployed.is_some_and(|deployed| deployed.files != draft.files);
    for (name, StackSecret { stack, value, composition, .. }) in draft.secrets {
        let refuse =
            |reason: String| format!("secret `{}`: {reason}", bounded(&name, NAME_BYTES_MAX));
        // A version must not replace the login for a registry.
        if !is_secret_name(&name) || name.contains('/') || !is_name(&stack) {
            return Err(refuse("this name is not valid for a secret of a stack".into()));
        }
        let (sealed, composition) = match composition {
            Some(composition) if state.allows(levels::VARIABLES) => {
                let (value, composition) =
                    composer.fill_in_variables(&name, &value, &composition).map_err(refuse)?;
                (composer.seal(&name, &value), Some(composition))
            }
            _ => {
                let key = SecretName::new(project.clone(), &name);
                (seal(&cipher, &key, &value).map_err(refuse)?, None)
            }
        };
        let plain_text = if may_replace_plain_text {
            composer.fingerprint_if_public(&name, &sealed, composition.as_ref())
        } else {
            None
        };
        secrets.insert(name, StackSecret { stack, value: sealed.into(), composition, plain_text });
    }

    // The author is the administrator who has sent the draft, or else the commit's author.
    let sender = draft.sender.and_then(|key| Some(state.admins.as_ref()?.find(&key)?.name.clone()));
    let [author, subject] = [sender.or(draft.commit_author), draft.commit_subject].map(|text| {
        if state.allows(levels::FAILED_UPDATES) {
            text.map(|text| bounded(&text, EVENT_TEXT_BYTES_MAX))
        } else {
            None
        }
    });
    let sources = if state.allows(levels::SOURCES) { draft.sources } else { None };
    let sources = sources
        .map(|sources| seal(&cipher, &sources_name(project), &sources).map(ByteVec::from))
        .transpose()
        .map_err(|reason| {
            format!(
                "cannot store the Compose files, which have the same limits as a secret: {reason}"
            )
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
        variables: if state.allows(levels::VARIABLES) { draft.variables } else { None },
    })
}

/// Returns the name under which a version's source files are encrypted. No secret can have this
/// name, so a request for the sources can never decrypt a secret.
fn sources_name(project: &ProjectName) -> SecretName {
    SecretName::new(project.clone(), "disco sources")
}

/// Returns the files of the project's stored version with this `number`, with its source files
/// decrypted. Returns `None` if there is no such version.
pub(in crate::logic::replica) fn open_version(
    project: &ProjectName,
    number: u32,
    state: &State,
    config: &Config,
) -> Option<VersionFiles> {
    let version = state.script_of(project)?.with_number(number)?;
    let open = |sealed: &ByteVec| {
        SecretCipher::new(&config.keyring.as_ref()?.secrets_key)
            .open(&codec::encode(&sources_name(project)), sealed)
    };
    Some(VersionFiles {
        number,
        modules: version.files.clone(),
        sources: version.sources.as_ref().and_then(open).map(SecretValue::new),
        images: version.images.iter().flatten().map(|(name, _)| name.clone()).collect(),
    })
}

/// Checks a secret's value, and encrypts it. The result is bound to the secret's name, so it cannot
/// be decrypted as another secret.
fn seal(cipher: &SecretCipher, key: &SecretName, value: &SecretValue) -> Result<Vec<u8>, String> {
    if value.as_bytes().is_empty() || value.as_bytes().len() > SECRET_BYTES_MAX {
        return Err(format!(
            "a secret must have 1 to {SECRET_BYTES_MAX} bytes, but this one has {}",
            value.as_bytes().len()
        ));
    }
    if key.name.starts_with(REGISTRY) && value.as_login().is_none() {
        return Err("the login for a registry must have the form USER:PASSWORD".into());
    }
    Ok(cipher.seal(&codec::encode(key), value.as_bytes()))
}

/// Decrypts a secret for a node or a service. Returns `None` for the secrets that only the cluster
/// itself may use, and if the value cannot be decrypted or becomes too long.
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
    // A value from a Compose file may contain variables, as in `postgres://app:${PASSWORD}@db`. It
    // is stored with their values filled in, and with their positions. If a variable was overridden
    // since, as by `disco secret set PASSWORD`, put the new value in its place.
    let Some(variable_positions) = &record.composition else { return Some(value) };
    let cipher = &SecretCipher::new(&config.keyring.as_ref()?.secrets_key);
    let composer = Composer { cipher, state, project: &key.project };
    composer.apply_overrides(value.as_bytes(), variable_positions).map(SecretValue::new)
}

/// Like [`open_secret`], for the secret that the state has under this name.
pub(in crate::logic::replica) fn decrypt_secret_by_name(
    key: &SecretName,
    state: &State,
    config: &Config,
) -> Option<SecretValue> {
    open_secret(key, state.secrets.as_ref()?.get(key)?, state, config)
}

/// Returns what the logs of a failed deploy of `project` must not show: its secrets, and the
/// variables inside them. Earlier values count too, because the rollback has already replaced those
/// with which the task has failed. Returns `None` on a node without the key.
pub(super) fn secret_mask(
    project: &ProjectName,
    state: &State,
    config: &Config,
) -> Option<SecretMask> {
    let cipher = &SecretCipher::new(&config.keyring.as_ref()?.secrets_key);
    let composer = Composer { cipher, state, project };
    let mut mask = SecretMask::default();
    for (name, current) in state.secrets_of(project) {
        for record in [Some(current), current.previous.as_deref()].into_iter().flatten() {
            composer.add_to_mask(name, &record.sealed, record.composition.as_deref(), &mut mask);
        }
    }
    for version in state.script_of(project).iter().flat_map(|script| &script.versions) {
        for (name, secret) in version.secrets.iter().flatten() {
            composer.add_to_mask(name, &secret.value, secret.composition.as_ref(), &mut mask);
        }
    }
    Some(mask)
}

/// Decrypts the provider's script and token. A manager needs them for each call of that script.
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
    let cipher = SecretCipher::new(&config.keyring.as_ref()?.secrets_key);
    cipher.open(&codec::encode(key), &record.sealed).map(SecretValue::new)
}
