//! Logs in with the user's keys, in the same order as `ssh`. It first tries the SSH agent's keys
//! that match the configured key files, then the agent's other keys, and then the key files
//! themselves.
//!
//! An agent can sign with any kind of key. With a key file, `disco` must compute the signature
//! itself. It can do that only for ed25519 and ECDSA keys, and only if they have no passphrase.

use super::error::SshError;
use super::target::SshTarget;
use super::thread::on_tokio;
use super::trust::fingerprint;
use russh::client::{Handle, Handler};
use russh::keys::agent::AgentIdentity;
use russh::keys::agent::client::AgentClient;
use russh::keys::{
    Algorithm, Error, HashAlg, PrivateKey, PrivateKeyWithHashAlg, PublicKey, load_secret_key,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The maximum number of agent keys to try. Most servers allow six attempts in all (sshd_config(5),
/// MaxAuthTries).
const AGENT_KEYS_MAX: usize = 5;
/// How long [`check_pair`] waits for the agent's list of keys.
const AGENT_MAX: Duration = Duration::from_secs(15);

/// # Errors
/// The machine refuses all keys, or there is no key to try. The error names the keys by their
/// fingerprints.
pub async fn log_in(
    handle: &mut Handle<impl Handler>,
    target: &SshTarget,
    machine: &str,
) -> Result<(), SshError> {
    let keys = &target.keys;
    let files: Vec<&PathBuf> = match &keys.file {
        Some(file) => vec![file],
        None => keys.usual.iter().filter(|path| path.exists()).collect(),
    };
    let mut tried: Vec<(String, PublicKey)> = Vec::new();
    if let Some(socket) = &keys.agent {
        let named: Vec<PublicKey> = files.iter().filter_map(|path| public_half(path)).collect();
        let only_named = keys.file.is_some() || keys.only_files;
        for (key, comment) in agent_keys(socket, &named, only_named).await {
            if with_agent(handle, target, socket, &key).await {
                return Ok(());
            }
            tried
                .push((format!("the agent's key {} ({})", fingerprint(&key), comment.trim()), key));
            check_is_open(handle, machine, &tried)?;
        }
    }
    let mut unusable = Vec::new();
    for path in files {
        if public_half(path)
            .is_some_and(|own| tried.iter().any(|(_, key)| key.key_data() == own.key_data()))
        {
            continue;
        }
        let key = match load(path) {
            Ok(key) => key,
            Err(why) => {
                unusable.push(format!("{} ({why})", path.display()));
                continue;
            }
        };
        let public = key.public_key().clone();
        let shown = handle
            .authenticate_publickey(&target.user, PrivateKeyWithHashAlg::new(Arc::new(key), None))
            .await;
        if shown.is_ok_and(|answer| answer.success()) {
            return Ok(());
        }
        tried.push((format!("{} ({})", path.display(), fingerprint(&public)), public));
        check_is_open(handle, machine, &tried)?;
    }
    let machine = machine.to_owned();
    Err(match tried.is_empty() {
        true => SshError::NoKey { machine, unusable },
        false => SshError::Refused { machine, tried: listed(&tried), unusable },
    })
}

/// russh reports a connection that the machine has closed like a refused key.
fn check_is_open(
    handle: &Handle<impl Handler>,
    machine: &str,
    tried: &[(String, PublicKey)],
) -> Result<(), SshError> {
    if handle.is_closed() {
        Err(SshError::Closed { machine: machine.to_owned(), tried: listed(tried) })
    } else {
        Ok(())
    }
}

fn listed(tried: &[(String, PublicKey)]) -> String {
    tried.iter().map(|(shown, _)| shown.as_str()).collect::<Vec<_>>().join(", ")
}

/// Why a login with a key pair would fail.
pub enum UnusableKey {
    /// The agent does not have the key, and the file cannot be used for this reason.
    CannotSign(String),
    /// The public key is not that of the private key.
    OtherPublicKey,
}

/// Checks, without a machine, that [`log_in`] can use the file `private` where the key `public` is
/// authorized. `agent`: the SSH agent's socket. A public key that cannot be parsed is not compared.
pub async fn check_pair(
    private: &Path,
    public: &str,
    agent: Option<PathBuf>,
) -> Result<(), UnusableKey> {
    let named = Vec::from_iter(public_half(private));
    let of_agent = match agent {
        Some(socket) => {
            on_tokio(async move {
                timeout(AGENT_MAX, agent_keys(&socket, &named, true)).await.unwrap_or_default()
            })
            .await
        }
        None => Vec::new(),
    };
    let own = match of_agent.into_iter().next() {
        Some((key, _)) => key,
        None => load(private).map_err(UnusableKey::CannotSign)?.public_key().clone(),
    };
    match PublicKey::from_openssh(public.trim()) {
        Ok(given) if given.key_data() != own.key_data() => Err(UnusableKey::OtherPublicKey),
        _ => Ok(()),
    }
}

/// Reads a private key. The error says why `disco` cannot use it, in a few words.
pub fn load(path: &Path) -> Result<PrivateKey, String> {
    let rsa = "an RSA key";
    match load_secret_key(path, None) {
        Ok(key) if matches!(key.algorithm(), Algorithm::Rsa { .. }) => Err(rsa.into()),
        Ok(key) if key.is_encrypted() => Err("it has a passphrase".into()),
        Ok(key) => Ok(key),
        Err(Error::UnsupportedKeyType { key_type_string, .. }) if key_type_string == "RSA" => {
            Err(rsa.into())
        }
        Err(Error::KeyIsEncrypted) => Err("it has a passphrase".into()),
        Err(other) => Err(other.to_string()),
    }
}

/// Finds the public key for a private key file. Tries the `.pub` file beside it first, then the
/// private key file itself, which stores the public key unencrypted.
fn public_half(path: &Path) -> Option<PublicKey> {
    let mut beside = path.as_os_str().to_owned();
    beside.push(".pub");
    let public = std::fs::read_to_string(beside)
        .ok()
        .and_then(|text| PublicKey::from_openssh(text.trim()).ok());
    public.or_else(|| {
        let text = std::fs::read_to_string(path).ok()?;
        let own = PrivateKey::from_openssh(&text).map(|key| key.public_key().clone());
        own.or_else(|_| PublicKey::from_openssh(text.trim())).ok()
    })
}

/// Returns the agent's keys. Those that match a key in `named` come first. An agent that does not
/// answer counts as an agent without keys.
async fn agent_keys(
    socket: &Path,
    named: &[PublicKey],
    only_named: bool,
) -> Vec<(PublicKey, String)> {
    let Ok(mut agent) = AgentClient::connect_uds(socket).await else { return Vec::new() };
    let keys =
        agent.request_identities().await.unwrap_or_default().into_iter().filter_map(|identity| {
            match identity {
                AgentIdentity::PublicKey { key, comment } => Some((key, comment)),
                AgentIdentity::Certificate { .. } => None,
            }
        });
    let is_named = |key: &PublicKey| named.iter().any(|own| own.key_data() == key.key_data());
    let (mut first, others): (Vec<_>, Vec<_>) = keys.partition(|(key, _)| is_named(key));
    if !only_named {
        first.extend(others);
    }
    first.truncate(AGENT_KEYS_MAX);
    first
}

/// Returns `false` if the machine refuses the key, or the agent does not sign with it.
async fn with_agent(
    handle: &mut Handle<impl Handler>,
    target: &SshTarget,
    socket: &Path,
    key: &PublicKey,
) -> bool {
    let Ok(mut agent) = AgentClient::connect_uds(socket).await else { return false };
    // Servers refuse RSA signatures that use SHA-1 (RFC 8332).
    let hash = matches!(key.algorithm(), Algorithm::Rsa { .. }).then_some(HashAlg::Sha512);
    let answer =
        handle.authenticate_publickey_with(&target.user, key.clone(), hash, &mut agent).await;
    answer.is_ok_and(|answer| answer.success())
}
