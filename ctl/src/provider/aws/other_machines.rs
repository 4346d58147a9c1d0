//! Changes the type, the image, the disk or the credit mode of a running cluster's new machines.

use super::{
    changes::sets_role, failed, first_machine::ARCHITECTURES, machine_choice, notes::AwsRecord,
    provider, zones,
};
use crate::{
    folder::setup,
    project::Project,
    terminal::message::{Failure, FailureContext as _},
};
use disco_model::machines::instance::parameter::{SPOT, ZONES};
use disco_provider::aws::{
    parameter,
    site::{MachineChoice, cpu_credits},
};
use proto::v1::{ConfigureRequest, write_request::Op};
use serde_json::Value;
use std::collections::BTreeMap;

/// The leaders of earlier kinds would launch machines without the mode.
const CPU_CREDITS_KIND: u32 = 11;

/// What client.js leaves out stays as it is, so a new default of a release changes no cluster.
pub(super) fn differs(launch: &BTreeMap<String, String>, args: &Value) -> bool {
    let MachineChoice { image, instance_type, disk_gib, .. } = machine_choice(args);
    let spot = args["spot"].as_bool().map(|spot| spot.to_string());
    let given = [
        (parameter::IMAGE, image),
        (parameter::INSTANCE_TYPE, instance_type),
        (parameter::DISK, disk_gib.map(|gib| gib.to_string())),
        (SPOT, spot),
    ];
    given
        .into_iter()
        .any(|(name, value)| value.zip(launch.get(name)).is_some_and(|(value, now)| value != *now))
        || changes_credits(launch, args)
}

fn changes_credits(launch: &BTreeMap<String, String>, args: &Value) -> bool {
    machine_choice(args).cpu_credits.is_some_and(|mode| cpu_credits(launch) != Some(mode))
}

pub(super) async fn choose(project: &mut Project, args: &Value) -> Result<(), Failure> {
    let mut notes = AwsRecord::read(&project.context)?;
    if notes.taking_over || !differs(&notes.parameters, args) {
        return Ok(());
    }
    if changes_credits(&notes.parameters, args)
        && project
            .status_if_any()
            .await?
            .is_some_and(|status| status.kinds_allowed < CPU_CREDITS_KIND)
    {
        return Err(Failure::negative("the cluster's release does not support `cpu_credits`")
            .hint("run `disco upgrade` first, and finish the upgrade"));
    }

    let aws = provider(project)?;
    let given = machine_choice(args);
    let now = |name: &str| notes.parameters.get(name).cloned();
    let choice = MachineChoice {
        instance_type: given.instance_type.or(now(parameter::INSTANCE_TYPE)),
        disk_gib: given.disk_gib.or(now(parameter::DISK).and_then(|gib| gib.parse().ok())),
        spot: args["spot"].as_bool().unwrap_or(now(SPOT).is_some_and(|spot| spot == "true")),
        image: given.image,
        cpu_credits: given.cpu_credits,
    };
    // The present image stays if the new type can run it.
    let kept = aws.resolve(&MachineChoice {
        image: choice.image.clone().or(now(parameter::IMAGE)),
        ..choice.clone()
    });
    let chosen = kept
        .or_else(|_| aws.resolve(&choice))
        .map_err(failed("cannot choose an instance type and image"))?;

    let is_arm = chosen[parameter::ARCHITECTURE] != "x86_64";
    let (arch, program) = ARCHITECTURES[usize::from(!is_arm)];
    if !notes.parameters.contains_key(program) {
        let failure = Failure::negative(format!("the cluster cannot launch machines for {arch}"));
        return Err(failure
            .because("the cluster was created without a discod binary for that architecture")
            .hint("choose an instance type with the current machines' CPU architecture"));
    }

    notes.parameters.extend(chosen);
    notes.parameters.remove(ZONES);
    notes
        .parameters
        .extend(zones(project, &aws, &notes.parameters).map(|zones| (ZONES.to_owned(), zones)));
    if sets_role(&notes) {
        aws.limit_role(&notes.parameters)
            .map_err(failed("cannot let the nodes' role launch such machines"))?;
    }

    let configure = ConfigureRequest {
        launch: setup::added_to(&project.context, notes.parameters.clone())?,
        ..Default::default()
    };
    project
        .cluster_client()?
        .write(Op::Configure(configure))
        .await
        .context("the cluster does not accept the options from client.js")?;
    notes.write(&project.context)?;

    let [kind, image, disk] = [parameter::INSTANCE_TYPE, parameter::IMAGE, parameter::DISK]
        .map(|name| &notes.parameters[name]);
    let credits = cpu_credits(&notes.parameters)
        .map(|mode| format!(" ({} CPU credits)", mode.as_str()))
        .unwrap_or_default();
    project.progress.line(format!(
        "new machines are of type {kind}{credits}, with image {image} and {disk} GiB; {}",
        crate::provider::REPLACE
    ));
    Ok(())
}
