//! Finds the cluster backup that `disco restore` starts from, and checks it against its places. It
//! changes nothing, neither there nor on a machine.

mod access;
mod clusters;
pub mod compose_folder;

use super::backup_file::{self, Unreadable};
use crate::{
    args::table::RestoreArgs,
    folder::{context::Context, files::read_whole},
    project::restore::{CHOSEN, RestorePlaces},
    terminal::{
        message::Failure,
        out::{Out, now_ms},
        text::{age, plain},
    },
};
use access::{OpenPlace, SET_KEY};
use clusters::{BackupFile, Clusters};
use disco_core::logic::state::{ClusterBackup, Located, NewerContent, PlaceContent};
use disco_model::{
    base::{codec::fingerprint, limits::BACKUP_BYTES_MAX},
    projects::secret::SecretName,
    volumes::backup_options::BackupPlace,
};
use std::{collections::BTreeSet, path::Path};

pub struct Source {
    pub backup: ClusterBackup,
    pub places: RestorePlaces,
    /// The services whose data may have been written by a newer image than the backup has.
    pub older_images: BTreeSet<String>,
    warnings: Vec<String>,
}

pub async fn find(context: &Context, out: Out, args: &RestoreArgs) -> Result<Source, Failure> {
    let is_continued = context.file(CHOSEN).exists();
    let own = if is_continued {
        context.cluster()?.and_then(|cluster| cluster.cluster_id())
    } else {
        None
    };

    // Read the backup that the user has named: a file, or a cluster in a backup location.
    let ask_passphrase = async || {
        let when = if args.at.is_some() { " at that time" } else { "" };
        let prompt = format!("passphrase of {}{when}", args.source);
        let given = backup_file::passphrase(out, &prompt).await?;
        if given.is_empty() {
            return Err(Failure::negative("no passphrase was given")
                .hint("without a terminal, `disco` reads it from standard input"));
        }
        Ok(given)
    };
    let path = Path::new(&args.source);
    let is_file = path.exists() && !path.is_dir();
    let at_ms = args.at.map(|at| at.at_ms(now_ms()));
    let mut places = Vec::new();
    let mut others = Clusters::new();
    let passphrase;
    let given = if is_file {
        let failed = || Failure::negative(format!("cannot use the backup {}", args.source));
        if args.endpoint.is_some()
            || args.region.is_some()
            || args.cluster.is_some()
            || at_ms.is_some()
        {
            return Err(Failure::error(
                "--at, --endpoint, --region and --cluster are for a bucket or a folder, not for a \
                 file",
            )
            .hint(
                "to restore from a bucket, leave out the file: `disco restore s3://BUCKET/FOLDER`",
            ));
        }
        let bytes =
            read_whole(path, BACKUP_BYTES_MAX as u64).map_err(|e| failed().caused_by(&e))?;
        passphrase = ask_passphrase().await?;
        BackupFile::open(bytes, &passphrase).map_err(|why| failed().because(why.to_string()))?
    } else {
        let (address, in_path) = access::address(args)?;
        places = access::open(context, out, &address, None).await?;
        passphrase = ask_passphrase().await?;
        others = clusters::read(&places, &passphrase, own, at_ms);
        let folders = places.iter().flat_map(|place| &place.clusters);
        for id in folders.filter(|id| Some(**id) != own && !others.contains_key(id)) {
            out.say(format!("warning: cluster {id} has a folder there, but no cluster backup"));
        }
        let wanted = args.cluster.clone().or(in_path.map(|id| id.to_string()));
        clusters::choose(out, &mut others, wanted.as_deref(), at_ms.is_some())?
    };

    // If this folder has already begun the same restore, continue with the backup chosen then.
    let cluster = given.backup.state.cluster;
    let request = (cluster, (is_file || at_ms.is_some()).then_some(given.backup.index), args.as_is);
    // The choice for a file outlasts the restore, so that the same command stays a repetition.
    let prefix = if is_file { "restored-".to_owned() } else { format!("{CHOSEN}/") };
    let kept = format!("{prefix}{:x}.age", fingerprint(format!("{request:?}").as_bytes()));
    let begun = read_whole(&context.file(&kept), BACKUP_BYTES_MAX as u64)
        .ok()
        .and_then(|bytes| BackupFile::open(bytes, &passphrase).ok());
    if begun.is_some() {
        out.say(
            "resuming the restore that was started in this folder, with the same cluster backup",
        );
    }
    let may_take_newer = begun.is_none() && !args.as_is;
    let BackupFile { backup, bytes } = begun.unwrap_or(given);
    let mut source = Source {
        backup,
        places: RestorePlaces { chosen: Some((kept, bytes)), ..Default::default() },
        older_images: BTreeSet::new(),
        warnings: Vec::new(),
    };

    // A daily backup gives the services and secrets. The data is the newest, as with `--as-is`.
    if at_ms.is_some() {
        others = clusters::read(&places, &passphrase, own, None);
        if let Some(newest) = others.remove(&cluster) {
            source.compare(out, newest, false);
        }
    }

    // What was found in the given place says which of the cluster's places that is.
    for place in &places {
        source.locate(place)?;
    }

    // Also open the other locations that the backup names, which may hold newer data.
    let mut tried: Vec<BackupPlace> = places.iter().map(|place| place.address.clone()).collect();
    let mut named = source.open_named(context, out, &mut tried, is_file).await;
    if is_file {
        others = clusters::read(&named, &passphrase, own, None);
        if let Some(stored) = others.remove(&cluster) {
            source.compare(out, stored, may_take_newer);
        }
        named.extend(source.open_named(context, out, &mut tried, is_file).await);
    }
    for place in &named {
        source.locate(place)?;
    }
    source.name_successors(&others);
    Ok(source)
}

impl Source {
    /// Says what a restore would bring back, and what not.
    pub fn describe(&self, out: Out) {
        clusters::describe(out, &self.backup);
        backup_file::warn(out, &self.backup);
        for (name, _) in self.backup.state.volumes() {
            if let Some(place) = self
                .backup
                .source_of(name)
                .filter(|repository| repository.found_at.is_none())
                .and_then(|repository| repository.place())
            {
                out.say(plain(&format!(
                    "warning: the backup of volume {name} was not found from here; the \
                     nodes look in {place}"
                )));
            }
        }
        self.warnings.iter().for_each(|warning| out.say(format!("warning: {}", plain(warning))));
    }

    /// Opens the places that the backup names, if they may have more than those that were `tried`.
    /// A failure is only a warning, because the nodes may reach what this machine cannot.
    async fn open_named(
        &mut self,
        context: &Context,
        out: Out,
        tried: &mut Vec<BackupPlace>,
        is_file: bool,
    ) -> Vec<OpenPlace> {
        let state = &self.backup.state;
        let mut places = Vec::new();
        for (project, place) in state.cluster_places() {
            let is_there = |volume: &&str| {
                self.backup
                    .source_of(volume)
                    .and_then(|repository| repository.place())
                    .is_some_and(|of| of.has_address_of(&place))
            };
            let volumes: Vec<&str> =
                state.volumes().map(|(name, _)| name).filter(is_there).collect();
            if tried.iter().any(|tried| tried.has_address_of(&place))
                || !is_file && volumes.is_empty()
            {
                continue;
            }

            let key = match &place {
                BackupPlace::Bucket(bucket) => self.backup.secret(&bucket.secret(project)),
                BackupPlace::Folder(_) => None,
            };
            match access::open(context, out, &place, key).await {
                Ok(opened) => places.extend(opened),
                Err(failure) => {
                    let remedy =
                        failure.remedy().map(|remedy| format!("; {remedy}")).unwrap_or_default();
                    self.warnings.push(format!(
                        "there may be newer backups: {}{remedy}",
                        failure.in_one_line()
                    ));
                    self.older_images.extend(
                        volumes
                            .iter()
                            .flat_map(|volume| state.users_of_volume(volume))
                            .map(str::to_owned),
                    );
                }
            }
            tried.push(place);
        }
        places
    }

    /// Compares the chosen backup with `stored`, the same cluster's backup in a backup location.
    /// With `may_take_newer`, a newer one replaces the chosen one, unless it lacks something that
    /// the user may want back. Otherwise only its volume backups are used.
    fn compare(&mut self, out: Out, stored: Result<BackupFile, Unreadable>, may_take_newer: bool) {
        let newer = match stored {
            Ok(newer) if newer.backup.index > self.backup.index => newer,
            Ok(_) => return,
            Err(why) => {
                let why = match why {
                    Unreadable::Passphrase => "it has another passphrase".to_owned(),
                    other => other.to_string(),
                };
                return self.warnings.push(format!(
                    "the cluster backup at the backup destination may be newer, but {why}"
                ));
            }
        };

        let NewerContent { added, removed, replaced, updated } = self.backup.compare(&newer.backup);
        for name in &replaced {
            self.warnings.push(format!(
                "volume {name} was recreated, restored or moved after this file was written: after \
                 the restore, `disco volume copies` lists the backups of its earlier data too"
            ));
        }

        let mut text = format!(
            "the backup destination has a newer cluster backup, {} old",
            age(now_ms(), newer.backup.at_ms)
        );
        for (words, names) in
            [("with", &added), ("without", &removed), ("with another image for", &updated)]
        {
            if !names.is_empty() {
                text += &format!(", {words} {}", names.join(", "));
            }
        }

        if may_take_newer && removed.is_empty() {
            out.say(plain(&format!(
                "{text}: using the newer backup; --as-is restores the file's services instead"
            )));
            self.backup = newer.backup;
            if let Some((_, bytes)) = &mut self.places.chosen {
                *bytes = newer.bytes;
            }
        } else {
            self.warnings.push(format!(
                "{text}: only its volume data is used; `disco restore PLACE` restores all of it"
            ));
            self.backup.take_copies_of(&newer.backup);
            self.older_images.extend(updated);
        }
    }

    fn name_successors(&mut self, others: &Clusters) {
        let own = &self.backup;
        // All clusters that descend from one another have the same key.
        for other in others
            .values()
            .flatten()
            .map(|file| &file.backup)
            .filter(|other| other.secrets_key == own.secrets_key && other.at_ms > own.at_ms)
        {
            self.warnings.push(format!(
                "the backup destination also has a restored copy of this cluster with a newer \
                 backup, {} old: `disco restore PLACE --cluster {}` restores that copy",
                age(now_ms(), other.at_ms),
                other.state.cluster
            ));
        }
    }

    fn locate(&mut self, place: &OpenPlace) -> Result<(), Failure> {
        let address = &place.address;
        let mut content = PlaceContent::new();
        for cluster in self.backup.clusters().intersection(&place.clusters) {
            let listed = place.storage.repositories(*cluster);
            content.extend(listed.map_err(|e| {
                Failure::negative(plain(&format!("cannot list {address}"))).caused_by(&e)
            })?);
        }
        let Located { keys, moved_from, newer_data, unknown, incomplete } =
            self.backup.locate(address, &content);
        for name in incomplete {
            self.warnings.push(format!("{address} lacks the newest known backup of volume {name}"));
        }
        keys.into_iter().try_for_each(|name| self.check_key(place, name))?;
        if let Some(old) = moved_from {
            self.warnings.push(format!(
                "new backups go to the new address {address}: set it in cluster.js, or the next \
                 apply switches back to the address of {old}"
            ));
        }
        if !unknown.is_empty() {
            self.warnings.push(format!(
                "{address} has newer repositories, which this backup does not list: {}",
                unknown.join(", ")
            ));
        }
        let users = newer_data.iter().flat_map(|volume| self.backup.state.users_of_volume(volume));
        self.older_images.extend(users.map(str::to_owned));
        self.places.open.push(place.storage.clone());
        Ok(())
    }

    /// Gives the cluster the user's key for the bucket if the stored key no longer works. A working
    /// key is kept, because the user's key may have different permissions.
    fn check_key(&mut self, place: &OpenPlace, name: SecretName) -> Result<(), Failure> {
        let BackupPlace::Bucket(bucket) = &place.address else { return Ok(()) };
        if self.backup.secret(&name).is_some_and(|old| {
            Some(&old) == place.key.as_ref() || OpenPlace::with_key(bucket, old, None).is_ok()
        }) {
            return Ok(());
        }
        let lacks = format!("the backup has no key that {} accepts", place.address);
        let key = place.key.clone().ok_or_else(|| {
            Failure::negative(plain(&lacks))
                .because("the nodes need a key that does not expire")
                .hint(SET_KEY)
        })?;
        self.warnings.push(format!("{lacks}: the secret `{}` is set to your key", name.name));
        self.places.new_keys.push((name, key));
        Ok(())
    }
}
