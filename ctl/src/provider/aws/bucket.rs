//! Makes the bucket of `cluster.backups({ to: "s3" })`, opens the old one for a restore, and names
//! what `disco destroy` keeps.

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

/// Makes the bucket unless it exists, and lets the nodes use it. Returns lines for the user.
pub fn make(context: &Context, aws: &AwsProvider, name: &str) -> Result<Vec<String>, Failure> {
    let cannot = || failed(format!("cannot set up bucket {}", plain(name)));
    let keeps_versions = aws.bucket_keeps_versions(name).map_err(cannot())?;
    let notes = AwsRecord::change(context, |notes| {
        *notes.buckets.entry(name.into()).or_default() |= keeps_versions.is_none()
    })?;
    // The rules of a bucket that somebody else has made may protect other data.
    let mut lines = vec![match keeps_versions {
        Some(true) => format!("bucket {name} exists, and keeps its settings"),
        _ if notes.buckets[name] => {
            aws.make_bucket(name).map_err(cannot())?;
            format!(
                "made the private bucket {name}; it keeps deleted files for {OLD_VERSIONS_DAYS} \
                 days"
            )
        }
        _ => format!(
            "warning: bucket {name} exists and keeps no versions, so any node can delete the \
             backups for good"
        ),
    }];
    if has_own_role(aws, &notes) {
        aws.permit_bucket(name).map_err(cannot())?;
    } else {
        lines.push(format!(
            "warning: the nodes have a custom IAM role: allow it to use s3://{name}/{} \
             (docs/reference/aws.md)",
            aws.cluster()
        ));
    }
    Ok(lines)
}

/// The credentials that client.js names.
pub fn client(context: &Context, options: &Options) -> Result<Option<sigv4_ec2::Client>, Failure> {
    let Some(given) = options.of_provider::<AwsOptions>() else { return Ok(None) };
    let mut notes = AwsRecord::default();
    notes.set(given.with_region(&AwsRecord::read(context)?, sigv4_ec2::Environment::of_process())?);
    let aws = AwsProvider::new(&notes.config(), ClusterId(0), options.name.clone());
    Ok(Some(aws.map_err(failed("cannot use AWS"))?.client().clone()))
}

/// Lets the new cluster read the old backups, and gives it a bucket for new ones. A drill gets
/// none.
pub fn adopt(project: &mut Project, backup: &mut ClusterBackup) -> Result<(), Failure> {
    let aws = provider(project)?;
    let folders = backup.folders_for_role();
    if !has_own_role(&aws, &AwsRecord::read(&project.context)?) {
        for folder in &folders {
            project.progress.line(format!(
                "warning: the nodes have a custom IAM role: allow it to read s3://{} \
                 (docs/reference/aws.md)",
                plain(folder)
            ));
        }
    } else if !folders.is_empty() {
        aws.permit_old_copies(&folders)
            .map_err(failed("cannot let the nodes read the old backups"))?;
    }
    if project.drill.is_some() {
        return Ok(());
    }
    let Some(old) = backup.own_buckets().next() else { return Ok(()) };
    // A name from the option `storage` stays. The default name changes with the cluster's id.
    let new = aws.bucket(
        Some(old.path.as_str()).filter(|name| !name.ends_with(&backup.state.cluster.to_string())),
    );
    make(&project.context, &aws, &new.path)?
        .into_iter()
        .for_each(|line| project.progress.line(line));
    backup.adopt_bucket(&new);
    Ok(())
}

/// A line for each bucket that outlives the cluster. Call this while the role exists: after a
/// takeover, only its policies name them.
pub fn kept(project: &mut Project) -> Result<Vec<String>, Failure> {
    let aws = provider(project)?;
    let notes = AwsRecord::read(&project.context)?;
    let named = if notes.keeps_role || notes.taking_over {
        aws.permitted_buckets().unwrap_or_default()
    } else {
        Vec::new()
    };
    let notes = AwsRecord::change(&project.context, |notes| {
        named.into_iter().for_each(|name| _ = notes.buckets.entry(name).or_default())
    })?;
    let line = |name| {
        format!(
            "bucket {name} stays, with the backups in {}/; it costs money until you delete it in \
             S3",
            aws.cluster()
        )
    };
    Ok(notes.buckets.keys().map(line).collect())
}

fn has_own_role(aws: &AwsProvider, notes: &AwsRecord) -> bool {
    notes.parameters.get(parameter::INSTANCE_PROFILE) == Some(&aws.name())
}
