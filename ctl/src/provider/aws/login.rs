//! Logs in to an EC2 instance for which the user has no private key and knows no host key. `disco`
//! and the instance authenticate each other through EC2 Instance Connect.

use super::{failed, host};
use crate::{
    folder::{context::Context, files::replace_file},
    install::{
        error::SshError,
        host_key::HostKey,
        machine::Machine,
        target::{Keys, SshClient, SshTarget},
        trust::HostKeySource,
    },
    project::reached_at,
    terminal::message::{Failure, FailureContext as _},
};
use disco_model::machines::instance::InstanceObservation;
use disco_provider::AwsProvider;
use std::{path::PathBuf, time::Duration};

/// How long the SSH server may take to answer. The port was opened a moment ago, and the machine
/// may still be booting.
const ANSWER_MAX: Duration = Duration::from_secs(90);
/// How long to retry the login, which a booting machine may drop. This is less than the minute for
/// which EC2 Instance Connect keeps a key valid.
const LOGIN_MAX: Duration = Duration::from_secs(40);
/// The file in `.disco/` that holds the private key during the login.
const KEY_FILE: &str = "login.key";

/// Prints the keys that EC2 Instance Connect has sent for the current user.
const SENT_KEYS: &str = r#"at=${AWS_EC2_METADATA_SERVICE_ENDPOINT:-http://169.254.169.254}/latest
ask() { curl --silent --show-error --fail --noproxy '*' --max-time 5 "$@"; }
token=$(ask -X PUT -H 'X-aws-ec2-metadata-token-ttl-seconds: 60' "$at/api/token") &&
ask -H "X-aws-ec2-metadata-token: $token" "$at/meta-data/managed-ssh-keys/active-keys/$(id -un)/""#;

/// Logs in to `instance` over SSH without a known host key, using EC2 Instance Connect. `key_pair`
/// is the private key of the cluster's key pair, if this folder knows it.
///
/// Two new public keys are sent to the instance through AWS. The first is for the login. The
/// machine must then read the second from its metadata service and return it, which proves that it
/// is this instance. An impostor cannot get that key by relaying the login, because a login's
/// signature is valid for one SSH session only (RFC 4252, 7).
///
/// # Errors
/// AWS or the machine refuses the key, or another machine answers at the instance's address.
pub async fn through_account(
    context: &Context,
    aws: &AwsProvider,
    instance: &InstanceObservation,
    key_pair: Option<PathBuf>,
) -> Result<Machine, Failure> {
    let error_title = format!("cannot log in to instance {}", instance.id);
    let user = aws.user_of(&instance.id).map_err(failed(&error_title))?;
    let address = host(&reached_at(instance.clone())).to_owned();
    let target = SshTarget {
        host: address,
        port: 22,
        user: user.into(),
        trust: HostKeySource::Given(Vec::new()),
        keys: Keys::default(),
        client: SshClient::BuiltIn,
    };

    // Connect once while trusting no key, only to learn the host key. The challenge verifies it
    // afterwards.
    let host_key = match Machine::connect(target.clone(), ANSWER_MAX).await {
        Err(SshError::UnknownKey { shown, .. }) => shown,
        Err(error) => return Err(error.failure(error_title)),
        Ok(_) => unreachable!("an empty list accepts no host key"),
    };

    // `HostKey::new` generates a fresh key pair. Neither of these two serves as a host key.
    let key = HostKey::new();
    let challenge = HostKey::new().public;
    for public in [&challenge, &key.public] {
        aws.send_key(&instance.id, user, public).map_err(failed(&error_title))?;
    }
    let path = context.file(KEY_FILE);
    replace_file(&path, key.private.as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", path.display()))?;
    // Some images lack EC2 Instance Connect. Such machines accept the key pair that they were
    // launched with, so offer that key and the user's default key files too.
    let keys = Keys {
        usual: [vec![path.clone()], Vec::from_iter(key_pair), Keys::usual_files()].concat(),
        only_files: true,
        ..Keys::of_this_user(None)
    };
    let machine = Machine::connect(
        SshTarget { trust: HostKeySource::Given(vec![host_key]), keys, ..target },
        LOGIN_MAX,
    )
    .await;
    // Ignore an error here, because the key expires after a minute.
    let _ = std::fs::remove_file(path);
    let machine = machine.context(&error_title)?;

    let received_keys = machine
        .as_user("read the keys that AWS has sent", SENT_KEYS)
        .await
        .context(&error_title)?;
    if !received_keys.contains(challenge.trim()) {
        return Err(Failure::negative(error_title)
            .because(format!("{} cannot prove that it is this instance", machine.shown())));
    }
    Ok(machine)
}
