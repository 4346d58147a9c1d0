//! Manages the S3 bucket that Disco creates for `cluster.backups({ to: "s3" })`: creates it, opens
//! the old one for a restore, and reports the buckets that `disco destroy` leaves behind.
//!
//! The nodes reach the bucket through their IAM role. Disco changes that role only if it has
//! created it. If the user has supplied a custom role, it prints which permission to add.

use super::{
    failed,
    notes::{AwsOptions, AwsRecord},
    provider,
};
use crate::{
    folder::context::Context,
    project::{Project, options::Options},
    terminal::{message::Failure, text::plain},
};
use disco_core::logic::state::ClusterBackup;
use disco_model::{base::ids::ClusterId, volumes::backup_options::OLD_VERSIONS_DAYS};
use disco_provider::{AwsProvider, aws::parameter};

/// Creates the S3 bucket `name` for backups unless it exists, and lets the nodes' role use it.
/// Returns messages for the user.
pub fn make(context: &Context, aws: &AwsProvider, name: &str) -> Result<Vec<String>, Failure> {
    let setup_failure = || failed(format!("cannot set up bucket {}", plain(name)));

    // This is `None` if the bucket does not exist, and otherwise says whether versioning is on.
    let versioning = aws.bucket_keeps_versions(name).map_err(setup_failure())?;
    let is_missing = versioning.is_none();
    let is_versioned = versioning == Some(true);

    // Record whether Disco creates the bucket, so that an interrupted run can finish setting it up.
    let record = AwsRecord::change(context, |record| {
        let is_created_by_disco = record.buckets.entry(name.into()).or_default();
        if is_missing {
            *is_created_by_disco = true;
        }
    })?;
    let is_created_by_disco = record.buckets[name];

    // A bucket with versioning needs no setup. One without is set up only if Disco creates it, now
    // or in an interrupted run. Somebody else's bucket may hold other data, so only warn.
    let message = if is_versioned {
        format!("bucket {name} exists, and keeps its settings")
    } else if is_created_by_disco {
        aws.make_bucket(name).map_err(setup_failure())?;
        format!(
            "made the private bucket {name}; it keeps deleted files for {OLD_VERSIONS_DAYS} \
                 days"
        )
    } else {
        format!(
            "warning: bucket {name} exists and keeps no versions, so any node can delete the \
             backups for good"
        )
    };

    let mut messages = vec![message];
    if is_role_managed_by_disco(aws, &record) {
        aws.permit_bucket(name).map_err(setup_failure())?;
    } else {
        messages.push(format!(
            "warning: the nodes have a custom IAM role: allow it to use s3://{name}/{} \
             (docs/reference/aws.md)",
            aws.cluster()
        ));
    }
    Ok(messages)
}

/// Returns an AWS client with the region and credentials that client.js names, or `None` if
/// client.js has no options for AWS.
pub fn client(context: &Context, options: &Options) -> Result<Option<sigv4_ec2::Client>, Failure> {
    let Some(aws_options) = options.of_provider::<AwsOptions>() else { return Ok(None) };
    let mut record = AwsRecord::default();
    record.set(
        aws_options
            .with_region(&AwsRecord::read(context)?, sigv4_ec2::Environment::of_process())?,
    );
    let aws = AwsProvider::new(&record.config(), ClusterId(0), options.name.clone());
    Ok(Some(aws.map_err(failed("cannot use AWS"))?.client().clone()))
}

/// Gives a restored cluster access to S3. First lets its nodes read the old cluster's backups.
///
/// If Disco had set up a backup bucket for the old cluster, then sets up one for the new cluster
/// too, and writes it into `backup`. A drill, which is a trial restore, gets no bucket.
pub fn adopt(project: &mut Project, backup: &mut ClusterBackup) -> Result<(), Failure> {
    let aws = provider(project)?;
    // These are the S3 locations of the old backups, each as `BUCKET/CLUSTER_ID`.
    let folders = backup.folders_for_role();
    if !is_role_managed_by_disco(&aws, &AwsRecord::read(&project.context)?) {
        for folder in &folders {
            project.progress.line(format!(
                "warning: the nodes have a custom IAM role: allow it to read s3://{} \
                 (docs/reference/aws.md)",
                plain(folder)
            ));
        }
    } else if !folders.is_empty() {
        // Add read access to these locations to the nodes' IAM role.
        aws.permit_old_copies(&folders)
            .map_err(failed("cannot let the nodes read the old backups"))?;
    }
    if project.drill.is_some() {
        return Ok(());
    }

    // Find the bucket that Disco set up for the old cluster. The field `path` holds the bucket's
    // name.
    let Some(old_bucket) = backup.own_buckets().next() else { return Ok(()) };
    // A default bucket name ends with the cluster's id, so the new cluster gets a new default name.
    // A name that the user has chosen stays.
    let has_default_name = old_bucket.path.ends_with(&backup.state.cluster.to_string());
    let custom_name = if has_default_name { None } else { Some(old_bucket.path.as_str()) };
    let new_bucket = aws.bucket(custom_name);
    make(&project.context, &aws, &new_bucket.path)?
        .into_iter()
        .for_each(|line| project.progress.line(line));
    backup.adopt_bucket(&new_bucket);
    Ok(())
}

/// Records the backup buckets that `disco destroy` leaves behind, and returns a message for each.
/// Call this before the nodes' role is deleted, because its policies may be the only list of them.
pub fn record_remaining(project: &mut Project) -> Result<Vec<String>, Failure> {
    let aws = provider(project)?;
    let record = AwsRecord::read(&project.context)?;
    // This project folder may have taken over the cluster from a lost folder. It then has no record
    // of the buckets that the lost folder created, so ask which buckets the role may use.
    // `taking_over` is set during a takeover, and `keeps_role` when the takeover has finished.
    let is_after_takeover = record.keeps_role;
    let replaces_lost_folder = is_after_takeover || record.taking_over;
    let permitted =
        if replaces_lost_folder { aws.permitted_buckets().unwrap_or_default() } else { Vec::new() };
    let record = AwsRecord::change(&project.context, |record| {
        permitted.into_iter().for_each(|name| _ = record.buckets.entry(name).or_default())
    })?;
    let message = |name| {
        format!(
            "bucket {name} stays, with the backups in {}/; it costs money until you delete it in \
             S3",
            aws.cluster()
        )
    };
    Ok(record.buckets.keys().map(message).collect())
}

fn is_role_managed_by_disco(aws: &AwsProvider, notes: &AwsRecord) -> bool {
    notes.parameters.get(parameter::INSTANCE_PROFILE) == Some(&aws.name())
}
