//! Lets the calls on a device follow its turns. The leader's table may be from before the last
//! switch between a former and a new task, and the next one may take weeks.

use super::super::TaskSupervisor;
use crate::logic::task::SupervisedTask;
use disco_model::{
    base::ids::NodeId,
    network::{
        link::{LinkTable, TaskEndpoint},
        table::{Ipv4Address, NetworkAttachment},
    },
};

impl TaskSupervisor {
    /// Changes the link `table` of the device `node`, so that it leads to the one task of each part
    /// that is meant to serve.
    pub(crate) fn route_around_turns(&self, node: NodeId, table: &mut LinkTable) {
        for view in self.views().into_iter().flatten() {
            let (serving, other) = match view.former {
                Some(former) if !view.is_former_replaced() => (former, Some(view.new)),
                former if !view.new.role.is_inactive => (view.new, former),
                _ => continue,
            };
            let service = &serving.order.service;
            let is_of_part = |task| {
                task == serving.order.number || other.is_some_and(|it| it.order.number == task)
            };

            if let Some(target) = table.targets.get_mut(service) {
                target.endpoints.retain(|endpoint| !is_of_part(endpoint.task));
                target.endpoints.push(endpoint(node, serving));
                target.is_starting = false;
            }
            let Some(entry) = table.network.as_mut().and_then(|it| it.services.get_mut(service))
            else {
                continue;
            };
            let addresses = [Some(serving), other].map(|task| task?.order.address);
            entry.backends.retain(|backend| !addresses.contains(&Some(*backend)));
            entry.backends.extend(routed_address(serving));
            for held in entry.task_addresses.iter_mut().filter(|it| is_of_part(it.task)) {
                held.runs = held.task == serving.order.number;
            }
        }
    }
}

/// Returns the address at which packets reach `task`. Until it has run, that is assumed.
fn routed_address(task: &SupervisedTask) -> Option<Ipv4Address> {
    if task.attachment == Some(NetworkAttachment::Proxied) { None } else { task.order.address }
}

fn endpoint(node: NodeId, task: &SupervisedTask) -> TaskEndpoint {
    let ports = match &task.listening {
        Some(ports) => ports.iter().map(|port| (*port, *port)).collect(),
        None if task.order.address.is_some() => Default::default(),
        None => task.ports.clone(),
    };
    TaskEndpoint {
        task: task.order.number,
        node,
        address: String::new(),
        ports,
        own_network: task.listening.is_some(),
        routed: if task.spec().sleep_ms.is_some() { None } else { routed_address(task) },
    }
}
