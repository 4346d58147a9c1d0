//! Records the release for the devices, and stores its programs on the managers. The command waits for
//! no device: each one fetches its program when it is online.

use super::{
    ClusterSession, Programs,
    node::{Target, store_on},
};
use crate::{
    args::table::UpgradeArgs,
    commands::cluster::token,
    terminal::{
        message::{Failure, FailureContext as _},
        out::now_ms,
        progress::Progress,
    },
};
use disco_model::cluster::node::Role;
use proto::v1::{self, write_request::Op};
use std::collections::{BTreeMap, BTreeSet};

const WHAT: &str = "the servers are done, but the devices will not get that binary";
/// The architectures of a release. A prepared SD card may have any of them.
const ARCHITECTURES: [&str; 2] = ["x86_64", "aarch64"];

/// Records the release that the servers run now. `servers` are the nodes that the command has reached.
/// Returns whether the cluster has devices.
pub(super) async fn record_release(
    session: &mut ClusterSession,
    progress: &Progress,
    programs: &mut Programs,
    (status, servers): (&v1::Status, &[&v1::Node]),
    args: &UpgradeArgs,
) -> Result<bool, Failure> {
    let devices = Vec::from_iter(status.nodes.iter().filter(|node| node.is_device()));
    let tokens = token::all(&mut session.client, false).await.context(WHAT)?;
    let has_cards =
        tokens.iter().any(|it| it.role == Role::Device.as_str() && token::is_valid(it, now_ms()));

    let mut release = BTreeMap::new();
    // The leader comes last, so its program counts if the servers differ.
    let mut servers = servers.to_vec();
    servers.sort_by_key(|node| node.leader);
    for node in &servers {
        let running = super::program_status(&mut session.client, node, "").await?;
        release.insert(running.arch, running.sha256);
    }

    // After `--back`, the cluster knows the programs of the other architectures.
    if !args.back && (has_cards || !devices.is_empty()) {
        let in_use = BTreeSet::from_iter(devices.iter().map(|node| node.architecture.as_str()));
        let architectures = &in_use | &BTreeSet::from(ARCHITECTURES);
        for architecture in architectures.into_iter().filter(|it| !it.is_empty()) {
            let program = match programs.find(architecture) {
                Ok(program) => program,
                Err(failure) if in_use.contains(architecture) => {
                    progress.line(format!(
                        "warning: some devices are not upgraded: {}; run the command again with \
                         both binaries",
                        failure.in_one_line()
                    ));
                    continue;
                }
                Err(_) => continue,
            };
            let sha256 = program.sha256.clone();
            let target = Target { sha256: sha256.clone(), program: Some(program), returns: false };
            // A manager that runs the program needs no copy.
            let is_running =
                release.insert(architecture.to_owned(), sha256.clone()) == Some(sha256);
            let lacks_it = |node: &&&v1::Node| !is_running || node.architecture != architecture;
            for manager in servers.iter().filter(|node| node.member != 0).filter(lacks_it) {
                store_on(&mut session.client, manager, &target).await?;
            }
        }
    }

    let record = v1::DeviceRelease {
        programs: release.into_iter().collect(),
        within_s: u32::try_from(args.within_ms / 1000).unwrap_or(u32::MAX),
        returns: args.back,
    };
    session.client.write(Op::DeviceRelease(record)).await.context(WHAT)?;
    Ok(!devices.is_empty())
}
