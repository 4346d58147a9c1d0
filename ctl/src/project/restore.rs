//! The one step that `disco restore` adds to a bootstrap: it sends the backup to the first node
//! before more nodes join.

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

#[derive(Default)]
pub struct RestorePlaces {
    /// Those that this machine can read.
    pub open: Vec<Arc<Storage>>,
    /// The keys that replace those which a bucket refuses.
    pub new_keys: Vec<(SecretName, SecretValue)>,
    /// A path in `.disco/`, and the encrypted backup. A repeated restore goes on with that file,
    /// although the place may have a newer one by then.
    pub chosen: Option<(String, Vec<u8>)>,
}

pub struct RestoreSource {
    /// The backup's state, as the cluster has got it.
    pub state: State,
    pub images: Option<Arc<StoredImages>>,
}

impl Project {
    /// Fails if the cluster name in client.js differs from the name in the backup, because the
    /// restored cluster.js contains the old name, and runs only in a cluster with that name.
    /// Likewise, `to: "s3"` runs only on AWS.
    pub fn check_restored_options(
        &self,
        Options { name, provider, .. }: &Options,
    ) -> Result<(), Failure> {
        if let Some(bucket) =
            self.backup.iter().flat_map(ClusterBackup::own_buckets).find(|_| provider != "aws")
        {
            return Err(Failure::negative(format!(
                "the backups are in bucket {}, which only nodes on AWS can use",
                plain(&bucket.path)
            ))
            .hint("restore with an AwsProvider in client.js, in the bucket's account"));
        }
        if self.drill.is_some() {
            // It runs no cluster.js.
            return Ok(());
        }
        let Some(wanted) = self
            .backup
            .as_ref()
            .filter(|backup| backup.state.name != *name)
            .map(|backup| plain(&backup.state.name))
        else {
            return Ok(());
        };
        Err(Failure::negative(format!(
            "the backup is of cluster `{wanted}`, but client.js says `{name}`"
        ))
        .hint("write the same name in client.js"))
    }

    /// Fails if the folder already has a cluster, unless a restore created that cluster.
    pub fn check_may_restore(&self) -> Result<(), Failure> {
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

    /// Call this before the steps of client.js. A plain `disco bootstrap` must not continue an
    /// interrupted restore, because services would begin with empty volumes.
    ///
    /// # Errors
    /// A plain bootstrap finds an unfinished restore, or the journal cannot be written.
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
        if self.client()?.is_none() {
            self.kind()?.ssh_install(self).await?;
        }

        self.hand_over_places(&backup.clusters());
        let own_bucket = backup.own_buckets().next().cloned();
        let aws = self.kind()?.adopt_buckets(self, &mut backup)?;
        let mut open = self.places.open.clone();
        // Without a rehearsal of client.js, the credentials are known only now.
        if let (Some(bucket), Some(aws), []) = (own_bucket, aws, &open[..]) {
            open.extend(Storage::at_aws(&bucket, &aws).map(Arc::new));
        }
        let images = (!open.is_empty()).then(|| StoredImages::new(open, &backup));

        // Save the chosen backup in `.disco/` before sending it.
        if !self.is_restored()
            && let Some((name, file)) = &self.places.chosen
        {
            std::fs::create_dir_all(self.context.file(CHOSEN))
                .and_then(|()| replace_file(&self.context.file(name), file, 0o600))
                .context("cannot save the backup in .disco")?;
        }
        match &mut self.drill {
            Some(drill) => drill.volumes = backup.state.make_drill(),
            None => self.adopt_files(&mut backup, images.as_ref()),
        }

        let sent = self.cluster_client()?.restore(&codec::encode(&backup), nodes).await;
        self.end(STEP, sent.context("the cluster does not accept the backup"), |()| String::new())?;
        self.context.set_mark(RESTORING, false)?;

        // Store the buckets' new access keys as secrets.
        for (SecretName { project, name }, key) in std::mem::take(&mut self.places.new_keys) {
            let set = Change::SecretSet(v1::SecretSet { name, value: key.as_bytes().into() });
            let written = self.cluster_client()?.change(&project, set).await;
            written.context("the cluster does not accept the bucket's new access key")?;
        }

        (self.backup, self.restored) =
            (None, Some(RestoreSource { state: backup.state, images: images.map(Arc::new) }));
        self.progress.line("the cluster has the services, keys and secrets of the backup");
        Ok(())
    }

    /// Lets the new nodes read the folders of these clusters, and write beside them.
    pub fn hand_over_places(&self, clusters: &BTreeSet<ClusterId>) {
        if self.drill.is_some() {
            return;
        }
        for place in &self.places.open {
            if let Err(error) = clusters.iter().try_for_each(|cluster| place.hand_over(*cluster)) {
                self.out.say(format!(
                    "warning: the user disco may be unable to read the backups: {}",
                    plain(&error.to_string())
                ));
            }
        }
    }

    /// Chooses the files for each restored mount: the backup's files if they are complete,
    /// otherwise matching files from this folder.
    fn adopt_files(&self, backup: &mut ClusterBackup, stored: Option<&StoredImages>) {
        let own = modules::project(&self.context).ok();
        let mut checked = BTreeMap::new();
        let mut is_whole = |image| {
            *checked
                .entry(image)
                .or_insert_with(|| stored.is_some_and(|stored| stored.is_whole(image)))
        };
        let pushed = backup.state.images.clone();
        backup.adopt_files(|service, mount| {
            mount.packed.filter(|packed| is_whole(packed.image)).or_else(|| {
                // Files that cannot be packed are reported when they are sent.
                let here = own
                    .as_ref()?
                    .owns(service)
                    .then(|| PackedFiles::of(&self.context.folder, mount.written_path()))?
                    .ok()??;
                let digests = here.digests;
                if here.matches(mount) { Some(digests) } else { None }
            })
        });
        // An earlier version of a service must not take a name away from files that the bucket has.
        for (name, image) in pushed
            .into_iter()
            .flatten()
            .filter(|(_, image)| checked.get(&image.digest) == Some(&true))
        {
            backup.state.images.get_or_insert_default().insert(name, image);
        }
    }

    /// Whether this folder's cluster was restored from a backup.
    pub fn is_restored(&self) -> bool {
        self.settled.as_ref().is_some_and(|settled| settled.journal.has_done(STEP))
    }
}
