//! Takes over a cluster in the AWS account whose project folder is lost. No machine stops for this.
//!
//! `Notes::taking_over` is set from the person's consent until the folder has a certificate and the cluster's launch parameters. While it
//! is set, `disco bootstrap` only continues the takeover, so it never launches a first machine for a cluster that exists.

use super::{Notes, callers, failed, first, login, provider, start};
use crate::project::take_over::Stranger;
use crate::project::{Project, admission, reached_at};
use crate::terminal::message::Failure;
use agent::drivers::provider::{AwsProvider, aws::parameter};
use agent::model::ids::ClusterId;
use agent::model::instance::{InstanceSeen, InstanceState};

/// Offers a takeover if this folder has created nothing yet and the account has a cluster with the name in client.js. Continues a takeover
/// that was interrupted.
///
/// # Errors
/// The person does not agree, or no manager issues a certificate.
pub async fn if_needed(project: &mut Project) -> Result<(), Failure> {
    let notes = Notes::read(&project.context)?;
    if !project.has_taken_over() {
        let is_new = notes.made().is_empty() && !notes.parameters.contains_key(parameter::KEY_NAME);
        let Some(id) = (if is_new { find(project)? } else { None }) else { return Ok(()) };
        let stranger = Stranger { id, name: None, machines: format!("machines in {} are nodes", notes.region) };
        let cluster = project.agree_to_take_over(&stranger).await;
        let cluster = cluster.map_err(|failure| failure.because("a second cluster in this region needs another name in client.js"))?;
        Notes::change(&project.context, |notes| notes.taking_over = true)?;
        project.take_over(cluster)?;
    } else if !notes.taking_over {
        return Ok(());
    }
    finish(project).await
}

/// The cluster to offer: the one that `--take-over` names, or the only one with this name.
fn find(project: &mut Project) -> Result<Option<ClusterId>, Failure> {
    let found = provider(project)?.others_with_this_name().map_err(failed("cannot find out whether this cluster exists already"))?;
    let name = project.settled()?.cluster.name.clone();
    let ids = found.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match (&project.consent.take_over, &found[..]) {
        (Some(named), _) => found.iter().find(|id| id.to_string() == *named).map(|id| Some(*id)).ok_or_else(|| {
            let failure = Failure::negative(format!("this account has no cluster `{name}` with that id in this region"));
            failure.hint(if found.is_empty() {
                "check the credentials, and the name and region in client.js".into()
            } else {
                format!("it has {ids}")
            })
        }),
        (None, [] | [_]) => Ok(found.first().copied()),
        (None, _) => Err(Failure::negative(format!("this account has several clusters `{name}`: {ids}"))
            .hint("choose one with `disco bootstrap --take-over ID`, or give the new cluster another name in client.js")),
    }
}

async fn finish(project: &mut Project) -> Result<(), Failure> {
    let aws = provider(project)?;
    let group = aws.existing_group().map_err(failed("cannot take the cluster over"))?;
    // From now on, `disco destroy` notices if the credentials are those of another account.
    let notes = Notes::change(&project.context, |notes| drop(notes.parameters.insert(parameter::GROUP.into(), group.id.clone())))?;
    aws.open_port(&group.id, &callers(&aws, &notes)?).map_err(failed("cannot open the nodes' port"))?;
    let admitted = if project.client()?.is_none() { get_certificate(project, &aws, &notes, &group.id).await } else { Ok(()) };
    first::close_after(project, &group.id, admitted)?;

    let status = project.status_if_any().await?.expect("the folder has a certificate");
    project.remember(&status)?;
    if status.launch.is_empty() {
        return Err(Failure::negative("this folder can use the cluster now, but cannot change how it launches machines")
            .because("the cluster runs an earlier release of Disco, or its first bootstrap did not end")
            .hint("run `disco upgrade`, `disco bootstrap`, and `disco upgrade` again; `disco destroy` works already"));
    }
    Notes::change(&project.context, |notes| {
        notes.parameters = status.launch.into_iter().collect();
        notes.vpc = group.vpc.filter(|_| notes.parameters.contains_key(parameter::SUBNET));
        notes.taking_over = false;
    })?;
    project.tell_of_others();
    Ok(())
}

/// Only a manager issues a certificate, and EC2 does not know which machines are managers. So this tries all, the oldest first.
async fn get_certificate(project: &mut Project, aws: &AwsProvider, notes: &Notes, group: &str) -> Result<(), Failure> {
    let runs = |seen: &InstanceSeen| seen.state == InstanceState::Running;
    let (running, stopped): (Vec<_>, Vec<_>) = project.seen()?.into_iter().partition(runs);
    // Without a majority, the cluster has no leader that could start them.
    if running.len() <= stopped.len() {
        start(project, &stopped).await?;
    }
    first::open(project, aws, notes, group, "this folder gets a certificate")?;
    let mut failure = Failure::negative("no machine of the cluster has issued a certificate");
    for instance in project.seen()?.into_iter().filter(runs) {
        let admit = async {
            let machine = login::through_account(&project.context, aws, &instance).await?;
            admission::through(project, &machine, &instance.id, Some(&reached_at(instance.clone())), &instance.address).await
        };
        match admit.await {
            Ok(()) => return Ok(()),
            Err(why) => failure = failure.because(why.in_one_line()),
        }
    }
    Err(failure.hint("docs/aws.md says what a takeover needs; `disco bootstrap` tries again"))
}
