//! Deletes the data of given-up volumes when their time is over.

use super::{Call, Decision, PlanInput, observed::CallKey};
use crate::model::{command::Command, volume::VolumeChange};

pub(super) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for volume in input.state.given_up_volumes() {
        let (node, number) = (volume.record.node, volume.record.number);
        if !volume.is_over {
            // A clock that jumps must not delete data.
            if volume.kept_ms().is_some_and(|kept_ms| input.waited_ms(volume.since_ms) >= kept_ms) {
                decisions.push(Decision::Propose(Command::Volume(VolumeChange::Delete { number, early: false })));
            }
        } else if input.has_alive(node)
            && !input.observed.is_under_way(CallKey::CopyVolume(number))
            && input.observed.may_call(CallKey::DeleteVolume(number), input.now.mono)
        {
            decisions.push(Decision::Call(Call::DeleteVolume { node, name: Some(volume.name.clone()), number }));
        }
    }
}
