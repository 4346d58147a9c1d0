//! Upgrades the runner's binary on a machine. That requires root, so `disco` logs in using the AWS
//! account's permissions. The cluster only names the machine, which must be an instance that EC2
//! lists for the cluster.

use super::{AwsRecord, failed, first_machine, login, of_folder};
use crate::{
    folder::{context::Context, programs::Program},
    terminal::message::Failure,
};
use disco_model::machines::instance::{InstanceObservation, InstanceState};
use disco_os::digest::Digest;
use disco_provider::{AwsProvider, Provider as _, aws::parameter};
use proto::v1;

/// Returns advice if `disco` cannot log in. That is no error: the nodes are upgraded, and work with
/// their old runners.
pub async fn renew(
    context: &Context,
    node: &v1::Node,
    digest: &Digest,
    program: Option<&Program>,
) -> Result<Option<String>, Failure> {
    let advice = |failure: Failure| {
        let ways = "docs/reference/upgrades.md says what the login needs, and \
                    `disco instance terminate ID` replaces a machine without data";
        Ok(Some(format!("{}; {ways}", failure.in_one_line())))
    };
    let Opened { aws, notes, instance, group, from } = match open(context, node) {
        Ok(opened) => opened,
        Err(failure) => return advice(failure),
    };
    let renewed = match login::through_account(context, &aws, &instance, notes.key).await {
        Ok(machine) => machine.renew_runner(digest, program).await.map(|()| None),
        Err(failure) => advice(failure),
    };
    aws.close_ssh_for(&group, &from)
        .map_err(failed("cannot close port 22; `disco apply` closes it"))
        .and(renewed)
}

struct Opened {
    aws: AwsProvider,
    notes: AwsRecord,
    instance: InstanceObservation,
    group: String,
    from: Vec<String>,
}

/// Finds the node's instance, and opens port 22 of its security group for this machine.
fn open(context: &Context, node: &v1::Node) -> Result<Opened, Failure> {
    let (aws, notes) = of_folder(context)?
        .ok_or_else(|| Failure::negative("this folder did not make the cluster"))?;
    let seen = aws.describe().map_err(failed("cannot list the instances"))?;
    let instance = seen.into_iter().find(|seen| {
        node.instance.as_ref() == Some(&seen.id) && seen.state == InstanceState::Running
    });
    let (Some(instance), Some(group)) = (instance, notes.parameters.get(parameter::GROUP).cloned())
    else {
        return Err(Failure::negative("cannot find a running AWS instance for this node"));
    };
    let from = first_machine::open_silently(&aws, &notes, &group)?;
    Ok(Opened { aws, notes, instance, group, from })
}
