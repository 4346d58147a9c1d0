//! Joins the cluster as a device, with the token that `discod install` has put into the data dir.

#![allow(clippy::disallowed_methods, reason = "runs before the node serves")]

use super::join::{JoinApplicant, JoinError, join};
use crate::{
    daemon::{
        config::Config,
        data_dir::{DataDir, Identity},
    },
    drivers::api::clients::devices::enrolment::Progress,
};
use disco_model::{
    base::{ids::NodeId, limits::NAME_BYTES_MAX},
    cluster::node::request_device_role,
};
use disco_os::{folder::volatile, machine, plain_file, process};
use disco_pki::{JoinToken, KeyFiles};
use disco_provider::unit::ENROLMENT_TOKEN;
use proto::Spawner;
use std::{fs, future, time::Duration};

const TOKEN_BYTES_MAX: u64 = 1024;
/// The pause after a refusal. The daemon does not exit, because the service manager would start it
/// each second, and nobody may be there to stop that.
const AFTER_REFUSAL: Duration = Duration::from_secs(300);

/// What to do about a data dir that is in memory.
pub(super) const KEEP_DATA_ON_A_DISK: &str = "turn the read-only overlay of the system off, or mount \
    a disk (ext4, xfs or btrfs) at /var/lib/disco and /var/lib/disco-runner";

/// The token that the installer has left, if any.
pub(in crate::daemon) fn token(data_dir: &DataDir) -> Option<JoinToken> {
    let bytes = plain_file::read(&data_dir.file(ENROLMENT_TOKEN), TOKEN_BYTES_MAX).ok()?;
    str::from_utf8(&bytes).ok()?.trim().parse().ok()
}

/// Deletes the installer's token. Call this only once the identity is on disk.
pub(in crate::daemon) fn delete_token(data_dir: &DataDir) {
    let path = data_dir.file(ENROLMENT_TOKEN);
    // Look first, because a read-only disk also refuses to delete a file that is missing.
    if !path.exists() {
        return;
    }
    if let Err(error) = fs::remove_file(&path).and_then(|()| process::sync_folder_of(&path)) {
        log::warn!("cannot delete the join token {}: {error}", path.display());
    }
}

/// Asks the servers until they admit this machine as a device, and then deletes the token.
///
/// If the data dir is in memory, this waits for ever without asking. Each boot would otherwise enrol
/// a new device, until the token is used up.
///
/// # Errors
/// A server has sent an invalid reply, or a file cannot be written.
pub(in crate::daemon) async fn enrol(
    data_dir: &DataDir,
    config: &Config,
    token: JoinToken,
    address: String,
    spawner: Spawner,
) -> Result<Identity, JoinError> {
    if volatile::is_in_memory(data_dir.path()) {
        log::error!(
            "this device does not join, because {} is in memory and would lose its identity at the \
             next boot: {KEEP_DATA_ON_A_DISK} and run `discod install` again",
            data_dir.path().display()
        );
        return future::pending().await;
    }

    let key = KeyFiles::new(data_dir.path()).key_or_new()?;
    let node = disco_pki::node_of(&disco_pki::public_key(&key)?);
    let name = config.name.clone().unwrap_or_else(|| unique_name(&machine::name(), node));
    let mut config = config.clone();
    request_device_role(&mut config.labels);

    loop {
        let (token, name, address) = (Some(token.clone()), name.clone(), address.clone());
        let applicant =
            JoinApplicant::new(data_dir, &config, token, name, address, spawner.clone())?;
        match join(applicant, &config.seeds).await {
            Ok(identity) => {
                delete_token(data_dir);
                return Ok(identity);
            }
            Err(error @ (JoinError::Refused { .. } | JoinError::OtherCluster { .. })) => {
                log::error!("cannot join the cluster: {error}");
                Progress::Refused(error.to_string()).tell(data_dir.path()).await;
                async_io::Timer::after(AFTER_REFUSAL).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Returns the name of a device whose configuration has none. Copies of one SD card have the same
/// `host` name, so this adds the beginning of the node's id.
fn unique_name(host: &str, node: NodeId) -> String {
    let host = host.replace(|it: char| !it.is_ascii_alphanumeric() && !"._-".contains(it), "");
    let length = NAME_BYTES_MAX - 9;
    format!("{host:.length$}-{:.8}", node.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_of_a_card_get_different_valid_names() {
        assert_eq!(unique_name("pi", NodeId(0x1234_5678_9abc_def0)), "pi-12345678");
        assert_eq!(unique_name(&"a".repeat(NAME_BYTES_MAX), NodeId(1)).len(), NAME_BYTES_MAX);
    }
}
