//! Keeps the *inputs* of a device's task while a turn is due to replace it: the values of its secrets,
//! and its uploads.
//!
//! The leader's orders have the newest ones. A task that started with those after a crash, or as the
//! way back, would run a mixture that nobody has deployed.

use disco_model::{
    projects::{project::ProjectName, secret::SecretName},
    services::{
        container::MountSource,
        task::{NodeOrders, TaskOrder},
    },
};

/// Gives each task with `TaskOrder::keeps_inputs` the inputs that it has in the `previous` orders.
pub(in crate::logic::replica) fn keep_inputs(orders: &mut NodeOrders, previous: &NodeOrders) {
    for order in orders.tasks.iter_mut().filter(|order| order.keeps_inputs) {
        let number = order.number;
        let Some(before) = previous.tasks.iter().find(|it| it.number == number && it.should_run)
        else {
            continue;
        };
        keep_uploads(order, before);

        let project = ProjectName::from_full_name(&order.service);
        let values = previous.task_secrets.get(&number).unwrap_or(&previous.secrets);
        let kept = order.spec.secrets().map(|name| {
            let (name, value) = values.get_key_value(&SecretName::new(project.clone(), name))?;
            Some((name.clone(), value.clone()))
        });
        if let Some(kept) = kept.collect() {
            orders.task_secrets.insert(number, kept);
        }
    }
}

fn keep_uploads(order: &mut TaskOrder, before: &TaskOrder) {
    order.newer_uploads.clone_from(&before.newer_uploads);
    let Some(former) = before.spec.container.as_ref().filter(|_| order.spec != before.spec) else {
        return;
    };
    for mount in order.spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
        let source = former.mounts.iter().find(|it| it.path == mount.path).map(|it| &it.source);
        if let (MountSource::Local(files), Some(MountSource::Local(kept))) =
            (&mut mount.source, source)
            && !files.has_same_upload(kept)
        {
            files.clone_from(kept);
        }
    }
}
