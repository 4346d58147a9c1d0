//! Recovers the data on EBS disks that still exist after all machines of their cluster are gone.
//!
//! The data is copied to a new cluster, so the old disks remain as a fallback until the user
//! destroys the old cluster.

use super::{AwsRecord, failed, first_machine, host, of_folder, pause};
use crate::{
    cluster::client::RESTORE_HINT,
    folder::context::Context,
    install::{host_key::HostKey, machine::Machine},
    project::reached_at,
    provider::first_machine::Login,
    terminal::{
        message::{Failure, FailureContext as _},
        out::{Out, now_ms},
        text::plain,
    },
};
use disco_model::{
    base::{shell, shell::quoted},
    machines::instance::InstanceState,
};
use disco_provider::{
    AwsProvider, Provider as _,
    aws::{is_denied, parameter, site::DataDisk},
};
use std::time::{Duration, Instant};

/// The prefix that marks an EBS volume as the source of an import.
pub const EBS: &str = "ebs:";
/// The time limit for the temporary machine to boot, and for it to release the disk.
const WAIT_MAX: Duration = Duration::from_secs(300);

/// Mounts the disk whose serial number is `$serial`, and prints the folder with the volume's files.
/// Even a read-only mount replays the journal, so the last writes before the loss are there.
const MOUNT: &str = r#"for second in $(seq 120); do
    found=$(grep -lsw "$serial" /sys/block/*/device/serial) && break
    sleep 1
done
[ -n "$found" ] || { echo "it has no NVMe device for the disk; is it a Nitro instance?" >&2; exit 1; }
top=$(mktemp -d) && mount -t ext4 -o ro "/dev/$(basename "${found%/device/serial}")" "$top" || exit 1
[ -d "$top/data" ] || { echo "the disk has no folder with a volume's files" >&2; exit 1; }
echo "$top/data""#;

/// Describes a disk like `disk vol-0a1b (volume data.1, 10 GiB, in eu-central-1a)`.
pub(super) fn describe(disk: &DataDisk) -> String {
    let volume = disk.volume.as_ref().map(|(name, number)| format!("volume {name}.{number}, "));
    let volume = volume.unwrap_or_default();
    plain(&format!("disk {} ({volume}{} GiB, in {})", disk.id, disk.gib, disk.zone))
}

/// Describes each disk with data that `disco destroy` would delete.
pub(super) fn to_be_deleted(context: &Context) -> Result<Vec<String>, Failure> {
    let Some((aws, _)) = of_folder(context)? else { return Ok(Vec::new()) };
    match aws.data_disks() {
        // `disco destroy` cannot delete disks that it may not list, and says so later.
        Err(error) if is_denied(&error) => Ok(Vec::new()),
        disks => Ok(disks
            .map_err(failed("cannot list the cluster's disks"))?
            .iter()
            .map(describe)
            .collect()),
    }
}

/// Builds the error for a cluster that has lost all its machines. Its hint depends on whether any
/// EBS disks with data are left. If so, it explains how to recover them before `disco destroy`
/// deletes them. If not, it suggests restoring a backup or starting anew.
pub(super) fn all_machines_gone(aws: &AwsProvider) -> Failure {
    let failure = Failure::negative("all instances of this cluster are gone");
    let disks = match aws.data_disks() {
        Ok(disks) => disks,
        Err(error) => {
            let unknown = failed("cannot find out whether disks with data are left")(error);
            return failure.because(unknown.in_one_line()).hint(format!(
                "look for disks with the tag disco:cluster-id={} before you delete anything; \
                 docs/reference/aws.md says how to recover their data",
                aws.cluster()
            ));
        }
    };
    if disks.is_empty() {
        return failure.hint(format!("{RESTORE_HINT}. To start anew, {}", super::DESTROY_FIRST));
    }

    // Prepare one command for each disk, which copies its data into a volume of a new cluster.
    let commands = disks.iter().filter_map(|disk| {
        let (name, number) = disk.volume.as_ref()?;
        let command =
            format!("disco volume restore {} --from {EBS}{}", shell::word(&plain(name)), disk.id);
        // A volume name can have several disks, such as one of an earlier, deleted volume. The tags
        // do not say which disk is current, so such a command is commented out.
        let names = disks.iter().filter_map(|other| other.volume.as_ref());
        Some(if names.filter(|(other, _)| other == name).count() == 1 {
            format!("\n       {command}")
        } else {
            format!(
                "\n       # {command}   # {}.{number} is one of several, so choose only after you \
                 have compared them (docs/reference/aws.md)",
                plain(name)
            )
        })
    });
    // In step 1, cluster.js may fail because the new cluster lacks the images and secrets that
    // step 2 supplies.
    let hint = format!(
        "to continue with this data, copy this folder without .disco, and in the copy:\n  \
         1. make a new cluster: `disco restore DESTINATION` if you have backups, or else \
         `disco bootstrap`, which may fail at cluster.js until the next step\n  \
         2. only without backups: push your images (`disco image push`), set your secrets (`disco \
         secret set`), and then run `disco apply`, which creates the volumes and their new disks\n  \
         3. give each volume the data of its disk:{}\n\
         only when the services run on their data, run `disco destroy` in this folder: it deletes \
         the old disks",
        commands.collect::<String>()
    );
    let survives = |disk| format!("{} still exists, with its data", describe(disk));
    disks.iter().map(survives).fold(failure, Failure::because).hint(hint)
}

/// Mounts the disk `id` of another cluster on a temporary machine, and runs `work` with that
/// machine and the path of the volume's files on it. Terminates the machine afterwards.
///
/// # Errors
/// The disk cannot be read, or `work` fails.
pub async fn with_mounted<T>(
    context: &Context,
    out: Out,
    id: &str,
    work: impl AsyncFnOnce(Machine, String) -> Result<T, Failure>,
) -> Result<T, Failure> {
    // The temporary machine uses the launch parameters and security group of the new cluster.
    let no_cluster = || {
        Failure::negative("this folder has not made a cluster on AWS")
            .hint("run the command in the folder in which `disco bootstrap` made the new cluster")
    };
    let is_on_aws = context.own_cluster()?.is_some_and(|cluster| cluster.provider == "aws");
    if !is_on_aws {
        return Err(no_cluster());
    }
    let (aws, record) = of_folder(context)?.ok_or_else(no_cluster)?;
    let group = record.parameters.get(parameter::GROUP).ok_or_else(no_cluster)?.clone();
    let disk = readable_disk(&aws, id)?;
    // Terminate any temporary machine that an interrupted command has left on this disk.
    release(&aws, id).await?;

    // Open port 22, so that `disco` can log in to the temporary machine.
    first_machine::open_silently(&aws, &record, &group)?;
    let outcome = match mount(&aws, &record, out, &disk).await {
        Ok((machine, folder)) => work(machine, folder).await,
        Err(failure) => Err(failure),
    };

    // Whatever the outcome, close the port and terminate the machine.
    let closed = aws.close_ssh(&group);
    if let Err(failure) = closed.map_err(failed("cannot close port 22; `disco apply` closes it")) {
        out.say(format!("warning: {}", failure.in_one_line()));
    }
    if let Err(failure) = release(&aws, id).await {
        out.say(format!(
            "warning: the temporary instance may still cost money: {}",
            failure.in_one_line()
        ));
    }
    outcome
}

fn find(aws: &AwsProvider, id: &str) -> Result<DataDisk, Failure> {
    aws.find_disk(id).map_err(failed("cannot look for the disk"))?.ok_or_else(|| {
        Failure::negative(format!("there is no disk {} in {}", plain(id), aws.client().region()))
            .hint("`disco bootstrap` in the folder of a cluster without machines lists its disks")
    })
}

/// Looks up a disk, and checks that it held a volume of another cluster.
fn readable_disk(aws: &AwsProvider, id: &str) -> Result<DataDisk, Failure> {
    let disk = find(aws, id)?;
    if disk.volume.is_none() {
        return Err(Failure::negative(format!("Disco did not create {} for a volume", disk.id))
            .hint("mount it yourself, and import its files from a folder or an archive"));
    }
    if disk.cluster == Some(aws.cluster()) {
        return Err(Failure::negative(format!("{} belongs to this cluster", describe(&disk)))
            .hint("`disco volume restore NAME.NUMBER` brings a volume back from the trash"));
    }
    Ok(disk)
}

/// Terminates the temporary instances that Disco has launched to read the data on the disk `id`,
/// and waits until the disk is detached.
async fn release(aws: &AwsProvider, id: &str) -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        // `readers` maps the id of each such instance to whether it is gone.
        let readers = aws.terminate_readers(id);
        let readers = readers.map_err(failed("cannot terminate the temporary instance"))?;
        match find(aws, id)?.attached_to {
            None if readers.values().all(|is_gone| *is_gone) => return Ok(()),
            Some(instance) if !readers.contains_key(&instance) => {
                return Err(Failure::negative(format!("disk {id} is attached to {instance}"))
                    .hint("stop whatever writes to the disk, detach it, and try again"));
            }
            _ if started.elapsed() > WAIT_MAX => {
                let ids = Vec::from_iter(readers.into_keys()).join(", ");
                return Err(Failure::negative(format!("instance {ids} has not ended yet")));
            }
            _ => pause(started).await,
        }
    }
}

/// Launches a temporary machine, and mounts the disk there. Returns the machine, and the folder
/// with the volume's files.
async fn mount(
    aws: &AwsProvider,
    record: &AwsRecord,
    out: Out,
    disk: &DataDisk,
) -> Result<(Machine, String), Failure> {
    // Generate the machine's SSH host key here, so that the first login can verify the machine.
    // `reader` is the id of the new instance.
    let host_key = HostKey::new();
    let reader = aws.launch_reader(disk, &record.parameters, host_key.user_data(), now_ms());
    let reader =
        reader.map_err(failed(format!("cannot launch a temporary instance in {}", disk.zone)))?;
    out.say(format!(
        "launched the temporary instance {reader} to read {}, and opened port 22 to this machine; if \
         you interrupt this command, run it again to remove both",
        describe(disk)
    ));

    let login = Login {
        host: address_when_running(aws, &reader).await?,
        user: record.parameters.get(parameter::USER).cloned().unwrap_or_else(|| "ubuntu".into()),
        key_file: record.key.clone(),
        pinned: vec![host_key.public],
        has_initial_key: true,
    };
    // The machine may still be booting. Retry silently, and add no hint to an error.
    let machine = login.connect(WAIT_MAX, |_refusal| (), |failure, _cause| failure).await?;

    aws.attach_to_reader(&disk.id, &reader)
        .map_err(failed("cannot attach the disk (ec2:AttachVolume)"))?;
    // The serial number of a disk's device is the disk's id without the dash.
    let script = format!("serial={}; {MOUNT}", quoted(&disk.id.replace('-', "")));
    let folder = machine.work_as_root("mount the disk", &script).await;
    let folder = folder.context("cannot read the disk")?.trim().to_owned();
    Ok((machine, folder))
}

/// Waits until the instance `id` runs, and returns the address at which this machine reaches it.
/// Fails if the instance is terminated, or after five minutes.
async fn address_when_running(aws: &AwsProvider, id: &str) -> Result<String, Failure> {
    let started = Instant::now();
    loop {
        let instances = aws.describe().map_err(failed("cannot list the instances"))?;
        let reason = match instances.into_iter().find(|instance| instance.id == id) {
            Some(instance)
                if instance.state == InstanceState::Running && !instance.address.is_empty() =>
            {
                return Ok(host(&reached_at(instance)).to_owned());
            }
            Some(instance) if instance.state == InstanceState::Terminated => {
                aws.why_ended(id).ok().flatten().unwrap_or_else(|| "it was terminated".into())
            }
            _ if started.elapsed() > WAIT_MAX => {
                format!("timed out after {} s", WAIT_MAX.as_secs())
            }
            _ => {
                pause(started).await;
                continue;
            }
        };
        return Err(Failure::negative(format!("instance {id} does not run")).because(reason));
    }
}
