//! Translates the stages of a device's turns into what each task may do.

use super::super::TaskSupervisor;
use crate::logic::task::{Role, SupervisedTask};
use disco_model::services::task::turn::TurnStage;
use std::collections::BTreeMap;

impl TaskSupervisor {
    /// Gives each task its `Role`.
    pub(in crate::logic::supervisor) fn assign_roles(&mut self) {
        let mut roles = BTreeMap::new();
        // For each inactive task, the one that runs in its place.
        let mut substitutes = BTreeMap::new();
        let views = Vec::from_iter(self.views().into_iter().flatten());
        for view in &views {
            let (part, stage) = (&view.order.part, view.stage());
            let has_returned = stage == TurnStage::Returned;
            let is_replaced = view.is_former_replaced();
            let is_blocked_by = |other: &SupervisedTask| part.stops_first && other.runs();
            // Two services may swap their ports in one turn.
            let awaits_port = view.new.spec().has_public_port()
                && views.iter().any(|it| {
                    it.is_former_replaced()
                        && it.former.is_some_and(|it| it.runs() && it.spec().has_public_port())
                });
            let new = Role {
                is_held: has_returned,
                must_wait: stage == TurnStage::Waiting
                    || awaits_port
                    || view.former.is_some_and(is_blocked_by),
                is_inactive: has_returned || stage == TurnStage::Waiting,
                ..Role::default()
            };
            roles.insert(view.number, new);

            let Some(former) = view.former.map(|task| task.order.number) else { continue };
            let role = Role {
                is_held: is_replaced,
                must_wait: is_blocked_by(view.new),
                is_inactive: is_replaced,
                replaced_by: is_replaced.then_some(view.number),
                drains: is_replaced && !part.stops_first,
                takes_files_from: (has_returned && part.takes_files).then_some(view.number),
                network_owner: None,
            };
            roles.insert(former, role);
            _ = if is_replaced {
                substitutes.insert(former, view.number)
            } else {
                substitutes.insert(view.number, former)
            };
        }
        for (number, task) in &mut self.tasks {
            let owner = task.order.shares_network_with.and_then(|it| substitutes.get(&it)).copied();
            task.role = Role { network_owner: owner, ..roles.remove(number).unwrap_or_default() };
        }
    }
}
