//! Answers the requests with which devices catch up with the cluster's release.

use crate::logic::replica::Replica;
use disco_model::{
    base::ids::{NodeId, RequestTicket},
    cluster::{
        device_release::{ProgramAnswer, ProgramReport, StockList},
        node::{NodeRecord, NodeState},
    },
    query::Answer,
};

impl Replica {
    /// Tells a device which program it must run, and records the one that it runs.
    pub(in crate::logic::replica) fn handle_device_program(
        &mut self,
        ticket: RequestTicket,
        node: NodeId,
        report: &ProgramReport,
        server_program: &str,
    ) {
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(ticket, answer);
        }
        if !self.is_caught_up_leader() {
            return self.ask_again(ticket);
        }
        let Some(device) = self.state.nodes.get(&node).filter(|node| node.is_device()) else {
            return self.outbox.refuse(ticket, "denied", format!("node {node} is not a device"));
        };

        let change = self.state.program_change(device, report);
        let answer = ProgramAnswer {
            name: device.name.clone(),
            step: self.state.program_step(device, report, server_program),
            is_recorded: change.is_none(),
        };
        if let Some(command) = change {
            self.propose_soon(command);
        }
        self.outbox.reply(ticket, Answer::DeviceProgram(Box::new(answer)));
    }

    /// Lists the programs that this node must store for devices. The list is empty on a worker,
    /// which has no state.
    pub(in crate::logic::replica) fn handle_program_stock(&mut self, ticket: RequestTicket) {
        let is_source =
            |node: &&NodeRecord| node.id != self.config.node && node.state != NodeState::Lost;
        let sources = self.state.servers().filter(is_source);
        let list = StockList {
            programs: self.state.programs_for_devices(),
            sources: sources.map(|node| (node.id, node.address.clone())).collect(),
        };
        self.outbox.reply(ticket, Answer::ProgramStock(list));
    }
}
