//! Sends the output of services to receivers outside the cluster (the option `logs`).
//!
//! The queue is the task's log on the disk, so a slow receiver never holds up a task and costs no
//! memory. Each service has a thread, so it does not hold up other services either. A node without
//! such a service has none.

mod queue;
mod requests;
mod roots;
mod sending;
mod syslog;
mod web;

use super::inbox::ReplicaHandle;
use disco_model::{
    io::Input,
    services::{
        drain_order::{DrainOrder, DrainOrders},
        log_drain::DrainProblem,
    },
};
use disco_net::ingress::Ingress;
use disco_runner::task_logs::Logs;
use requests::Requests;
use sending::DrainSender;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
};

const STACK_BYTES: usize = 512 * 1024;

/// What the main loop has for each thread. A thread removes its entry when it ends.
type Mail = BTreeMap<String, Vec<Option<DrainOrder>>>;

#[derive(Clone)]
pub(crate) struct Drains {
    logs: Arc<Logs>,
    ingress: Ingress,
    replica: ReplicaHandle,
    mail: Arc<Mutex<Mail>>,
}

impl Drains {
    pub(crate) fn new(logs: Arc<Logs>, ingress: Ingress, replica: ReplicaHandle) -> Drains {
        Drains { logs, ingress, replica, mail: Arc::default() }
    }

    /// Passes the new orders to the drain threads, and starts a thread for each new service. `node`
    /// is this node's name.
    pub(crate) fn set(&self, node: &str, mut orders: DrainOrders) {
        let mut mail = self.mail();
        for (service, news) in mail.iter_mut() {
            news.push(orders.remove(service));
        }
        for (service, order) in orders {
            let drains = self.clone();
            let name = service.clone();
            let node = node.to_owned();
            match thread::Builder::new()
                .name("drain".into())
                .stack_size(STACK_BYTES)
                .spawn(move || drains.run(&name, node, order))
            {
                Ok(_) => drop(mail.insert(service, Vec::new())),
                Err(error) => self.report(
                    &service,
                    vec![DrainProblem::Fails { why: format!("cannot start a thread: {error}") }],
                ),
            }
        }
    }

    fn run(&self, service: &str, node: String, order: DrainOrder) {
        self.report(service, Vec::new());
        let mut sending = DrainSender::new(
            self.logs.clone(),
            Requests::new(self.ingress.clone(), service),
            service.to_owned(),
            node,
            order,
        );
        loop {
            let pause = sending.send_some();
            if let Some(troubles) = sending.poll_troubles() {
                self.report(service, troubles);
            }
            thread::sleep(pause);
            let mut mail = self.mail();
            let news = mail.get_mut(service).map(std::mem::take).unwrap_or_default();
            if news.is_empty() && sending.is_over() {
                mail.remove(service);
                return;
            }
            drop(mail);
            news.into_iter().for_each(|order| sending.handle_order(order));
        }
    }

    fn report(&self, service: &str, troubles: Vec<DrainProblem>) {
        self.replica.report(Input::DrainTroubles { service: service.to_owned(), troubles });
    }

    fn mail(&self) -> MutexGuard<'_, Mail> {
        self.mail.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
