//! The part that devices have in `disco ca rotate`, and the command `disco node take-over`. Both
//! sign a statement with the fleet key, which each device follows when it is next online.

use crate::{
    commands::{cluster::token, fleet_key, session::ClusterSession},
    provider,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::now_ms,
        progress::Progress,
        text::{counted, plain},
    },
};
use disco_model::{base::listing::some_of, cluster::node::Role};
use disco_pki::FleetKey;
use proto::{states::NodeState, v1};
use std::{collections::BTreeSet, time::Duration};

/// How long a stage waits for the devices that seem to be online. One that misses a stage catches
/// up like an absent device, at the cost of a restart of its daemon.
const DEVICE_WAIT: Duration = Duration::from_secs(10);

/// What a CA rotation must do for the cluster's devices.
pub(super) struct DeviceRotation {
    key: Option<FleetKey>,
    has_devices: bool,
    /// The tokens for devices that the rotation makes invalid, by their ids.
    tokens: Vec<String>,
    /// The devices that have not completed the last stage that has ended.
    behind: BTreeSet<String>,
}

impl DeviceRotation {
    /// Gets the fleet key if the rotation needs it. Call this before anything is changed.
    pub(super) async fn prepare(
        session: &mut ClusterSession,
        status: &v1::Status,
    ) -> Result<DeviceRotation, Failure> {
        let view = fleet_key::view(&mut session.client).await?;
        if view.awaits_take_over {
            return Err(Failure::negative(super::CANNOT_ROTATE)
                .because("the devices still belong to the old cluster")
                .hint("run `disco node take-over` first"));
        }
        let has_devices = view.key.is_some() && view.devices > 0;
        let must_sign = view.awaits_statement || (has_devices && status.ca.is_none());
        let key = if must_sign { Some(fleet_key::unlock(session, &view).await?) } else { None };

        let listed = token::all(&mut session.client, false).await.context(super::CANNOT_ROTATE)?;
        let is_usable = |token: &v1::TokenInfo| {
            token.role == Role::Device.as_str() && token::is_valid(token, now_ms())
        };
        let tokens = listed.into_iter().filter(is_usable).map(|token| token.id).collect();
        Ok(DeviceRotation { key, has_devices, tokens, behind: BTreeSet::new() })
    }

    /// Says whether SD cards that are prepared but not enrolled yet stop working. `None` if the
    /// cluster has neither devices nor tokens for them.
    pub(super) fn effect_on_cards(&self) -> Option<String> {
        if self.tokens.is_empty() {
            let text = "no prepared card stops working, because no token for devices is valid";
            return self.has_devices.then(|| text.into());
        }
        Some(format!(
            "prepared cards with these tokens stop working unless they have enrolled, and need a \
             new token: {}",
            self.tokens.join(", ")
        ))
    }

    /// Publishes the statement for the new CA. Call this once the rotation has begun.
    pub(super) async fn sign(&self, session: &mut ClusterSession) -> Result<(), Failure> {
        let Some(key) = &self.key else { return Ok(()) };
        let view = fleet_key::view(&mut session.client).await?;
        fleet_key::sign(&mut session.client, key, view).await.map(drop)
    }

    /// Whether a stage that has lasted for `elapsed` still waits for a device.
    pub(super) fn is_awaited(&self, status: &v1::Status, elapsed: Duration) -> bool {
        let pending = BTreeSet::from_iter(status.ca.iter().flat_map(|ca| &ca.devices_behind));
        let is_awaited = |node: &v1::Node| {
            pending.contains(&node.name)
                && !node.is(NodeState::Lost)
                && !self.behind.contains(&node.name)
        };
        elapsed < DEVICE_WAIT && status.nodes.iter().any(is_awaited)
    }

    pub(super) fn end_stage(&mut self, stage: &v1::CaStatus) {
        self.behind = stage.devices_behind.iter().cloned().collect();
    }

    /// Names the devices that have missed the finished rotation.
    pub(super) fn report(&self, progress: &Progress) {
        if !self.behind.is_empty() {
            progress.line(plain(&format!(
                "absent devices still trust the old authority, and get the new one when they \
                 return: {}",
                some_of(&Vec::from_iter(&self.behind))
            )));
        }
    }
}

/// Runs `disco node take-over`: lets the devices of a restored backup join this cluster. Does not
/// wait for them.
pub(in crate::commands) async fn take_over(
    mut session: ClusterSession,
    yes: bool,
) -> Result<Exit, Failure> {
    let what = "cannot take the devices over";
    let view = fleet_key::view(&mut session.client).await?;
    if view.is_restored && view.draft.is_none() {
        return Err(Failure::negative(what)
            .because("this cluster is a restore drill")
            .hint("to replace the original cluster, run `disco restore` without --drill"));
    }
    if !view.is_restored || view.devices == 0 {
        return Err(Failure::negative(what)
            .because("this cluster was not restored from a backup with devices")
            .hint("run this after `disco restore`, in the same folder"));
    }

    let key = fleet_key::unlock(&session, &view).await?;
    let status = session.client.status(false).await.context(what)?;
    // The restore has opened port 443 for the devices that use it.
    if status.nodes.iter().any(|node| node.role == "device" && !node.uses_device_port) {
        provider::open_to_devices(&session.context, session.out, yes, &status).await?;
    }
    let devices = counted(view.devices, "device");
    let reply = fleet_key::sign(&mut session.client, &key, view).await?;
    session.changed(
        &reply,
        format!(
            "this cluster has taken over {devices}; each joins with its own data as soon as the \
             name or address of its enrolment leads here"
        ),
    )
}
