//! Implements the step that `disco restore` adds to the creation of a new cluster. It adapts the
//! backup of the old cluster's state to the new cluster, and sends it to the first node before more
//! nodes join.
//!
//! A drill (`--drill`) is a trial restore into a throwaway cluster, which only tests the backups.

use crate::{
    backups::{images::StoredImages, storage::Storage},
    folder::{context::RESTORING, files::replace_file, modules, upload::PackedFiles},
    project::{Project, options::Options},
    terminal::{
        message::{Failure, FailureContext as _},
        text::plain,
    },
};
use disco_core::logic::state::{ClusterBackup, State};
use disco_model::{
    base::{codec, ids::ClusterId},
    projects::secret::{SecretName, SecretValue},
};
use proto::v1::{self, project_write::Change};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The step's name in the journal. The step begins before the first machine is made, and is done
/// when the cluster has the backup.
const STEP: &str = "restore";

/// The folder in `.disco/` for [`RestorePlaces::chosen`]. It exists until the restore has
/// succeeded.
pub const CHOSEN: &str = "chosen-backup";
/// The file in that folder that has the time of `--at`: in milliseconds, and then as it was given.
pub const CHOSEN_TIME: &str = "chosen-backup/time";

#[derive(Default)]
pub struct RestorePlaces {
    /// The backup locations that this machine can read.
    pub open: Vec<Arc<Storage>>,
    /// New access keys for the buckets that refuse the backup's keys, each with the name of its
    /// secret.
    pub new_keys: Vec<(SecretName, SecretValue)>,
    /// The path in `.disco/` at which to save the chosen backup, and its encrypted content. A
    /// repeated restore continues with that file, even if the backup location has a newer one.
    pub chosen: Option<(String, Vec<u8>)>,
}

/// What a restore remembers of the backup once the cluster has accepted it.
pub struct RestoreSource {
    /// The backup's state, as it was sent to the cluster.
    pub state: State,
    pub images: Option<Arc<StoredImages>>,
}

impl Project {
    /// Checks that the options in client.js, the user's script that creates the machines, suit the
    /// backup that is being restored.
    ///
    /// The new cluster must have the old one's name, because the backup's cluster.js, the script
    /// that declares the services, runs only under that name.
    pub fn check_restored_options(
        &self,
        Options { name, provider, .. }: &Options,
    ) -> Result<(), Failure> {
        let Some(backup) = &self.backup else { return Ok(()) };
        // With `to: "s3"`, Disco has set up a bucket for the backups (`own_buckets`). Nodes reach
        // it through their IAM role, so they must be on AWS.
        if provider != "aws"
            && let Some(bucket) = backup.own_buckets().next()
        {
            return Err(Failure::negative(format!(
                "the backups are in bucket {}, which only nodes on AWS can use",
                plain(&bucket.path)
            ))
            .hint("restore with an AwsProvider in client.js, in the bucket's account"));
        }
        if self.drill.is_some() {
            // A drill runs no cluster.js, so the name does not matter.
            return Ok(());
        }
        if backup.state.name == *name {
            return Ok(());
        }
        let backup_name = plain(&backup.state.name);
        Err(Failure::negative(format!(
            "the backup is of cluster `{backup_name}`, but client.js says `{name}`"
        ))
        .hint("write the same name in client.js"))
    }

    /// Fails if this project folder already manages a cluster, unless a restore created that
    /// cluster.
    pub fn check_may_restore(&self) -> Result<(), Failure> {
        // `settled` holds the folder's cluster, if any, and its journal. Refuse if that is an
        // ordinary cluster: its setup has begun, and it has neither a finished nor an interrupted
        // restore.
        match &self.settled {
            Some(settled)
                if !settled.journal.is_new()
                    && !self.is_restored()
                    && !settled.journal.is_unfinished(STEP) =>
            {
                Err(Failure::negative(format!(
                    "this folder has the cluster `{}` already",
                    settled.cluster.name
                ))
                .because("a restore makes a new cluster")
                .hint(
                    "use a new folder with the same client.js. Destroy this cluster only after \
                     the restore: it may have newer data",
                ))
            }
            _ => Ok(()),
        }
    }

    /// Records the start of a restore in the journal, if this command is one and the cluster does
    /// not have the backup yet. Call this before the steps of client.js.
    ///
    /// # Errors
    /// The journal cannot be written, or a plain `disco bootstrap` finds an unfinished restore. It
    /// must not continue that, because services would begin with empty volumes.
    pub fn begin_restore(&mut self) -> Result<(), Failure> {
        match (self.is_restored(), self.backup.is_some()) {
            (false, true) => {
                self.begin(STEP)?;
                self.context.set_mark(RESTORING, true)
            }
            (false, false) if self.settled()?.journal.is_unfinished(STEP) => {
                Err(Failure::negative("the restore of this cluster has not finished")
                    .hint("`disco restore` continues it, and `disco destroy` abandons it"))
            }
            _ => Ok(()),
        }
    }

    /// Sends the backup to the cluster, if this is a restore and the backup has not been sent yet.
    /// `nodes`: how many nodes the cluster is going to have.
    ///
    /// # Errors
    /// client.js has not created a node, or the cluster refuses the backup. A cluster accepts the
    /// backup only if the cluster is new or was restored from the same backup.
    pub async fn send_backup(&mut self, nodes: u32) -> Result<(), Failure> {
        let Some(mut backup) = self.backup.clone() else { return Ok(()) };

        // Installing the first node gives this folder its client certificate.
        let is_first_node_installed = self.has_certificate()?;
        if !is_first_node_installed {
            self.backend()?.ssh_install(self).await?;
        }
        // Let the new nodes read the backup storage. This returns the container images stored
        // there.
        let images = self.open_backup_storage(&mut backup)?;
        // Save the backup locally, so that a repeated restore uses the same one.
        self.save_chosen_backup()?;

        if self.drill.is_some() && backup.state.devices().next().is_some() {
            self.progress.line("a drill leaves out the devices, with their services and volumes");
        }
        match &mut self.drill {
            // Isolate the trial cluster from the real one. `make_drill` turns host paths in the
            // backup into named volumes, and the drill keeps the returned list of volumes.
            Some(drill) => drill.volumes = backup.state.make_drill(),
            // Decide whether mounted files, like `./site`, come from that storage or from the
            // user's project folder.
            None => self.choose_sources_of_mounted_files(&mut backup, images.as_ref()),
        }
        let sent = self.cluster_client()?.restore(&codec::encode(&backup), nodes).await;
        self.record_restore_result(sent.context("the cluster does not accept the backup"))?;

        // The restored secrets have the buckets' old access keys. `new_keys` has any newer key that
        // was needed to open a bucket, along with the name of its secret. Update those secrets.
        for (SecretName { project, name }, key) in std::mem::take(&mut self.places.new_keys) {
            let set = Change::SecretSet(v1::SecretSet { name, value: key.as_bytes().into() });
            let written = self.cluster_client()?.change(&project, set).await;
            written.context("the cluster does not accept the bucket's new access key")?;
        }

        self.backup = None;
        self.restored = Some(RestoreSource { state: backup.state, images: images.map(Arc::new) });
        self.progress.line("the cluster has the services, keys and secrets of the backup");
        Ok(())
    }

    /// Gives the new nodes access to the folders and buckets that hold the old cluster's backups.
    /// Returns the container images that are stored there, or `None` if this machine can read none
    /// of these places.
    fn open_backup_storage(
        &mut self,
        backup: &mut ClusterBackup,
    ) -> Result<Option<StoredImages>, Failure> {
        let source_cluster_ids = backup.clusters();
        self.grant_access_to_backup_folders(&source_cluster_ids);

        // Note the S3 bucket that Disco set up for the old cluster, if any. The next call replaces
        // it in `backup` with the new cluster's bucket.
        let old_bucket = backup.own_buckets().next().cloned();
        // On AWS, let the new nodes read the old buckets. This returns the AWS client that it used.
        let aws_client = self.backend()?.adopt_buckets(self, backup)?;

        // Use the folders and buckets that this machine opened when the restore began. If there are
        // none, try the old bucket with the AWS client's credentials.
        let mut storages = self.places.open.clone();
        if storages.is_empty()
            && let (Some(bucket), Some(aws_client)) = (old_bucket, aws_client)
        {
            storages.extend(Storage::at_aws(&bucket, &aws_client).map(Arc::new));
        }
        if storages.is_empty() {
            return Ok(None);
        }
        Ok(Some(StoredImages::new(storages, backup)))
    }

    /// Saves the chosen backup in `.disco/` before it is sent, so that a repeated restore uses the
    /// same one even if a newer one has appeared.
    fn save_chosen_backup(&self) -> Result<(), Failure> {
        if !self.is_restored()
            && let Some((name, file)) = &self.places.chosen
        {
            std::fs::create_dir_all(self.context.file(CHOSEN))
                .and_then(|()| replace_file(&self.context.file(name), file, 0o600))
                .context("cannot save the backup in .disco")?;
        }
        Ok(())
    }

    /// Writes the `result` of sending the backup into the folder's journal, and returns any error.
    /// After a success, removes the marker file that keeps other commands from using a
    /// half-restored cluster.
    fn record_restore_result(&mut self, result: Result<(), Failure>) -> Result<(), Failure> {
        self.end(STEP, result, |()| String::new())?;
        self.context.set_mark(RESTORING, false)
    }

    /// Lets the new nodes read the backup folders of these `clusters`, and write beside them. Does
    /// nothing in a drill, which is only a test restore. A failure is only a warning.
    pub fn grant_access_to_backup_folders(&self, clusters: &BTreeSet<ClusterId>) {
        if self.drill.is_some() {
            return;
        }
        for storage in &self.places.open {
            if let Err(error) = clusters.iter().try_for_each(|cluster| storage.hand_over(*cluster))
            {
                self.out.say(format!(
                    "warning: the user disco may be unable to read the backups: {}",
                    plain(&error.to_string())
                ));
            }
        }
    }

    /// Decides where the restored services get the local files that they mount, like `./site`.
    /// `disco` packs such files into an image and uploads it, and `backup` has only that image's
    /// digest.
    ///
    /// The original image is used if the backup storage (`stored_images`) has all of it. Otherwise
    /// `backup` is changed to use this project folder's files, if they have the same content.
    fn choose_sources_of_mounted_files(
        &self,
        backup: &mut ClusterBackup,
        stored_images: Option<&StoredImages>,
    ) {
        let folder_project = modules::project(&self.context).ok();
        // Records, by digest, whether the storage has all of an image. This avoids repeated
        // lookups, and is used again at the end.
        let mut completeness = BTreeMap::new();
        let mut is_stored = |image| {
            let look_up = || stored_images.is_some_and(|stored| stored.is_whole(image));
            *completeness.entry(image).or_insert_with(look_up)
        };

        let original_images = backup.state.images.clone();
        // For each mount, the closure returns the image to use: the originally uploaded one
        // (`mount.packed`), or one of the local files. If it returns `None`, the mount has no files
        // until the user deploys again.
        backup.adopt_files(|service, mount| {
            if let Some(uploaded) = mount.packed
                && is_stored(uploaded.image)
            {
                return Some(uploaded);
            }
            if !folder_project.as_ref()?.owns(service) {
                return None;
            }
            // Ignore files that cannot be packed; they are reported when they are sent.
            let Ok(Some(mut local_files)) =
                PackedFiles::of(&self.context.folder, mount.declared_path())
            else {
                return None;
            };
            let digests = local_files.digests;
            local_files.matches(mount).then_some(digests)
        });

        // Two versions of a service may mount `./site` with different content, but `state.images`
        // has only one entry for that path. `adopt_files` may have set it to the older version's
        // image. So put back each original entry whose image is in the storage.
        for (name, image) in original_images.into_iter().flatten() {
            if completeness.get(&image.digest) == Some(&true) {
                backup.state.images.get_or_insert_default().insert(name, image);
            }
        }
    }

    /// Whether this folder's cluster was restored from a backup.
    pub fn is_restored(&self) -> bool {
        self.settled.as_ref().is_some_and(|settled| settled.journal.has_done(STEP))
    }
}
