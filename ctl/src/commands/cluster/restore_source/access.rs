//! Opens the location from which `disco restore` reads backups: an S3 bucket, or a folder on this
//! machine or on servers. Each cluster keeps its backups in a subfolder that is named after its id.

use crate::{
    args::table::RestoreArgs,
    backups::storage::{Storage, cluster_id},
    folder::context::Context,
    install::machine::Machine,
    project::{intent::PlannedSteps, options::Options},
    provider::site_of,
    script::{hooks::Script, rehearsal},
    terminal::{
        message::{Failure, FailureContext as _},
        out::Out,
        prompt,
        text::plain,
    },
};
use disco_compose::plain_path;
use disco_model::{
    base::ids::ClusterId,
    projects::secret::SecretValue,
    volumes::backup_options::{BackupDestination, Bucket, FILE},
};
use sigv4_ec2::Credentials;
use std::{
    collections::BTreeSet,
    io::{self, ErrorKind, IsTerminal as _},
    sync::Arc,
    time::Duration,
};

pub(super) const SET_KEY: &str =
    "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY to a key for the bucket";

/// A backup location that could be opened. A folder yields one of these for each server that has
/// it.
pub(super) struct OpenLocation {
    pub address: BackupDestination,
    pub storage: Arc<Storage>,
    pub clusters: BTreeSet<ClusterId>,
    /// The access key that has opened the bucket, for the new cluster to use. `None` for a folder,
    /// and for temporary or provider credentials.
    pub key: Option<SecretValue>,
}

impl OpenLocation {
    /// Lists the clusters that have backups in `storage`, which also tests that it can be read.
    fn new(
        address: &BackupDestination,
        storage: Storage,
        key: Option<SecretValue>,
    ) -> io::Result<OpenLocation> {
        Ok(OpenLocation {
            address: address.clone(),
            clusters: storage.clusters()?,
            storage: Arc::new(storage),
            key,
        })
    }

    /// Opens a location for which the cluster needs no access key.
    fn without_key(address: &BackupDestination, storage: Storage) -> io::Result<OpenLocation> {
        OpenLocation::new(address, storage, None)
    }

    /// Opens a bucket with `key`, which is `ACCESS_KEY_ID:SECRET_ACCESS_KEY`. A key with a session
    /// `token` expires, so it is not kept for the cluster.
    pub fn with_key(
        bucket: &Bucket,
        key: SecretValue,
        token: Option<String>,
    ) -> io::Result<OpenLocation> {
        let (id, secret) = key.as_login().ok_or_else(|| {
            io::Error::new(ErrorKind::PermissionDenied, "a key is ACCESS_KEY_ID:SECRET_ACCESS_KEY")
        })?;
        let lasting = token.is_none().then(|| key.clone());
        let storage = Storage::with_key(bucket, Credentials::new(id.trim(), secret.trim(), token));
        OpenLocation::new(&BackupDestination::Bucket(bucket.clone()), storage, lasting)
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Parses the backup location that the user typed: a folder like `/mnt/backups`, or a bucket like
/// `s3://bucket/backups`. If the path continues with a cluster's id, that id is split off and
/// returned too.
pub(super) fn address(
    args: &RestoreArgs,
) -> Result<(BackupDestination, Option<ClusterId>), Failure> {
    let invalid =
        || Failure::error(format!("{} is not a valid backup location", plain(&args.source)));
    let full_path = if args.source.starts_with("s3:") {
        args.source.clone()
    } else if args.source.contains("://") || args.endpoint.is_some() {
        return Err(invalid().hint("write a bucket as s3://BUCKET/FOLDER --endpoint URL"));
    } else {
        plain_path(&std::path::absolute(&args.source).map_err(|e| invalid().caused_by(&e))?)
            .display()
            .to_string()
    };

    // Split off a trailing cluster id, with or without the backup's file name.
    let full_path = full_path.trim_end_matches('/');
    let parent_and_name =
        full_path.strip_suffix(&format!("/{FILE}")).unwrap_or(full_path).rsplit_once('/');
    let (location, cluster) = match parent_and_name.map(|(parent, name)| (parent, cluster_id(name)))
    {
        // In `s3://NAME`, the parent is `s3:/`. `NAME` is then the bucket, even if it looks like a
        // cluster's id.
        Some((parent, Some(cluster))) if parent != "s3:/" => (parent, Some(cluster)),
        _ => (full_path, None),
    };
    let Some(rest) = location.strip_prefix("s3:") else {
        return Ok((BackupDestination::Folder(location.into()), cluster));
    };

    // A bucket has two forms. In `s3://BUCKET`, the path follows `//`. In restic's form
    // `s3:https://HOST/BUCKET`, the endpoint ends at the third slash, and the path follows it.
    // Anything else gets an empty path, which `bucket.check()` rejects below.
    let (endpoint, path) = match (rest.strip_prefix("//"), rest.match_indices('/').nth(2)) {
        (Some(path), _) => (None, path),
        (None, Some((slash, _))) => (Some(rest[..slash].to_owned()), &rest[slash + 1..]),
        (None, None) => (None, ""),
    };
    let region = args
        .region
        .clone()
        .or_else(|| variable("AWS_REGION"))
        .or_else(|| variable("AWS_DEFAULT_REGION"))
        .unwrap_or_else(|| "us-east-1".into());
    let endpoint = endpoint
        .or(args.endpoint.clone())
        .or_else(|| variable("AWS_ENDPOINT_URL_S3"))
        .or_else(|| variable("AWS_ENDPOINT_URL"))
        .unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));

    let bucket = Bucket {
        path: path.into(),
        endpoint: endpoint.trim_end_matches('/').into(),
        region,
        // These two fields name the secret with the bucket's access key, and the project that owns
        // it. An address includes neither, so use placeholders.
        key: "s3".into(),
        key_owner: None,
    };
    bucket.check().map_err(|reason| invalid().because(format!("as in cluster.js, {reason}")))?;
    Ok((BackupDestination::Bucket(bucket), cluster))
}

/// Opens a backup location. A bucket yields one result, and a folder yields one for each machine
/// that has backups in it. For a bucket, `stored_key` (the key stored in a cluster backup) is tried
/// before the user's own.
pub(super) async fn open(
    context: &Context,
    out: Out,
    location: &BackupDestination,
    stored_key: Option<SecretValue>,
) -> Result<Vec<OpenLocation>, Failure> {
    let opened = match location {
        BackupDestination::Bucket(bucket) => open_bucket(context, out, bucket, stored_key)
            .await
            .map(|opened_bucket| vec![opened_bucket]),
        BackupDestination::Folder(path) => open_folder(context, out, path).await,
    };
    opened.with_context(|| format!("cannot read {}", plain(&location.to_string())))
}

fn unreadable(error: io::Error) -> Failure {
    Failure::negative(plain(&error.to_string()))
}

/// Opens a bucket with the first key that it accepts: `stored_key` from a cluster backup, a key
/// from the environment, or one typed on a terminal. A bucket on AWS may be opened with the
/// credentials of the provider in client.js instead.
async fn open_bucket(
    context: &Context,
    out: Out,
    bucket: &Bucket,
    stored_key: Option<SecretValue>,
) -> Result<OpenLocation, Failure> {
    let environment_keys = ["AWS_", ""].into_iter().filter_map(|prefix| {
        let [id, secret, token] = ["ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN"]
            .map(|name| variable(&format!("{prefix}{name}")));
        Some((SecretValue::new(format!("{}:{}", id?, secret?).into()), token))
    });
    let mut keys: Vec<_> =
        stored_key.map(|key| (key, None)).into_iter().chain(environment_keys).collect();
    keys.dedup();

    // A bucket that relies on an IAM role has no access key. For such a bucket, or an AWS bucket
    // without a known key, try the user's own AWS credentials. To find them, make a dry run of
    // client.js, and ask the provider that it chooses (`site_of`) for an AWS client.
    let is_at_aws = bucket.endpoint.ends_with(".amazonaws.com");
    if (bucket.uses_role() || is_at_aws && keys.is_empty())
        && let Some((options, _steps)) = dry_run_setup_script(context).await?
        && let Some(aws) = site_of(&options.provider)?.aws_client(context, &options)?
    {
        let address = BackupDestination::Bucket(bucket.clone());
        let opened = Storage::at_aws(bucket, &aws)
            .and_then(|storage| OpenLocation::without_key(&address, storage));
        return opened
            .map_err(|error| unreadable(error).hint("check the bucket's name and --region"));
    }
    // The bucket needs an IAM role, but client.js does not choose AWS as its provider.
    if bucket.uses_role() {
        return Err(Failure::negative("only a cluster on AWS can use it"));
    }

    // Try each key in turn, and finally ask for one on a terminal.
    let address_hint = "give the bucket's address: `disco restore s3://BUCKET/FOLDER --endpoint URL \
                     --region REGION`";
    let mut refusal = Failure::negative("it needs a key");
    for (key, token) in keys {
        match OpenLocation::with_key(bucket, key, token) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                refusal = unreadable(error)
            }
            opened => return opened.map_err(|error| unreadable(error).hint(address_hint)),
        }
    }

    if io::stdin().is_terminal() {
        out.say(format!("s3://{}: {}", plain(&bucket.path), refusal.what()));
        let key = prompt::hidden(out, "ACCESS_KEY_ID:SECRET_ACCESS_KEY").await?;
        return OpenLocation::with_key(bucket, SecretValue::new(key), None)
            .map_err(|error| unreadable(error).hint(address_hint));
    }
    Err(refusal.hint(if is_at_aws {
        format!("{SET_KEY}; a bucket outside of AWS needs --endpoint")
    } else {
        SET_KEY.into()
    }))
}

/// Opens the backup folder `path` on the machines that will run the new cluster, because its nodes
/// must read the data there. Returns one entry for each machine on which the folder has backups.
///
/// The user's setup script, client.js, says which machines those are. Without that script, or with
/// the provider `local`, only this machine is searched.
async fn open_folder(
    context: &Context,
    out: Out,
    path: &str,
) -> Result<Vec<OpenLocation>, Failure> {
    let address = BackupDestination::Folder(path.into());
    let on_this_machine = || OpenLocation::without_key(&address, Storage::Folder(path.into()));

    // The message mentions a file because the user may have meant one: `disco restore` also accepts
    // the path of a backup file.
    let missing = |machine: &str| {
        Failure::negative(format!(
            "it is neither a file here, nor a folder with backups on {machine}"
        ))
    };

    let setup = dry_run_setup_script(context).await?;
    let Some((options, steps)) = setup.filter(|(options, _)| options.provider != "local") else {
        let location = on_this_machine()
            .map_err(|error| unreadable(error).hint("your user must be able to read all of it"))?;
        if location.clusters.is_empty() {
            return Err(missing("this machine")
                .hint("mount the disk, and give the folder that was set in `cluster.backups()`"));
        }
        return Ok(vec![location]);
    };

    // Look for the folder on each server that client.js would set up, without waiting for a server
    // to boot.
    let mut locations = Vec::new();
    let provider = site_of(&options.provider)?;
    for target in provider.servers(context, &options, &steps)? {
        match Machine::connect(target, Duration::ZERO).await {
            Ok(machine) => locations.push(
                OpenLocation::without_key(&address, Storage::Server(machine, path.into()))
                    .map_err(unreadable)?,
            ),
            Err(error) => out.say(format!(
                "warning: {}",
                error.failure("cannot check a server for backups").in_one_line()
            )),
        }
    }
    locations.retain(|location| !location.clusters.is_empty());
    if locations.is_empty() {
        return Err(missing("a server that client.js lists").hint(
            "mount the disk on the new server, or copy the folder there, below /mnt; or copy \
             it into a bucket",
        ));
    }
    Ok(locations)
}

/// Makes a dry run of client.js, and returns the cluster's options and the steps that the script
/// would take. Returns `None` if the folder has no client.js.
async fn dry_run_setup_script(
    context: &Context,
) -> Result<Option<(Options, PlannedSteps)>, Failure> {
    if !Script::is_there(context) {
        return Ok(None);
    }
    rehearsal::machines(context).await.map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_may_be_written_as_disco_or_restic_print_it() {
        let read = |source: &str| {
            let (place, cluster) =
                address(&RestoreArgs { source: source.into(), ..Default::default() }).ok()?;
            Some((place.to_string(), cluster.map(|id| id.0)))
        };
        for (source, place, cluster) in [
            ("s3://b/f/", "s3://b/f", None),
            ("s3://b/00000000000000ff/cluster.age", "s3://b", Some(255)),
            ("s3://00000000000000ff", "s3://00000000000000ff", None),
            ("s3:https://s3.example.com/b/f", "s3://b/f", None),
            ("/mnt/usb/../disk/00000000000000ff", "/mnt/disk", Some(255)),
        ] {
            assert_eq!(read(source), Some((place.into(), cluster)), "{source}");
        }
        assert_eq!(
            ["s3://", "s3:b", "s3://a/../b", "https://example.com/b"].map(read),
            [const { None }; 4]
        );
    }
}
