//! The bucket of `to: "s3"`. Only the first project names it, because its folder makes the bucket
//! and lets the nodes use it.

use crate::logic::state::State;
use disco_model::{
    projects::{project::ProjectName, script::Declaration},
    volumes::backup_options::Bucket,
};

impl State {
    fn own_bucket(&self, project: &ProjectName) -> Option<&Bucket> {
        self.script_of(project)?.backups.as_ref()?.own_bucket()
    }

    /// Another project takes the bucket of the first one, and keeps it if the first one no longer
    /// uses it.
    fn shared_bucket(&self, project: &ProjectName) -> Option<&Bucket> {
        self.own_bucket(&ProjectName::FIRST).or_else(|| self.own_bucket(project))
    }

    pub(super) fn share_own_bucket(&self, project: &ProjectName, declaration: &mut Declaration) {
        let declared = declaration
            .backups
            .as_mut()
            .and_then(|backups| backups.bucket.as_mut())
            .filter(|bucket| bucket.uses_role());
        if let Some((declared, shared)) =
            declared.zip(self.shared_bucket(project)).filter(|_| !project.is_first())
        {
            declared.clone_from(shared);
        }
    }

    pub(in crate::logic::state) fn check_own_bucket(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<(), String> {
        match declaration.own_bucket() {
            Some(bucket) if !project.is_first() && self.shared_bucket(project) != Some(bucket) => {
                Err("`to: \"s3\"` needs the cluster's bucket: first apply cluster.backups({ to: \
                     \"s3\" }) in the folder with client.js"
                    .into())
            }
            _ => Ok(()),
        }
    }
}
