//! Stores the fleet key and the statements that are signed with it (`model::cluster::fleet`).
//!
//! The cluster only passes statements on. `disco` signs them, and each device checks them.

use crate::logic::state::{State, apply::CommandOutcome};
use disco_model::cluster::{
    admin::PublicKey,
    authority::{CaCertificate, FleetStatement},
    fleet::{FleetChange, FleetRecord, FleetTrust, FleetView},
};
use minicbor::bytes::ByteVec;

/// A generous limit: an encrypted key has about 250 bytes.
const SEALED_KEY_BYTES_MAX: usize = 1024;

/// Frozen: replaying the log can call these methods.
impl State {
    pub(in crate::logic::state) fn change_fleet(&mut self, change: FleetChange) -> CommandOutcome {
        let changed = match change {
            _ if self.is_drill() => Err(("invalid", "a restore drill has no devices")),
            FleetChange::Key { key, sealed_key } => self.set_fleet_key(key, sealed_key),
            FleetChange::Statement(statement) => self.publish_statement(statement),
        };
        match changed {
            Ok(()) => CommandOutcome::Done,
            Err((code, reason)) => CommandOutcome::refused(code, reason.into()),
        }
    }

    fn set_fleet_key(
        &mut self,
        key: PublicKey,
        sealed_key: Option<ByteVec>,
    ) -> Result<(), (&'static str, &'static str)> {
        if key.0.len() != 32 || sealed_key.iter().any(|file| file.len() > SEALED_KEY_BYTES_MAX) {
            return Err(("invalid", "this is no fleet key"));
        }
        let has_devices = self.devices().next().is_some();
        match &mut self.fleet {
            Some(fleet) if fleet.key == key => {
                fleet.sealed_key = sealed_key.or(fleet.sealed_key.take());
            }
            Some(_) if has_devices => return Err(("taken", "the devices trust another fleet key")),
            _ => {
                self.fleet = Some(Box::new(FleetRecord {
                    key,
                    sealed_key,
                    number: 0,
                    statements: Vec::new(),
                    awaits_take_over: false,
                    returning: Default::default(),
                }));
            }
        }
        Ok(())
    }

    fn publish_statement(
        &mut self,
        statement: FleetStatement,
    ) -> Result<(), (&'static str, &'static str)> {
        if statement.cluster != self.cluster || statement.ca.0 != self.newest_ca() {
            return Err(("stale", "the statement does not name this cluster and its newest CA"));
        }
        let fleet = match &mut self.fleet {
            Some(fleet) if statement.signature.len() == 64 => fleet,
            _ => return Err(("invalid", "the statement is not signed with a fleet key")),
        };
        if statement.number <= fleet.number {
            return Err(("stale", "the cluster has a newer statement"));
        }
        fleet.number = statement.number;
        fleet.statements.retain(|earlier| earlier.ca != statement.ca);
        fleet.statements.push(statement);
        fleet.awaits_take_over = false;
        Ok(())
    }

    fn statement_for(&self, ca: &[u8]) -> Option<&FleetStatement> {
        self.fleet.as_ref()?.statements.iter().find(|statement| statement.ca.0 == ca)
    }

    /// Whether a CA rotation must wait for a statement. Without one, it would cut all devices off.
    pub(in crate::logic::state) fn awaits_statement(&self) -> bool {
        self.rotation.is_some()
            && self.fleet.is_some()
            && self.devices().next().is_some()
            && self.statement_for(self.newest_ca()).is_none()
    }

    pub(in crate::logic::state) fn awaits_take_over(&self) -> bool {
        self.fleet.as_ref().is_some_and(|fleet| fleet.awaits_take_over)
            && self.devices().next().is_some()
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// What a device that joins now must check later statements against.
    pub fn fleet_trust(&self) -> Option<FleetTrust> {
        let fleet = self.fleet.as_ref()?;
        // The device joins with the active CA. If the newest statement names the next one already,
        // the device has yet to accept that statement.
        let is_ahead = fleet.statements.last().is_some_and(|newest| newest.ca.0 != self.ca);
        let number = fleet.number - u64::from(is_ahead);
        Some(FleetTrust { key: fleet.key.clone(), number, ca: CaCertificate(self.ca.clone()) })
    }

    pub fn fleet_view(&self) -> FleetView {
        let fleet = self.fleet.as_deref();
        let draft = FleetStatement {
            cluster: self.cluster,
            ca: CaCertificate(self.newest_ca().to_vec()),
            number: fleet.map_or(0, |fleet| fleet.number).saturating_add(1).max(self.stamp_ms),
            signature: Vec::new(),
        };
        FleetView {
            key: fleet.map(|fleet| fleet.key.clone()),
            sealed_key: fleet.and_then(|fleet| fleet.sealed_key.clone()),
            devices: self.devices().count(),
            draft: (!self.is_drill()).then_some(draft),
            awaits_statement: self.awaits_statement(),
            awaits_take_over: self.awaits_take_over(),
            is_restored: self.origin.is_some(),
        }
    }

    /// Returns the status's notes on what an administrator has yet to do with the fleet key.
    pub fn fleet_notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.awaits_take_over() {
            notes.push(TAKE_OVER_FIRST.to_owned());
        }
        let is_unsaved = self.fleet.as_ref().is_some_and(|fleet| fleet.sealed_key.is_none());
        if is_unsaved && self.devices().next().is_some() {
            notes.push(
                "no cluster backup has the fleet key, without which a restored cluster cannot take \
                 the devices over: run `disco backup` in the folder that has created the key"
                    .into(),
            );
        }
        notes
    }
}

pub(in crate::logic::state) const TAKE_OVER_FIRST: &str =
    "the devices belong to the old cluster until you run `disco node take-over`";
