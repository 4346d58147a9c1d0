//! The steps of client.js for the cluster's public address.

use super::{AwsRecord, failed, host, provider};
use crate::{project::Project, terminal::message::Failure};
use disco_model::machines::instance::parameter as shared;

/// Implements `cluster.attach_ip()`: gives the cluster a fixed public IP address, and returns it.
/// The address points to the first machine until the leader reassigns it.
pub fn attach_ip(project: &mut Project) -> Result<String, Failure> {
    project.begin("attach_ip")?;
    let outcome = attach(project);
    project.end("attach_ip", outcome, String::clone)
}

/// Allocates the cluster's Elastic IP address, or finds the existing one, and attaches it to the
/// first instance unless it is attached already. Returns the IP address.
fn attach(project: &mut Project) -> Result<String, Failure> {
    let aws = provider(project)?;
    let recorded = AwsRecord::read(&project.context)?.parameters.remove(shared::ADDRESS);
    let address =
        aws.ensure_address(recorded.as_deref()).map_err(failed("cannot get a public address"))?;
    AwsRecord::change(&project.context, |record| {
        record.parameters.insert(shared::ADDRESS.into(), address.allocation.clone());
    })?;
    if address.instance.is_none() {
        let first = project.first_instance()?;
        aws.point_address(&address.allocation, &first.id)
            .map_err(failed("cannot attach the public address"))?;
    }
    if recorded != Some(address.allocation) {
        project.progress.line(format!("public address {} now points to the cluster", address.ip));
    }
    Ok(address.ip.to_string())
}

/// `cluster.primary_ip()`: the address from `attach_ip()`, or the first machine's own address if
/// there is none.
pub fn primary_ip(project: &mut Project) -> Result<String, Failure> {
    let aws = provider(project)?;
    if let Some(allocation) = AwsRecord::read(&project.context)?.parameters.get(shared::ADDRESS) {
        let address = aws
            .ensure_address(Some(allocation))
            .map_err(failed("cannot look for the public address"))?;
        return Ok(address.ip.to_string());
    }
    let first = project.first_instance()?;
    Ok(host(if first.public_address.is_empty() { &first.address } else { &first.public_address })
        .to_owned())
}
