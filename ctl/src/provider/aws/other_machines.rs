//! Updates the launch parameters of a running cluster: the instance type, image, disk size and
//! other settings of its future machines. They come from `start_instance()` in the user's setup
//! script, client.js, and are stored in the user's project folder.
//!
//! The nodes' IAM role may launch only such machines, so Disco updates the role's policy too,
//! unless the user has supplied a custom role.

use super::{
    account::POLICY, changes::launches_other_machines, failed, first_machine::ARCHITECTURES,
    machine_choice, notes::AwsRecord, provider, zones,
};
use crate::{
    cluster::client::{TimeLimits, feature_level},
    folder::setup,
    project::Project,
    terminal::{message::Failure, text::plain},
};
use disco_model::machines::instance::parameter::{SPOT, ZONES};
use disco_provider::{
    AwsProvider,
    aws::{
        parameter,
        site::{DISK_GIB, INSTANCE_TYPE, MachineChoice, cpu_credits, is_default_image},
    },
};
use proto::v1::{self, ConfigureRequest, write_request::Op};
use serde_json::Value;
use std::{collections::BTreeMap, time::Duration};

/// How long to wait for a leader if client.js asks for no change.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// Whether `args`, the arguments of `start_instance()` in client.js, ask for other machines than
/// the `launch` parameters describe. An option that client.js leaves out does not count, so a
/// release's new default changes no cluster.
pub(super) fn differs(launch: &BTreeMap<String, String>, args: &Value) -> bool {
    let MachineChoice { image, instance_type, disk_gib, .. } = machine_choice(args);
    let spot = args["spot"].as_bool().map(|spot| spot.to_string());
    let requested = [
        (parameter::IMAGE, image),
        (parameter::INSTANCE_TYPE, instance_type),
        (parameter::DISK, disk_gib.map(|gib| gib.to_string())),
        (SPOT, spot),
    ];
    requested.into_iter().any(|(name, value)| {
        value.zip(launch.get(name)).is_some_and(|(value, current)| value != *current)
    }) || changes_credits(launch, args)
}

/// Whether `args`, the arguments of `start_instance()`, set a CPU credit mode that differs from the
/// one in the `launch` parameters.
fn changes_credits(launch: &BTreeMap<String, String>, args: &Value) -> bool {
    machine_choice(args).cpu_credits.is_some_and(|mode| cpu_credits(launch) != Some(mode))
}

/// Updates which machines a running cluster launches from now on, to match `args`, the arguments of
/// `start_instance()` in client.js. Existing machines are not replaced.
///
/// If client.js has not changed, this only refreshes the default image and the nodes' role, and a
/// failure that changes nothing is only a warning.
pub(super) async fn choose(project: &mut Project, args: &Value) -> Result<(), Failure> {
    let previous = AwsRecord::read(&project.context)?;
    if previous.taking_over {
        return Ok(());
    }
    let is_requested = differs(&previous.parameters, args);
    let status = if is_requested {
        project.status_if_any().await?
    } else {
        project.status(TimeLimits::both(ANSWER_MAX)).await?
    };
    let skip = |project: &Project, reason: &str| {
        project.progress.line(format!(
            "warning: the image and the role for new machines are not updated: {reason}"
        ));
        Ok(())
    };
    let Some(status) = status else {
        return skip(
            project,
            "the cluster does not answer; run `disco bootstrap` again when it does",
        );
    };
    // The first bootstrap has not finished yet.
    if status.launch.is_empty() && !is_requested {
        return Ok(());
    }

    // Change the role first, because the cluster must not get parameters that it may not launch.
    let aws = provider(project)?;
    let record = match choose_and_permit(project, &aws, previous.clone(), args, &status) {
        Ok(record) => record,
        Err(failure) if is_requested => return Err(failure),
        Err(failure) => return skip(project, &with_hint(&failure)),
    };
    let has_other_machines = launches_other_machines(&status, &record);
    if record.parameters != previous.parameters || has_other_machines {
        let configure = ConfigureRequest {
            launch: setup::added_to(&project.context, record.parameters.clone())?,
            ..Default::default()
        };
        project.cluster_client()?.write(Op::Configure(configure)).await.map_err(|error| {
            error.failure("cannot tell the cluster which machines to launch").hint(
                "run `disco bootstrap` again; until then, the nodes' role may forbid their launches",
            )
        })?;
    }
    record.write(&project.context)?;

    let launch = &record.parameters;
    if is_requested {
        project.progress.line(format!(
            "{}; {}",
            description(launch),
            crate::provider::HOW_TO_REPLACE_MACHINES
        ));
    } else if has_other_machines {
        project.progress.line(format!("{}; the existing machines stay", description(launch)));
    }
    if has_other_machines && !is_role_managed_by_disco(&aws, &record) {
        project.progress.line("warning: make sure that the nodes' custom role may launch them");
    }
    let is_public = launch.contains_key(parameter::PUBLIC_ADDRESS);
    if is_public && !status.launch.contains_key(parameter::PUBLIC_ADDRESS) {
        project.progress.line(format!(
            "new machines get public addresses, without which they cannot reach AWS from this \
             subnet; {}",
            crate::provider::HOW_TO_REPLACE_MACHINES
        ));
    }
    Ok(())
}

/// Returns `record` with new launch parameters for `args`, the arguments of `start_instance()`. If
/// Disco manages the nodes' role, first permits that role to launch such machines. Does not store
/// the record.
fn choose_and_permit(
    project: &Project,
    aws: &AwsProvider,
    mut record: AwsRecord,
    args: &Value,
    status: &v1::Status,
) -> Result<AwsRecord, Failure> {
    feature_level::check(status)?;
    let asks_for_other_machines = differs(&record.parameters, args);
    let manages_role = is_role_managed_by_disco(aws, &record);
    let ResolvedParameters { chosen, keeps_current_image } =
        resolve(aws, &record.parameters, args, manages_role)?;

    // After taking over a cluster, this folder has parameters that came from the cluster, and may
    // have been tampered with. Permit them only if client.js names the same values.
    if manages_role && has_unconfirmed_parameters(&record) {
        check_is_confirmed(&chosen, args, keeps_current_image)?;
        record.has_confirmed_parameters = true;
    }
    record.parameters.extend(chosen);

    // New machines download `discod` by its digest. Take the current digests from the cluster, and
    // check that there is one for the chosen architecture.
    copy_binary_digests(status, &mut record.parameters);
    check_has_program(&record.parameters)?;
    // Another instance type may be offered in other availability zones, so look them up again.
    if asks_for_other_machines {
        record.parameters.remove(ZONES);
        let zones = zones(project, aws, &record.parameters);
        record.parameters.extend(zones.map(|zones| (ZONES.to_owned(), zones)));
    }
    choose_public_addresses(project, aws, &mut record.parameters);

    if manages_role {
        // Rewrite the role's policy to allow exactly these machines.
        aws.limit_role(&record.parameters)
            .map_err(failed("cannot let the nodes' role launch such machines"))?;
    }
    Ok(record)
}

/// Whether the nodes have the role that `disco` has created and maintains.
fn is_role_managed_by_disco(aws: &AwsProvider, record: &AwsRecord) -> bool {
    let name = aws.name();
    record.parameters.get(parameter::INSTANCE_PROFILE) == Some(&name) && record.role != Some(name)
}

/// Returns whether `record` has launch parameters that were copied from the cluster in a takeover
/// (`keeps_role`), and have not been checked against client.js since.
fn has_unconfirmed_parameters(record: &AwsRecord) -> bool {
    record.keeps_role && !record.has_confirmed_parameters
}

/// Copies the cluster's `discod` digests, one for each CPU architecture, into `parameters`. The
/// stored digests are outdated if another user has upgraded the cluster.
fn copy_binary_digests(status: &v1::Status, parameters: &mut BTreeMap<String, String>) {
    for (_, parameter_name) in ARCHITECTURES {
        if let Some(digest) = status.launch.get(parameter_name) {
            parameters.insert(parameter_name.into(), digest.clone());
        }
    }
}

/// Checks that the `chosen` instance type, disk size and image are each named in client.js (`args`)
/// or are the default. `keeps_image` says that client.js names no image, and the cluster's current
/// one was chosen.
///
/// This check follows a takeover, in which a new project folder replaces a lost one and copies the
/// cluster's launch parameters. Whoever has the lost folder could have changed these parameters,
/// say to an expensive instance type. So the user must confirm them in client.js. The subnet is
/// checked elsewhere, at each bootstrap.
fn check_is_confirmed(
    chosen: &BTreeMap<String, String>,
    args: &Value,
    keeps_image: bool,
) -> Result<(), Failure> {
    let requested = machine_choice(args);
    let [instance_type, image, gib] =
        [parameter::INSTANCE_TYPE, parameter::IMAGE, parameter::DISK].map(|name| &chosen[name]);
    // `INSTANCE_TYPE` and `DISK_GIB` are the default values.
    let (option, value) = if requested.instance_type.is_none() && instance_type != INSTANCE_TYPE {
        ("instance_type", instance_type.clone())
    } else if requested.disk_gib.is_none() && gib.parse() != Ok(DISK_GIB) {
        ("disk", format!("{gib}GiB"))
    } else if keeps_image {
        // The image was carried over, which means that client.js does not name it.
        ("image", image.clone())
    } else {
        return Ok(());
    };
    Err(Failure::negative(format!(
        "the cluster that this folder took over has `{option}: \"{}\"`, which client.js does not \
         confirm",
        plain(&value)
    ))
    .hint(format!("set `{option}` in `start_instance()`, and run `disco bootstrap` again")))
}

struct ResolvedParameters {
    chosen: BTreeMap<String, String>,
    /// Whether the cluster's current image is kept although client.js does not name it.
    keeps_current_image: bool,
}

/// Returns the launch parameters for `args`, the arguments of `start_instance()`. The instance
/// type, disk size and spot setting default to their `current` values. `disco_manages_role` is
/// false if the user has supplied the nodes' IAM role.
fn resolve(
    aws: &AwsProvider,
    current: &BTreeMap<String, String>,
    args: &Value,
    disco_manages_role: bool,
) -> Result<ResolvedParameters, Failure> {
    let resolve_failure = || failed("cannot choose an instance type and image");
    let requested = machine_choice(args);
    let current_value = |name: &str| current.get(name).cloned();
    let choice = MachineChoice {
        instance_type: requested.instance_type.or(current_value(parameter::INSTANCE_TYPE)),
        disk_gib: requested
            .disk_gib
            .or(current_value(parameter::DISK).and_then(|gib| gib.parse().ok())),
        spot: args["spot"]
            .as_bool()
            .unwrap_or(current_value(SPOT).is_some_and(|spot| spot == "true")),
        image: requested.image,
        cpu_credits: requested.cpu_credits,
    };
    let chosen = aws.resolve(&choice).map_err(resolve_failure())?;

    // If client.js names no image, `chosen` has the newest Ubuntu. The current image is an
    // alternative only if it has the right architecture and still exists.
    if choice.image.is_none()
        && chosen.get(parameter::ARCHITECTURE) == current.get(parameter::ARCHITECTURE)
        && let Some(id) = current_value(parameter::IMAGE)
        && let Some(image) = aws.available_image(&id).map_err(resolve_failure())?
    {
        // Keep the current image if the user once chose it, or if the user's own role may allow no
        // other. An older default Ubuntu is otherwise replaced by the newest.
        if !is_default_image(&image) || !disco_manages_role {
            let chosen = aws
                .resolve(&MachineChoice { image: Some(id), ..choice })
                .map_err(resolve_failure())?;
            return Ok(ResolvedParameters { chosen, keeps_current_image: true });
        }
    }
    Ok(ResolvedParameters { chosen, keeps_current_image: false })
}

/// Checks that the `launch` parameters name a `discod` binary for their own CPU architecture, which
/// new machines must download.
fn check_has_program(launch: &BTreeMap<String, String>) -> Result<(), Failure> {
    let is_arm = launch[parameter::ARCHITECTURE] != "x86_64";
    let (arch, program) = ARCHITECTURES[usize::from(!is_arm)];
    if launch.contains_key(program) {
        return Ok(());
    }
    Err(Failure::negative(format!("the cluster cannot launch machines for {arch}"))
        .because("the cluster was created without a discod binary for that architecture")
        .hint("choose an instance type with the current machines' CPU architecture"))
}

/// Sets the parameter in `launch` that gives new machines a public address, if they need one to
/// reach AWS from the subnet that client.js names.
///
/// If the query fails, for example for lack of a permission, warns and leaves `launch` unchanged.
pub(super) fn choose_public_addresses(
    project: &Project,
    aws: &AwsProvider,
    launch: &mut BTreeMap<String, String>,
) {
    let Some(subnet) = launch.get(parameter::SUBNET) else { return };
    match aws.needs_public_addresses(subnet) {
        Ok(true) => drop(launch.insert(parameter::PUBLIC_ADDRESS.into(), "true".into())),
        Ok(false) => drop(launch.remove(parameter::PUBLIC_ADDRESS)),
        Err(error) => {
            let error_title =
                "cannot check whether the machines need public addresses to reach AWS";
            let failure = failed(error_title)(error).hint(POLICY);
            project.progress.line(format!("warning: {}", with_hint(&failure)));
        }
    }
}

fn description(launch: &BTreeMap<String, String>) -> String {
    let [kind, image, disk] =
        [parameter::INSTANCE_TYPE, parameter::IMAGE, parameter::DISK].map(|name| &launch[name]);
    let credits = cpu_credits(launch)
        .map(|mode| format!(" ({} CPU credits)", mode.as_str()))
        .unwrap_or_default();
    format!("new machines are of type {kind}{credits}, with image {image} and {disk} GiB")
}

fn with_hint(failure: &Failure) -> String {
    match failure.remedy() {
        Some(hint) => format!("{}; {hint}", failure.in_one_line()),
        None => failure.in_one_line(),
    }
}
