//! Which logs a node must send, and where to.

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
    /// Returns which logs the node must send. `before` is the previous result. A task that is
    /// stopping may have lost its spec and its secrets, so it keeps its previous order until it is
    /// gone.
    pub fn drains(&self, before: &DrainOrders) -> DrainOrders {
        // Keep the previous orders of the tasks that still exist.
        let mut drains = before.clone();
        drains.retain(|_, order| {
            order.tasks.retain(|number| self.tasks.iter().any(|task| task.number == *number));
            order.has_requests = false;
            !order.tasks.is_empty()
        });

        // Add the output of tasks.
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

        // Add the requests of visitors.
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
