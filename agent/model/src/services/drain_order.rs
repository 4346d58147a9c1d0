//! Which logs a node must send, and where to. A *drain* is a log receiver outside the cluster. An
//! *order* is the instruction to send the logs of one service to its drain.

use super::{
    container::TextOrSecret,
    log_drain::LogDrain,
    task::{NodeOrders, TaskNumber},
    task_secrets,
};
use crate::base::secret::{SecretValue, TaskSecrets};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
};

/// A node's orders to send logs, by the full names of the services.
pub type DrainOrders = BTreeMap<String, DrainOrder>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainOrder {
    /// The drain of the newest task. All tasks use it, so that a corrected address also gets the
    /// lines that older tasks could not send.
    pub drain: LogDrain,
    secrets: TaskSecrets,
    pub tasks: BTreeSet<TaskNumber>,
    /// This node serves the service's visitors, and sends a log of their requests too.
    pub has_requests: bool,
}

impl DrainOrder {
    /// Returns the text of an option of the drain, which may be the value of a secret.
    pub fn text<'a>(&'a self, content: &'a TextOrSecret) -> &'a str {
        match content {
            TextOrSecret::Text(text) => text,
            // A value from a file or a pipe often ends with a newline.
            TextOrSecret::Secret(name) => {
                self.secrets.get(name).and_then(SecretValue::as_text).unwrap_or_default().trim_end()
            }
        }
    }
}

impl NodeOrders {
    /// Returns, for each service, the receiver outside the cluster (the *drain*) to which this node
    /// must send the service's logs, with the secrets that it needs for that.
    ///
    /// `previous_orders` is the result of the last call. A task that is stopping may have lost its
    /// spec and its secrets, so its previous order stays in effect until the task is gone.
    pub fn drains(&self, previous_orders: &DrainOrders) -> DrainOrders {
        // Keep the previous orders of the tasks that still exist.
        let mut drains = previous_orders.clone();
        drains.retain(|_, order| {
            order.tasks.retain(|number| self.tasks.iter().any(|task| task.number == *number));
            // Whether to send the log of HTTP requests too is decided anew in the last loop.
            order.has_requests = false;
            !order.tasks.is_empty()
        });

        // Add the output of each task whose service has the option `logs`. All tasks of a service
        // share one order. If the tasks name different drains, the last task decides.
        for task in &self.tasks {
            let Some(drain) = task.spec.logs.as_deref() else { continue };
            let Ok(mut secrets) = task_secrets::of_task(&task.service, &task.spec, &self.secrets)
            else {
                continue;
            };
            secrets.retain(|name, _| drain.secrets().any(|used| used == name));
            let mut tasks =
                drains.remove(&task.service).map(|order| order.tasks).unwrap_or_default();
            tasks.insert(task.number);
            drains.insert(
                task.service.clone(),
                DrainOrder { drain: drain.clone(), secrets, tasks, has_requests: false },
            );
        }

        // Add the services for which this node logs the HTTP requests that it passes on.
        for (service, (drain, secrets)) in &self.ingress.request_logs {
            let tasks = drains.remove(service).map(|order| order.tasks).unwrap_or_default();
            drains.insert(
                service.clone(),
                DrainOrder {
                    drain: drain.clone(),
                    secrets: secrets.clone(),
                    tasks,
                    has_requests: true,
                },
            );
        }
        drains
    }
}
