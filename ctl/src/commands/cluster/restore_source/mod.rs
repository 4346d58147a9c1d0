//! Finds the backup that `disco restore` starts from, without changing anything.
//!
//! A *cluster backup* is an encrypted snapshot of the services and secrets. The volumes' data is
//! backed up separately, in restic repositories in buckets or folders, and can be newer. This
//! module compares the two, and collects warnings for the user.

mod access;
mod clusters;
pub mod compose_folder;

use super::backup_file::{self, Unreadable};
use crate::{
    args::table::RestoreArgs,
    commands::projects::secret,
    folder::{context::Context, files::read_whole},
    project::restore::{CHOSEN, CHOSEN_TIME, RestorePlaces},
    terminal::{
        message::Failure,
        out::{Out, now_ms},
        text::{age, plain},
    },
};
use access::{OpenLocation, SET_KEY};
use clusters::{BackupFile, Clusters};
use disco_core::logic::state::{ClusterBackup, FoundRepositories, LocationReport, NewerContent};
use disco_model::{
    base::{codec::fingerprint, ids::ClusterId, limits::BACKUP_BYTES_MAX},
    projects::secret::SecretName,
    volumes::backup_options::BackupDestination,
};
use std::{collections::BTreeSet, path::Path};

/// The cluster backup from which a restore starts, with the opened backup locations and the
/// warnings to show before the user confirms.
pub struct Source {
    pub backup: ClusterBackup,
    pub places: RestorePlaces,
    /// Each volume gets its last backup up to this time. `None`: its newest backup.
    pub data_until_ms: Option<u64>,
    /// With `--at`: the content for the file `CHOSEN_TIME`.
    pub chosen_time: Option<String>,
    /// The services whose data may have been written by a newer image than the backup has.
    pub services_with_newer_data: BTreeSet<String>,
    warnings: Vec<String>,
}

/// Finds and decrypts the cluster backup that `disco restore` starts from, in the file, bucket or
/// folder that the user named. Also checks the backup locations for the volumes' data and for newer
/// backups, and collects warnings about them.
pub async fn find(context: &Context, out: Out, args: &RestoreArgs) -> Result<Source, Failure> {
    // An interrupted restore has already created a new cluster, whose own backups must be ignored.
    let is_continued = context.file(CHOSEN).exists();
    let new_cluster = if is_continued {
        context.cluster()?.and_then(|cluster| cluster.cluster_id())
    } else {
        None
    };

    // Read the backup that the user has named: a file, or a cluster in a backup location.

    let path = Path::new(&args.source);
    let is_file = path.exists() && !path.is_dir();
    let given_time = format!("{:?}", args.at);
    let saved_time = if is_file { None } else { saved_time(context, args, &given_time) };
    let at_ms = saved_time.or(args.at.map(|at| at.at_ms(now_ms())));
    let mut locations = Vec::new();
    let mut stored_backups = Clusters::new();
    let passphrase;
    let input = if is_file {
        let failed = || Failure::negative(format!("cannot use the backup {}", args.source));
        check_no_location_flags(args)?;
        let bytes =
            read_whole(path, BACKUP_BYTES_MAX as u64).map_err(|e| failed().caused_by(&e))?;
        passphrase = ask_passphrase(out, args).await?;
        BackupFile::open(bytes, &passphrase).map_err(|error| failed().because(error.to_string()))?
    } else {
        let (address, cluster_in_path) = access::address(args)?;
        locations = access::open(context, out, &address, None).await?;
        passphrase = ask_passphrase(out, args).await?;
        stored_backups = clusters::read(&locations, &passphrase, new_cluster, at_ms);
        warn_of_missing_backups(out, &locations, &stored_backups, new_cluster);
        let selector = args.cluster.clone().or(cluster_in_path.map(|id| id.to_string()));
        clusters::choose(out, &mut stored_backups, selector.as_deref(), at_ms.is_some())?
    };

    // If this folder has already begun the same restore, continue with the backup chosen then.
    let cluster = input.backup.state.cluster;
    let choice_file = choice_file_name(&input.backup, args, is_file, at_ms);
    let earlier_choice = resume_earlier_choice(context, out, &choice_file, &passphrase);
    let may_take_newer = earlier_choice.is_none() && !args.as_is;
    let BackupFile { backup, bytes } = earlier_choice.unwrap_or(input);
    let mut source = Source {
        backup,
        places: RestorePlaces { chosen: Some((choice_file, bytes)), ..Default::default() },
        data_until_ms: if args.newest_data { None } else { at_ms },
        chosen_time: if saved_time.is_none() {
            at_ms.map(|ms| format!("{ms} {given_time}"))
        } else {
            None
        },
        services_with_newer_data: BTreeSet::new(),
        warnings: Vec::new(),
    };

    // With `--at`, the daily backup supplies the services and secrets. Only the newest cluster
    // backup lists the volumes' backups that were made after it.
    if at_ms.is_some() {
        stored_backups = clusters::read(&locations, &passphrase, new_cluster, None);
        if let Some(newest) = stored_backups.remove(&cluster) {
            source.compare(out, newest, false);
        }
    }

    // Match what the user's location contains with the locations that the backup records.
    for location in &locations {
        source.check_repositories(location)?;
    }

    // Also open the other locations that the backup names, which may hold newer data.
    let mut tried: Vec<BackupDestination> =
        locations.iter().map(|location| location.address.clone()).collect();
    let mut named_locations =
        source.open_further_locations(context, out, &mut tried, is_file).await;
    if is_file {
        // A backup file may be outdated, so compare it with the cluster backup in those locations.
        // If that one is newer, it may name further locations, so open those too.
        stored_backups = clusters::read(&named_locations, &passphrase, new_cluster, None);
        if let Some(stored) = stored_backups.remove(&cluster) {
            source.compare(out, stored, may_take_newer);
        }
        named_locations
            .extend(source.open_further_locations(context, out, &mut tried, is_file).await);
    }
    for location in &named_locations {
        source.check_repositories(location)?;
    }
    source.name_successors(&stored_backups);
    source.spare_services_with_old_data();
    Ok(source)
}

/// Returns the time to which an unfinished restore in this folder goes back, unless the user now
/// gives another `--at`. So repeating the command never mixes two times, even if `--at` is left out
/// or is an age like `3d`.
fn saved_time(context: &Context, args: &RestoreArgs, given_time: &str) -> Option<u64> {
    let saved = std::fs::read_to_string(context.file(CHOSEN_TIME)).ok()?;
    let (at_ms, given_then) = saved.split_once(' ')?;
    if args.at.is_none() || given_then == given_time { at_ms.parse().ok() } else { None }
}

/// Reads the passphrase of the backup, which must not be empty.
async fn ask_passphrase(out: Out, args: &RestoreArgs) -> Result<Vec<u8>, Failure> {
    let when = if args.at.is_some() { " at that time" } else { "" };
    let prompt = format!("passphrase of {}{when}", args.source);
    let input = secret::passphrase(out, &prompt).await?;
    if input.is_empty() {
        return Err(Failure::negative("no passphrase was given")
            .hint("without a terminal, `disco` reads it from standard input"));
    }
    Ok(input)
}

/// Refuses the flags that make no sense for a restore from a file.
fn check_no_location_flags(args: &RestoreArgs) -> Result<(), Failure> {
    if args.endpoint.is_some()
        || args.region.is_some()
        || args.cluster.is_some()
        || args.at.is_some()
    {
        return Err(Failure::error(
            "--at, --endpoint, --region and --cluster are for a bucket or a folder, not for a \
             file",
        )
        .hint("to restore from a bucket, leave out the file: `disco restore s3://BUCKET/FOLDER`"));
    }
    Ok(())
}

/// Returns the name under which the project folder saves the backup that a restore has chosen.
/// Repeating a command yields the same name, so the restore continues with the same backup.
///
/// For a restore from a file (`is_file`), the saved copy remains after the restore has finished.
fn choice_file_name(
    backup: &ClusterBackup,
    args: &RestoreArgs,
    is_file: bool,
    at_ms: Option<u64>,
) -> String {
    let is_specific_backup = is_file || at_ms.is_some();
    let request = (backup.state.cluster, is_specific_backup.then_some(backup.index), args.as_is);
    let prefix = if is_file { "restored-".to_owned() } else { format!("{CHOSEN}/") };
    format!("{prefix}{:x}.age", fingerprint(format!("{request:?}").as_bytes()))
}

/// Returns the backup that an earlier run of this restore has saved as `choice_file`, if there is
/// one, and tells the user.
fn resume_earlier_choice(
    context: &Context,
    out: Out,
    choice_file: &str,
    passphrase: &[u8],
) -> Option<BackupFile> {
    let earlier_choice = read_whole(&context.file(choice_file), BACKUP_BYTES_MAX as u64)
        .ok()
        .and_then(|bytes| BackupFile::open(bytes, passphrase).ok());
    if earlier_choice.is_some() {
        out.say(
            "resuming the restore that was started in this folder, with the same cluster backup",
        );
    }
    earlier_choice
}

/// Warns of each cluster that has a folder in the `locations`, but is not among the
/// `stored_backups`. `new_cluster`, which an interrupted restore has created, is exempt.
fn warn_of_missing_backups(
    out: Out,
    locations: &[OpenLocation],
    stored_backups: &Clusters,
    new_cluster: Option<ClusterId>,
) {
    let folders = locations.iter().flat_map(|location| &location.clusters);
    for id in folders.filter(|id| Some(**id) != new_cluster && !stored_backups.contains_key(id)) {
        out.say(format!("warning: cluster {id} has a folder there, but no cluster backup"));
    }
}

/// Returns the names of the volumes whose data would be restored from `location`.
fn volumes_restored_from<'a>(
    backup: &'a ClusterBackup,
    location: &BackupDestination,
) -> Vec<&'a str> {
    let is_stored_there = |volume: &&str| {
        let volume_location =
            backup.source_of(volume).and_then(|repository| repository.external_storage());
        volume_location.is_some_and(|it| it.has_address_of(location))
    };
    backup.state.volumes().map(|(name, _)| name).filter(is_stored_there).collect()
}

impl Source {
    /// Prints what the backup contains, followed by all warnings about it.
    pub fn describe(&self, out: Out) {
        clusters::describe(out, &self.backup, self.data_until_ms);
        if self.data_until_ms.is_some() && self.backup.state.volumes().next().is_some() {
            out.say(
                "the volumes go back in time too; --newest-data gives them their newest backups",
            );
        }
        backup_file::warn(out, &self.backup);
        // Warn of each volume whose repository this machine has not found. The nodes will still try
        // its recorded location.
        for (name, volume) in self.backup.state.volumes() {
            if let Some(repository) = self.backup.source_of(name)
                && !self.backup.state.is_on_device(volume)
                && repository.found_at.is_none()
                && let Some(place) = repository.external_storage()
            {
                out.say(plain(&format!(
                    "warning: the backup of volume {name} was not found from here; the \
                     nodes look in {place}"
                )));
            }
        }
        self.warnings.iter().for_each(|warning| out.say(format!("warning: {}", plain(warning))));
    }

    /// Takes those services off `services_with_newer_data` whose volumes all get backups that are
    /// older than the cluster backup. No later image can have written that data.
    fn spare_services_with_old_data(&mut self) {
        let Some(until_ms) = self.data_until_ms else { return };
        let state = &self.backup.state;
        let gets_newer_data = |volume: &&str| {
            let backup = state.restorable_backup_until(volume, until_ms);
            backup.is_some_and(|(_, at_ms)| at_ms > self.backup.at_ms)
        };
        let volumes = state.volumes().map(|(name, _)| name).filter(gets_newer_data);
        let users = BTreeSet::from_iter(volumes.flat_map(|volume| state.users_of_volume(volume)));
        self.services_with_newer_data.retain(|service| users.contains(service.as_str()));
    }

    /// Opens the further backup locations that the cluster backup mentions, because they may hold
    /// newer backups. Skips those in `tried`, and adds the others to it. `is_file` says that the
    /// user has given the cluster backup as a file.
    ///
    /// A failure is only a warning, because the nodes may reach what this machine cannot.
    async fn open_further_locations(
        &mut self,
        context: &Context,
        out: Out,
        tried: &mut Vec<BackupDestination>,
        is_file: bool,
    ) -> Vec<OpenLocation> {
        let state = &self.backup.state;
        let mut locations = Vec::new();
        for (project, location) in state.cluster_backup_locations() {
            let volumes = volumes_restored_from(&self.backup, &location);
            // Normally, open only locations that have volume backups. But a cluster backup that was
            // given as a file may be old, so then search every location for a newer one.
            let is_relevant = is_file || !volumes.is_empty();
            let was_tried = tried.iter().any(|tried| tried.has_address_of(&location));
            if was_tried || !is_relevant {
                continue;
            }

            // The cluster backup contains the bucket's access key as a secret. `bucket.secret` is
            // that secret's name.
            let access_key = match &location {
                BackupDestination::Bucket(bucket) => self.backup.secret(&bucket.secret(project)),
                BackupDestination::Folder(_) => None,
            };
            match access::open(context, out, &location, access_key).await {
                Ok(opened) => locations.extend(opened),
                Err(failure) => {
                    let remedy =
                        failure.remedy().map(|remedy| format!("; {remedy}")).unwrap_or_default();
                    self.warnings.push(format!(
                        "there may be newer backups: {}{remedy}",
                        failure.in_one_line()
                    ));
                    // We cannot tell whether this location has a newer cluster backup. If it does,
                    // the services would be restored with old images, but get data that newer
                    // images have written. Note those services, so that the user is asked to accept
                    // that risk.
                    let services = volumes.iter().flat_map(|volume| state.users_of_volume(volume));
                    self.services_with_newer_data.extend(services.map(str::to_owned));
                }
            }
            tried.push(location);
        }
        locations
    }

    /// Handles the case that the user restores from an outdated cluster backup.
    ///
    /// Suppose that the user passes a file from Monday (`self.backup`), but the cluster's backup
    /// location has one from Friday (`stored`). If `may_take_newer` is set, the restore normally
    /// switches to Friday's backup. Otherwise it keeps Monday's services, and takes only the
    /// volumes' data from Friday.
    ///
    /// The messages call Monday's backup "this file", and the location "the backup destination".
    fn compare(&mut self, out: Out, stored: Result<BackupFile, Unreadable>, may_take_newer: bool) {
        let newer = match stored {
            Ok(newer) if newer.backup.index > self.backup.index => newer,
            Ok(_) => return,
            Err(reason) => {
                let reason = match reason {
                    Unreadable::Passphrase => "it has another passphrase".to_owned(),
                    other => other.to_string(),
                };
                let devices = match self.backup.state.devices().next() {
                    Some(_) => {
                        "; so the list of devices may lack new ones, and have removed ones: check \
                         `disco node ls` before you take them over"
                    }
                    None => "",
                };
                return self.warnings.push(format!(
                    "the cluster backup at the backup destination may be newer, but {reason}{devices}"
                ));
            }
        };

        // Find what happened in between: services and volumes that were `added` or `removed`,
        // volumes that were `replaced` under the same name, and services `updated` to another
        // image.
        let NewerContent { added, removed, replaced, updated } = self.backup.compare(&newer.backup);
        for name in &replaced {
            // Warn that this volume has been replaced since the older backup.
            self.warnings.push(format!(
                "volume {name} was recreated, restored or moved after this file was written: after \
                 the restore, `disco volume backups` lists the backups of its earlier data too"
            ));
        }

        let mut text = format!(
            "the backup destination has a newer cluster backup, {} old",
            age(now_ms(), newer.backup.at_ms)
        );
        for (label, names) in
            [("with", &added), ("without", &removed), ("with another image for", &updated)]
        {
            if !names.is_empty() {
                text += &format!(", {label} {}", names.join(", "));
            }
        }

        // Do not switch if the newer backup lacks something that the chosen one has, because the
        // user may be restoring in order to undo that removal.
        if may_take_newer && removed.is_empty() {
            out.say(plain(&format!(
                "{text}: using the newer backup; --as-is restores the file's services instead"
            )));
            self.backup = newer.backup;
            // `places.chosen` holds the chosen backup's encrypted bytes, which are saved in
            // `.disco/`. Replace them too, so that an interrupted restore resumes with the same
            // backup.
            if let Some((_, bytes)) = &mut self.places.chosen {
                *bytes = newer.bytes;
            }
        } else {
            let used = match self.data_until_ms {
                Some(_) => "its list of volume backups",
                None => "its volume data",
            };
            self.warnings.push(format!(
                "{text}: only {used} is used; `disco restore DESTINATION` restores all of it"
            ));
            self.backup.adopt_devices_of(&newer.backup);
            self.backup.adopt_volume_backups_of(&newer.backup);
            // Services whose image was updated in between will run the old image on new data.
            self.services_with_newer_data.extend(updated);
        }
    }

    /// Adds a warning if the user may have chosen an outdated cluster. `others` are the remaining
    /// clusters that have backups in the same location.
    ///
    /// Suppose that cluster A was once restored as cluster B, which has made backups since. A user
    /// who now restores A probably wants B.
    fn name_successors(&mut self, others: &Clusters) {
        let chosen = &self.backup;
        // A restored cluster inherits the `secrets_key` of the original. `flatten` skips the
        // backups that could not be read.
        for other in
            others.values().flatten().map(|file| &file.backup).filter(|other| {
                other.secrets_key == chosen.secrets_key && other.at_ms > chosen.at_ms
            })
        {
            self.warnings.push(format!(
                "the backup destination also has a restored copy of this cluster with a newer \
                 backup, {} old: `disco restore DESTINATION --cluster {}` restores that copy",
                age(now_ms(), other.at_ms),
                other.state.cluster
            ));
        }
    }

    /// Compares the restic repositories that really exist at the backup location `location` with
    /// those that the cluster backup lists. Adds warnings about missing, moved and unknown
    /// repositories.
    fn check_repositories(&mut self, location: &OpenLocation) -> Result<(), Failure> {
        let address = &location.address;
        let mut content = FoundRepositories::new();

        // A location has one folder for each cluster. A cluster that was itself restored still
        // refers to repositories in its predecessor's folder, so several folders may have to be
        // listed.
        for cluster in self.backup.clusters().intersection(&location.clusters) {
            let listed = location.storage.repositories(*cluster);
            content.extend(listed.map_err(|e| {
                Failure::negative(plain(&format!("cannot list {address}"))).caused_by(&e)
            })?);
        }
        // Match the repositories that were found with those that the cluster backup lists.
        let LocationReport {
            keys: access_key_secrets,
            moved_from,
            newer_data,
            unknown,
            incomplete,
        } = self.backup.locate(address, &content);
        for name in incomplete {
            self.warnings.push(format!("{address} lacks the newest known backup of volume {name}"));
        }

        // These secrets of the old cluster hold the bucket's access key, which may have expired.
        for secret_name in access_key_secrets {
            self.check_key(location, secret_name)?;
        }

        // The user has moved the backups, but the script cluster.js still names their old address.
        if let Some(old_address) = moved_from {
            self.warnings.push(format!(
                "new backups go to the new address {address}: set it in cluster.js, or the next \
                 apply switches back to the address of {old_address}"
            ));
        }
        if !unknown.is_empty() {
            self.warnings.push(format!(
                "{address} has newer repositories, which this backup does not list: {}",
                unknown.join(", ")
            ));
        }
        // Data that is newer than the cluster backup may have been written by a newer image. Note
        // the services that use it, so that the user can be asked.
        let users = newer_data.iter().flat_map(|volume| self.backup.state.users_of_volume(volume));
        self.services_with_newer_data.extend(users.map(str::to_owned));

        // Keep the opened location for the later steps of the restore.
        self.places.open.push(location.storage.clone());
        Ok(())
    }

    /// Makes sure that the new cluster can access the bucket at `location`. The backup stores the
    /// bucket's access key in the secret `name`. If that key no longer works, the secret will be
    /// set to the key with which the user has opened the bucket.
    fn check_key(&mut self, location: &OpenLocation, name: SecretName) -> Result<(), Failure> {
        let BackupDestination::Bucket(bucket) = &location.address else { return Ok(()) };
        // This is `None` if the user's credentials are temporary.
        let permanent_user_key = location.key.as_ref();

        // Keep a stored key that works, because the user's key may have different permissions.
        if let Some(stored_key) = self.backup.secret(&name) {
            let is_user_key = Some(&stored_key) == permanent_user_key;
            if is_user_key || OpenLocation::with_key(bucket, stored_key, None).is_ok() {
                return Ok(());
            }
        }

        let problem = format!("the backup has no key that {} accepts", location.address);
        let Some(key) = permanent_user_key else {
            return Err(Failure::negative(plain(&problem))
                .because("the nodes need a key that does not expire")
                .hint(SET_KEY));
        };
        self.warnings.push(format!("{problem}: the secret `{}` is set to your key", name.name));
        self.places.new_keys.push((name, key.clone()));
        Ok(())
    }
}
