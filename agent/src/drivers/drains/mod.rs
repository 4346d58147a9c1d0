//! Sends the output of services to log collectors outside the cluster (the option `logs`). This is
//! called a log *drain*. A `DrainOrder` says where to send one service's logs, and from which
//! tasks.
//!
//! The queue is the task's log on the disk, so a slow collector never holds up a task and costs no
//! memory. Each service with a drain has its own thread, so it does not hold up other services.
//! Each thread has an inbox, in which `Drains::set` leaves new orders.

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
    trouble::{NodeTrouble, TroubleSource},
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

/// The inbox of each service's thread, with the orders that the thread has not read yet. A thread
/// removes its entry when it ends.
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

    /// Updates which services have their logs sent to an external receiver (a drain). Each such
    /// service has a thread. Existing threads get their new order, or `None` if their service has
    /// none any more, and a thread is started for each new service. `node` is this node's name.
    pub(crate) fn set(&self, node: &str, mut orders: DrainOrders) {
        let mut inboxes = self.lock_inboxes();
        for (service, inbox) in inboxes.iter_mut() {
            inbox.push(orders.remove(service));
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
                Ok(_) => drop(inboxes.insert(service, Vec::new())),
                Err(error) => self.report(
                    &service,
                    vec![DrainProblem::Fails { reason: format!("cannot start a thread: {error}") }],
                ),
            }
        }
    }

    /// The body of a drain thread: sends the logs of `service` to its external receiver, reports
    /// problems, and applies new orders. Returns once the sender has finished and no order is
    /// waiting.
    fn run(&self, service: &str, node: String, order: DrainOrder) {
        // Clear any problems that were reported for this service before.
        self.report(service, Vec::new());
        let mut sender = DrainSender::new(
            self.logs.clone(),
            // Reads the service's HTTP request log from the proxy, in case that is to be sent too.
            Requests::new(self.ingress.clone(), service),
            service.to_owned(),
            node,
            order,
        );
        loop {
            let pause = sender.send_some();
            if let Some(problems) = sender.poll_troubles() {
                self.report(service, problems);
            }
            thread::sleep(pause);

            // Decide to exit under the lock, so that `set` cannot leave an order for a thread that
            // is about to end.
            let mut inboxes = self.lock_inboxes();
            let new_orders = inboxes.get_mut(service).map(std::mem::take).unwrap_or_default();
            if new_orders.is_empty() && sender.is_over() {
                inboxes.remove(service);
                return;
            }
            drop(inboxes);
            new_orders.into_iter().for_each(|order| sender.handle_order(order));
        }
    }

    fn report(&self, service: &str, problems: Vec<DrainProblem>) {
        let trouble = |problem| NodeTrouble::Drain(service.to_owned(), problem);
        let troubles = problems.into_iter().map(trouble).collect();
        self.replica.report(Input::Troubles(TroubleSource::Drain(service.to_owned()), troubles));
    }

    fn lock_inboxes(&self) -> MutexGuard<'_, Mail> {
        self.mail.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
