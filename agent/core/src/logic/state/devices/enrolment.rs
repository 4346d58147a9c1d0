//! Checks the join request of a machine that `discod install` has made a device.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    cluster::{
        node::{ROLE_LABEL, Role},
        token::JoinCredential,
    },
    command::JoiningNode,
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Refuses a `joiner` that asks to be a device, by the label `disco.role=device`, but has a token
    /// for servers. With that token, a computer in a shop could get the cluster's keys.
    ///
    /// Otherwise takes the label out of the request, because the token need not allow it.
    pub(in crate::logic::state) fn check_requested_role(
        &self,
        credential: &JoinCredential,
        joiner: &mut JoiningNode,
    ) -> Result<(), CommandOutcome> {
        let role = joiner.labels.get(ROLE_LABEL).map(String::as_str);
        if !self.allows(levels::DEVICES) || role != Some(Role::Device.as_str()) {
            return Ok(());
        }
        // An unknown token gets its own refusal.
        let is_unknown =
            matches!(credential, JoinCredential::Token(id) if !self.tokens.contains_key(id));
        if !is_unknown && self.device_token(credential).is_none() {
            let reason = "the token is not for devices: make one with `disco token create --role \
                          device`";
            return Err(CommandOutcome::refused("invalid", reason.into()));
        }
        joiner.labels.remove(ROLE_LABEL);
        Ok(())
    }
}
