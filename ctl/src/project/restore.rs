//! The one step that `disco restore` adds to a bootstrap: it sends the backup to the first node before more nodes join.

use crate::project::Project;
use crate::terminal::message::Failure;
use crate::terminal::text::plain;

/// The step's name in the journal. The step begins before the first machine is made, and is done when the cluster has the backup.
const STEP: &str = "restore";

#[derive(Clone)]
pub struct Backup {
    /// The id and the name of the cluster that was backed up.
    pub id: disco_model::ids::ClusterId,
    pub name: String,
    /// The decrypted file.
    pub content: Vec<u8>,
}

impl Project {
    /// Fails if the cluster name in client.js differs from the name in the backup, because the restored cluster.js contains the old name,
    /// and runs only in a cluster with that name.
    pub fn check_restored_name(&self, name: &str) -> Result<(), Failure> {
        let Some(wanted) = self.backup.as_ref().filter(|backup| backup.name != name).map(|backup| plain(&backup.name)) else {
            return Ok(());
        };
        Err(Failure::negative(format!("the backup is of cluster `{wanted}`, but client.js says `{name}`"))
            .hint("write the same name in client.js"))
    }

    /// Fails if the folder already has a cluster, unless a restore created that cluster.
    pub fn check_may_restore(&self) -> Result<(), Failure> {
        match &self.settled {
            Some(settled) if !settled.journal.is_new() && !self.is_restored() && !settled.journal.is_unfinished(STEP) => {
                Err(Failure::negative(format!("this folder has the cluster `{}` already", settled.cluster.name))
                    .because("a restore makes a new cluster")
                    .hint("use a new folder with the same client.js. Destroy this cluster only after the restore: it may have newer data"))
            }
            _ => Ok(()),
        }
    }

    /// Call this before the steps of client.js. A plain `disco bootstrap` must not continue an interrupted restore, because services would
    /// begin with empty volumes.
    ///
    /// # Errors
    /// A plain bootstrap finds an unfinished restore, or the journal cannot be written.
    pub fn begin_restore(&mut self) -> Result<(), Failure> {
        match (self.is_restored(), self.backup.is_some()) {
            (false, true) => self.begin(STEP),
            (false, false) if self.settled()?.journal.is_unfinished(STEP) => {
                Err(Failure::negative("the restore of this cluster has not finished")
                    .hint("`disco restore FILE` continues it, and `disco destroy` abandons it"))
            }
            _ => Ok(()),
        }
    }

    /// Sends the backup to the cluster, if this is a restore and the backup has not been sent yet. `nodes`: how many nodes the cluster is
    /// going to have.
    ///
    /// # Errors
    /// client.js has not created a node, or the cluster refuses the backup. A cluster accepts the backup only if the cluster is new or was
    /// restored from the same backup.
    pub async fn send_backup(&mut self, nodes: u32) -> Result<(), Failure> {
        let Some(Backup { content, .. }) = self.backup.clone() else { return Ok(()) };
        if self.client()?.is_none() {
            self.kind()?.ssh_install(self).await?;
        }
        let sent = self.cluster_client()?.restore(&content, nodes).await;
        self.end(STEP, sent.map_err(|e| e.failure("the cluster does not accept the backup")), |()| String::new())?;
        self.backup = None;
        self.progress.line("the cluster has the services, keys and secrets of the backup");
        Ok(())
    }

    /// Whether this folder's cluster was restored from a backup.
    pub fn is_restored(&self) -> bool {
        self.settled.as_ref().is_some_and(|settled| settled.journal.has_done(STEP))
    }
}
