//! Chooses the address that this node advertises, and watches for changes to it while the node runs.
//!
//! When the daemon starts, it passes this address to the runner, to the links between services and
//! to the environment of new tasks. When the address changes, the daemon therefore restarts itself
//! in the same process, as it does after an upgrade. Tasks keep running.

use super::{
    config::{Config, ConfigError},
    data_dir::DataDir,
};
use crate::drivers::{
    api::clients::devices::enrolment::Progress, inbox::ReplicaHandle, programs::ProgramStore,
};
use disco_model::io::Input;
use disco_os::syscall;
use std::{
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

const LOOK_EVERY: Duration = Duration::from_secs(10);
/// How often a new device looks for its first address.
const FIRST_LOOK_EVERY: Duration = Duration::from_secs(1);

/// Returns the address to advertise, and saves it. If the machine has no usable address, a node that
/// belongs to a cluster (`has_identity`) keeps its last one, so that it can start its tasks without
/// a network. `follow` then waits for an address.
///
/// # Errors
/// The machine has no usable address, and the node is new.
pub(super) fn at_start(
    config: &mut Config,
    data_dir: &DataDir,
    has_identity: bool,
) -> Result<String, ConfigError> {
    let last = data_dir.last_address();
    let error = match config.advertised(config.listen) {
        Ok(address) => {
            // A full disk must not keep the node from starting.
            if last.as_ref() != Some(&address)
                && let Err(error) = data_dir.save_address(&address)
            {
                log::warn!("cannot save this node's address: {error}");
            }
            return Ok(address);
        }
        Err(error) => error,
    };

    let mut last = match last.map(|address| address.parse::<SocketAddr>()) {
        Some(Ok(last)) if has_identity => last,
        _ => return Err(error),
    };
    last.set_port(config.listen.port());
    // The default of `listen` follows from the machine's addresses, and is IPv4 if it has none.
    if last.is_ipv6() && config.listen.ip().is_unspecified() {
        config.listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    log::warn!("{error}; the node keeps its last address, {last}");
    Ok(last.to_string())
}

/// Like [`at_start`], for a device that has yet to join: waits until the machine has a usable
/// address. The daemon does not exit, because the service manager would start it each second.
pub(super) async fn await_first(config: &mut Config, data_dir: &DataDir) -> String {
    let has_identity = false;
    let mut has_told = false;
    loop {
        match at_start(config, data_dir, has_identity) {
            Ok(address) => return address,
            Err(error) if !has_told => {
                has_told = true;
                log::warn!("waiting for a network: {error}");
                Progress::Waiting(error.to_string()).tell(data_dir.path()).await;
            }
            Err(_) => {}
        }
        async_io::Timer::after(FIRST_LOOK_EVERY).await;
        config.update_default_listen();
    }
}

/// Restarts the daemon when no network interface has the advertised address any more, and the
/// machine has another usable address. Does nothing if the configuration sets a fixed address with
/// `advertise` or `listen`.
pub(super) async fn follow(
    config: Config,
    advertised: String,
    handle: ReplicaHandle,
    programs: ProgramStore,
) {
    let is_auto_detected = config.advertise.is_none()
        && (config.bind_interface.is_some() || config.listen.ip().is_unspecified());
    if !is_auto_detected {
        return;
    }
    let Ok(current_address) = advertised.parse::<SocketAddr>() else { return };
    loop {
        async_io::Timer::after(LOOK_EVERY).await;
        let Ok(addresses) = syscall::interface_addresses() else { continue };

        // Do not restart while the machine still has the address, or while a new binary is on trial
        // after an upgrade.
        if addresses.iter().any(|(_, ip)| *ip == current_address.ip()) || programs.trial().is_some()
        {
            continue;
        }
        // While the network is down, the machine has no usable address. Then this call fails, and
        // the daemon does not restart.
        if let Ok(new_address) = config.advertised(config.listen) {
            log::info!(
                "the address of this machine has changed from {advertised} to {new_address}, so the daemon \
                 restarts"
            );
            programs.start_again();
            return handle.report(Input::Restart);
        }
    }
}
