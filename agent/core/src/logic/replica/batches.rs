//! Several writes that take effect together, or not at all (`Command::Batch`).

use crate::logic::state::{CommandOutcome, State};
use disco_model::{
    command::{Command, ProjectChange},
    query::{Answer, WriteOp},
    refusal::RefusalReason,
    topic::CommandTopic,
    volumes::volume::VolumeChange,
};

/// Tries the commands on a copy of the state, and returns the first refusal, if any.
pub(super) fn dry_run(state: &State, commands: Vec<Command>) -> Result<(), Box<Answer>> {
    match state.state_after_batch(0, commands) {
        Err(CommandOutcome::Refused { code, why: message, reason }) => {
            Err(Box::new(Answer::Refused { code, why: message, reason }))
        }
        _ => Ok(()),
    }
}

pub(super) fn batch_of(state: &State, writes: Vec<WriteOp>) -> Result<Vec<Command>, Box<Answer>> {
    writes.into_iter().map(|write| part_of_batch(state, write)).collect()
}

/// Converts a client's write into a command for a batch, or refuses it. Only node removals and the
/// operations listed below can be batched. Other writes, such as setting a secret, must be sent by
/// themselves.
fn part_of_batch(state: &State, write: WriteOp) -> Result<Command, Box<Answer>> {
    use ProjectChange::{ServicesRecreate, ServicesRemove, ServicesStart, ServicesStop};
    use VolumeChange::{Accept, Copy, Delete, Move, Remove};
    // Some commands are internal: only the leader may propose them, and never a client.
    let is_internal = write.topic() == CommandTopic::Leader;
    match write {
        WriteOp::NodeRemove(text) => match state.find_node(&text) {
            Some(node) => Ok(Command::NodeRemove(node.id)),
            None => Err(Box::new(RefusalReason::NoNode { node: text }.into())),
        },
        WriteOp::Command(
            command @ (Command::ServiceRestart(_)
            | Command::ServiceRestartOn { .. }
            | Command::ServiceImage { .. }
            | Command::ServiceScale { .. }
            | Command::ImageRemove(_)
            // Gives up the files at a host path, so that their node can be removed.
            | Command::PathAbandon { .. }
            // `Accept` acknowledges that a volume has lost data, and `Copy` backs it up.
            | Command::Volume(
                Remove { .. } | Delete { .. } | Accept(_) | Copy { .. } | Move { .. },
            )
            | Command::Project {
                change:
                    ProjectChange::Remove
                    | ProjectChange::StopTimeout { .. }
                    | ServicesStop(_)
                    | ServicesStart(_)
                    | ServicesRemove(_)
                    | ServicesRecreate(_),
                ..
            }),
        ) if !is_internal => Ok(command),
        _ => Err(Box::new(Answer::Refused {
            code: "invalid",
            why: "one of these writes cannot be part of a batch; send it by itself".into(),
            reason: None,
        })),
    }
}
