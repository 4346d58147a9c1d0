//! Translates the name by which a user knows a volume into its name in the cluster.
//!
//! For example, the volume `rows` of the Compose stack `shop` is `shop_rows` in Docker, and
//! `shop-rows` in the cluster. The user may type any of these, or a mounted path like `./data`.
//! If a volume has exactly the typed name, it takes precedence, even if it is in the trash.

use super::lookup::{find, find_trashed};
use crate::{
    cluster::taken_over,
    commands::session::ClusterSession,
    terminal::message::{Failure, FailureContext as _},
};
use disco_compose::{Stack, full_name, mounts_of, plain_path};
use disco_model::{
    base::per_node,
    volumes::local_files::{unique_volume_name, volume_name},
};
use proto::v1;
use std::collections::BTreeSet;

impl ClusterSession {
    /// Translates the name that the user has `typed` into the name of an existing volume in the
    /// project.
    ///
    /// `rows` and Docker's `shop_rows` mean the volume `shop-rows` of this folder's Compose file,
    /// and `rows.7` means `shop-rows.7` in the trash.
    ///
    /// # Errors
    /// Several stacks have such a volume, or no node answers.
    pub async fn volume_name(&mut self, typed: &str) -> Result<String, Failure> {
        if typed.starts_with("./") {
            return self.volume_at(typed).await;
        }

        let stacks = self.declared().stacks;
        let mut candidates = declared_names(&stacks, typed);
        if candidates.is_empty()
            && let Some((name, number)) = typed.rsplit_once('.')
            && number.parse::<u64>().is_ok()
        {
            candidates
                .extend(declared_names(&stacks, name).iter().map(|it| format!("{it}.{number}")));
        }
        if candidates.is_empty() {
            return Ok(typed.into());
        }

        let project = self.project()?;
        let status = self.volume_status().await?;
        // A volume with exactly the typed name wins, even if only its backups are left
        // (`left_copies`), or if it is in the trash (`given_up_volumes`).
        let exact = find(&status.volumes, &project, typed)
            .or(find(&status.left_copies, &project, typed))
            .or(find_trashed(&status.given_up_volumes, &project, typed));
        if exact.is_some() { Ok(typed.into()) } else { only_one(candidates, typed) }
    }

    /// Like [`Self::volume_name`], for a volume that gets new data and need not exist yet. Removed
    /// volumes do not count here.
    pub(super) async fn target_volume_name(&mut self, typed: &str) -> Result<String, Failure> {
        let status = self.volume_status().await?;
        if find(&status.volumes, &self.project()?, typed).is_some() {
            return Ok(typed.into());
        }
        only_one(declared_names(&self.declared().stacks, typed), typed)
    }

    /// Returns the cluster's name for the data behind a path like `./data`. That is an absolute
    /// path if the node mounts a folder directly, and a volume's name if the folder was uploaded.
    async fn volume_at(&mut self, path: &str) -> Result<String, Failure> {
        let project = self.project()?;

        // A stack that was migrated from Docker keeps using its old folders on the server. The
        // cluster has a record of each migration, which maps relative paths to those folders.
        let records = taken_over::read_all(&mut self.client, &project).await;
        let mut records = records.context("cannot inspect the project")?;
        // Keep only the records of this folder's stacks. `stack_services` maps each service to its
        // stack.
        let declared = self.declared();
        let stacks_of_this_folder = || declared.stack_services.values();
        records.retain(|record| stacks_of_this_folder().any(|stack| *stack == record.stack));
        if let Some(node_path) = records.iter().find_map(|record| record.folder_for(path)) {
            return Ok(node_path.display().to_string());
        }

        // Otherwise see which of the possible names the cluster knows. A removed volume counts
        // if it still has backups.
        let status = self.volume_status().await?;
        let bind_mount = plain_path(&self.context.folder.join(path)).display().to_string();
        let path = path.trim_end_matches('/');
        let removed_volumes = &status.left_copies;
        let exists = |full: &str| {
            status.volumes.iter().chain(removed_volumes).any(|volume| volume.name == full)
        };
        let services = declared.stacks.iter().flat_map(|stack| &stack.services);
        let mounted = services.flat_map(|(_, options)| mounts_of(options)).map(|(it, _)| it);
        let uploaded = uploaded_volume(path, mounted, |name| exists(&project.full_name(name)));
        Ok(if exists(&bind_mount) { bind_mount } else { uploaded.unwrap_or(bind_mount) })
    }

    async fn volume_status(&mut self) -> Result<v1::Status, Failure> {
        self.client.status(false).await.context("cannot list the volumes")
    }
}

/// Returns the volume of the uploaded `path`, if it `exists`. A path with letters outside ASCII may
/// have its plain name, unless another of the `mounted` sources has that.
fn uploaded_volume<'a>(
    path: &str,
    mut mounted: impl Iterator<Item = &'a str>,
    exists: impl Fn(&str) -> bool,
) -> Option<String> {
    let (unique, plain) = (unique_volume_name(path), volume_name(path));
    if exists(&unique) {
        return Some(unique);
    }
    let is_of_other_path = mounted.any(|other| {
        let own_name = unique_volume_name(other);
        other != path && volume_name(other) == plain && (own_name == plain || !exists(&own_name))
    });
    (exists(&plain) && !is_of_other_path).then_some(plain)
}

/// Returns the cluster's names of all volumes in `stacks` that the user may mean by `typed`. That
/// can be a volume's key in its Compose file, or the name that Docker would give it.
fn declared_names(stacks: &[Stack], typed: &str) -> BTreeSet<String> {
    if let Some((typed, node)) = per_node::split(typed) {
        return declared_names(stacks, typed).iter().map(|name| format!("{name}@{node}")).collect();
    }
    let mut names = BTreeSet::new();
    for stack in stacks {
        for (key, fields) in stack.document["volumes"].as_object().into_iter().flatten() {
            // Docker calls a volume `STACK_KEY`, unless it has an explicit name or is external.
            let is_external = fields["external"] == true || fields["external"].is_object();
            let explicit_name = fields["external"]["name"].as_str().or(fields["name"].as_str());
            let explicit_name = explicit_name.or(is_external.then_some(key));
            let in_docker = explicit_name.map_or(format!("{}_{key}", stack.name), Into::into);
            if typed == key || typed == in_docker {
                let in_cluster = match explicit_name {
                    // The cluster's volume names have no dots, because `NAME.NUMBER` means a volume in
                    // the trash.
                    Some(name) => name.replace('.', "-"),
                    None => full_name(&stack.name, key),
                };
                names.insert(in_cluster);
            }
        }
    }
    names
}

/// Returns the only candidate, or the typed name if there is none.
fn only_one(mut candidates: BTreeSet<String>, typed: &str) -> Result<String, Failure> {
    if candidates.len() > 1 {
        return Err(Failure::negative(format!("several stacks have a volume `{typed}`"))
            .hint(format!("name one: {}", Vec::from_iter(candidates).join(", "))));
    }
    Ok(candidates.pop_first().unwrap_or_else(|| typed.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_never_means_the_volume_of_another_mounted_path() {
        let own = unique_volume_name("./文書");
        let find = |path, volumes: &[&str]| {
            uploaded_volume(path, ["./写真", "./文書"].into_iter(), |name| {
                volumes.contains(&name)
            })
        };
        assert_eq!(find("./写真", &["__", &own]).as_deref(), Some("__"));
        assert_eq!(find("./文書", &["__", &own]).as_deref(), Some(&*own));
        assert_eq!(find("./文書", &["__"]), None);
        assert_eq!(find("./data", &["data"]).as_deref(), Some("data"));
    }
}
