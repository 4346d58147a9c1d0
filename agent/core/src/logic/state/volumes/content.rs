//! Records what the nodes need to know to tell missing data from new data
//! (`model::volumes::presence`).
//!
//! A node cannot tell a new volume from one whose folder is gone, for example because a disk is not
//! mounted. So the cluster sets `is_filled` on a volume once a task has run with it, or once its
//! data has been copied from elsewhere, and tells the node which of a task's volumes are filled.
//!
//! A bind-mounted folder has one record, `FolderUse`, which alone decides how long the folder is
//! remembered. The nodes note where they have seen the folder. The cluster tells them when its record
//! has ended, and when a user has accepted that its data is missing.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{ids::NodeId, per_node},
    services::{
        container::{ContainerSpec, contains},
        image::is_database,
        service::ServiceSpec,
        service_record::ServiceRecord,
        task::{ProcessExit, TaskNumber, TaskRecord},
    },
    volumes::{presence::FolderOrder, shrinkage::EMPTY_BYTES_MAX, volume::VolumeRecord},
};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};

/// Where the images of well-known databases keep their data. These paths identify a database whose
/// image has another name, such as one that the project builds.
const DATABASE_FOLDERS: [&str; 15] = [
    "/var/lib/postgresql",
    "/home/postgres/pgdata",
    "/var/lib/mysql",
    "/data/db",
    "/var/opt/mssql",
    "/opt/oracle/oradata",
    "/cockroach/cockroach-data",
    "/var/lib/clickhouse",
    "/var/lib/cassandra",
    "/var/lib/scylla",
    "/var/lib/influxdb",
    "/var/lib/influxdb2",
    "/opt/couchdb/data",
    "/usr/share/elasticsearch/data",
    "/usr/share/opensearch/data",
];

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct FolderUses {
    #[n(0)]
    by_path: BTreeMap<String, FolderUse>,
    /// The last number that a `FolderOrder` has got.
    #[n(1)]
    last: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
struct FolderUse {
    #[n(0)]
    order: FolderOrder,
    /// The services that mount the path, or that were the last to do so.
    #[n(1)]
    services: BTreeSet<String>,
    /// The nodes that report files at the path, or that were the last to do so.
    #[n(2)]
    nodes: Vec<NodeId>,
    /// The last task that should use the path was refused, because some of its data is missing.
    #[n(3)]
    is_awaited: bool,
    /// Those of `services` that have run with the folder, also before `disco down` (feature level 15).
    #[n(4)]
    has_run: Option<BTreeSet<String>>,
}

impl FolderUse {
    /// Whether the services that were the last to mount the folder are all removed.
    fn is_down(&self, services: &BTreeMap<String, ServiceRecord>) -> bool {
        !self.services.iter().any(|name| services.contains_key(name))
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the numbers of the spec's volumes that have content. A node must treat a missing
    /// folder of such a volume as an error, instead of starting the task with an empty one.
    pub(in crate::logic::state) fn filled_volumes(&self, spec: &ServiceSpec) -> Vec<u64> {
        let volumes = spec.stateful_mounts().filter_map(|name| Some((name, self.volume(name)?)));

        // Until the upgrade that introduced the mark is finished, infer it from backups and tasks.
        let is_filled = |(name, volume): &(&str, &VolumeRecord)| {
            volume.is_filled.unwrap_or_else(|| {
                !self.allows(levels::FILLED_VOLUMES) && self.was_used(name, volume)
            })
        };
        volumes.filter(is_filled).map(|(_, volume)| volume.number).collect()
    }

    /// Returns, by number, the spec's volumes whose last backup had data, so that a node can notice
    /// if one is missing now. The value says whether the volume is missing even if it was merely
    /// emptied. Queues and caches empty their volumes every day, so that holds only for a database,
    /// and for a bind mount with backups.
    ///
    /// A volume with `backup: false` may be emptied at any time, and is left out. So is one on a
    /// device, which often only buffers data until it is sent.
    pub(in crate::logic::state) fn volumes_with_data(
        &self,
        spec: &ServiceSpec,
    ) -> BTreeMap<u64, bool> {
        let had_data = |name: &str| {
            let number = self.volume(name).filter(|volume| !self.is_on_device(volume))?.number;
            // Only volumes with regular backups count.
            self.volume_backup_options(name).every_ms?;
            let bytes = self.backed_up_bytes(number)?;
            let needs_files =
                bytes > EMPTY_BYTES_MAX && (name.starts_with('/') || self.holds_database(name));
            (bytes > 0).then_some((number, needs_files))
        };
        spec.stateful_mounts().filter_map(had_data).collect()
    }

    /// Whether a database writes to the volume. Its other services must then wait too, because the
    /// database would take their first file for its data.
    fn holds_database(&self, volume: &str) -> bool {
        let mut specs = self.services.values().flat_map(|service| service.specs.values());
        specs.any(|spec| spec.container.as_ref().is_some_and(|it| keeps_database_in(it, volume)))
    }

    /// Whether services mount the folder `path`, or did so until `disco down`.
    pub(in crate::logic) fn remembers_folder(&self, path: &str) -> bool {
        self.folder_uses().is_some_and(|uses| uses.by_path.contains_key(path))
    }

    /// Whether a task of `service` has run with the folder `path`, even if that task is gone.
    pub(in crate::logic) fn has_run_with_folder(&self, service: &str, path: &str) -> bool {
        let folder = self.folder_uses().and_then(|uses| uses.by_path.get(path));
        folder.and_then(|it| it.has_run.as_ref()).is_some_and(|it| it.contains(service))
    }

    /// Returns the value of `TaskOrder::folders` for a task of `spec`.
    pub(in crate::logic::state) fn folder_orders(
        &self,
        spec: &ServiceSpec,
    ) -> Option<BTreeMap<String, FolderOrder>> {
        let has_data = spec.stateful_mounts().chain(spec.data_folders()).next().is_some();
        if !has_data || !self.allows(levels::MISSING_DATA) {
            return None;
        }
        let all = self.folder_uses().into_iter().flat_map(|uses| &uses.by_path);
        let overlapping = all.filter(|(path, _)| overlaps_folder(spec, path));
        Some(overlapping.map(|(path, folder)| (path.clone(), folder.order)).collect())
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Carries out `disco volume accept`: the user takes the volume or the folder `name` as it is.
    ///
    /// Each step returns `None` if it has nothing to accept. The first step that has something
    /// decides, so that one command does not accept two different losses.
    pub(super) fn accept_data(&mut self, name: &str) -> CommandOutcome {
        self.accept_missing(name)
            .or_else(|| self.accept_folder(name))
            .or_else(|| self.accept_unfinished_import(name))
            .or_else(|| self.accept_copies(name))
            .unwrap_or_else(|| self.accept_loss(name))
    }

    /// Lets the nodes that have refused the folder `path` use it as it is. Returns `None` if no task
    /// has waited for it.
    fn accept_folder(&mut self, path: &str) -> Option<CommandOutcome> {
        // One of the two may end with a slash.
        let is_named = |folder: &str| contains(folder, path) && contains(path, folder);
        // A start on another node clears `is_awaited`, so also look at the tasks.
        let has_waiting_task = self.tasks.values().any(|task| {
            let waits = task.last_report.lacks_data() && !task.last_report.state.ended();
            waits && self.spec_of(task).is_some_and(|spec| overlaps_folder(spec, path))
        });
        let uses = self.volumes.as_mut()?.folders.as_mut()?;
        let mut outcome = None;
        for (name, folder) in &mut uses.by_path {
            if is_named(name) && (folder.is_awaited || has_waiting_task) {
                uses.last += 1;
                folder.order.accepted = uses.last;
                folder.nodes.clear();
                folder.is_awaited = false;
                outcome = Some(CommandOutcome::Done);
            }
        }
        outcome
    }

    fn folder_uses(&self) -> Option<&FolderUses> {
        self.volumes.as_ref()?.folders.as_ref()
    }

    /// Returns the nodes that were the last to report files at `path`.
    pub(in crate::logic::state) fn nodes_that_had_files(&self, path: &str) -> Vec<NodeId> {
        let folder = self.folder_uses().and_then(|uses| uses.by_path.get(path));
        folder.map(|folder| folder.nodes.clone()).unwrap_or_default()
    }

    /// Begins a record for each folder that a service newly mounts, and ends the record when an edit
    /// takes the folder's last mount from its service.
    ///
    /// Removing the services ends no record, because `disco down` is how people prepare work on a
    /// disk. Nor does an edit while a task waits for the data, because that would accept the loss.
    /// If there are too many unused records, only those of listed volumes stay.
    pub(in crate::logic::state) fn update_folder_uses(&mut self) {
        if !self.allows(levels::MISSING_DATA) {
            return;
        }
        let mut mounted: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for (service, spec) in self.specs_in_use() {
            for path in spec.data_folders() {
                mounted.entry(path).or_default().insert(service.name.clone());
            }
        }
        if mounted.is_empty() && self.folder_uses().is_none() {
            return;
        }

        let mut uses = self.folder_uses().cloned().unwrap_or_default();
        let has_room = uses.by_path.len() <= mounted.len() + self.capacity().volumes;
        let keeps_all = has_room && self.allows(levels::LASTING_FOLDERS);
        uses.by_path.retain(|path, folder| {
            let is_down =
                (keeps_all || self.volume(path).is_some()) && folder.is_down(&self.services);
            mounted.contains_key(path.as_str()) || is_down || (folder.is_awaited && has_room)
        });
        for (path, services) in mounted {
            let folder = uses.by_path.entry(path.into()).or_default();
            if folder.order.since == 0 {
                uses.last += 1;
                folder.order.since = uses.last;
            }
            folder.has_run.iter_mut().for_each(|it| it.retain(|name| services.contains(name)));
            folder.services = services;
            let has_files =
                |node: &NodeId| self.content_at(*node, path).is_some_and(|it| it.has_files);
            let nodes: Vec<NodeId> =
                self.nodes.ids_of_servers_and_devices().copied().filter(has_files).collect();
            if !nodes.is_empty() {
                folder.nodes = nodes;
            }
        }
        self.volumes.get_or_insert_default().folders = Some(uses);
    }

    /// Ends the record of the folder `path` for `disco volume rm`, unless it is in use or missing.
    pub(super) fn forget_folder(&mut self, path: &str) {
        if self.allows(levels::LASTING_FOLDERS)
            && let Some(uses) = self.volumes.as_mut().and_then(|it| it.folders.as_mut())
            && let Some(folder) = uses.by_path.get(path)
            && folder.is_down(&self.services)
            && !folder.is_awaited
        {
            uses.by_path.remove(path);
        }
    }

    /// Records whether the task waits for its data, or has started with it.
    pub(in crate::logic::state) fn note_missing_folders(&mut self, task: TaskNumber) {
        let Some(task) = self.tasks.get(&task) else { return };
        let is_awaited = task.last_report.lacks_data();
        let has_started =
            task.last_report.pid != 0 || task.last_report.exit == Some(ProcessExit::Code(0));
        if !task.should_run || (!is_awaited && !has_started) {
            return;
        }
        let node = task.node;
        let user =
            (!is_awaited && self.allows(levels::LASTING_FOLDERS)).then(|| task.service.clone());
        // A node starts a task on a folder without files only if that is no loss.
        let is_emptied =
            |path: &str| !is_awaited && self.content_at(node, path).is_some_and(|it| !it.has_files);
        let Some(spec) = self.spec_of(task) else { return };
        // The task may also wait for an overlapping folder of another service.
        let is_affected = |path: &&String| match is_awaited {
            true => overlaps_folder(spec, path),
            false => spec.data_folders().any(|own| own == path.as_str()),
        };
        let known = self.folder_uses().into_iter().flat_map(|uses| uses.by_path.keys());
        let paths: Vec<(String, bool)> =
            known.filter(is_affected).map(|path| (path.clone(), is_emptied(path))).collect();

        let Some(uses) = self.volumes.as_mut().and_then(|it| it.folders.as_mut()) else { return };
        for (path, is_emptied) in paths {
            let Some(folder) = uses.by_path.get_mut(&path) else { continue };
            folder.is_awaited = is_awaited;
            if let Some(service) = &user {
                folder.has_run.get_or_insert_default().insert(service.clone());
            }
            if is_emptied {
                folder.nodes.retain(|other| *other != node);
            }
        }
    }

    /// The value of `is_filled` for a volume that gets its name only after its data has arrived.
    pub(super) fn filled_flag_if_supported(&self) -> Option<bool> {
        self.allows(levels::FILLED_VOLUMES).then_some(true)
    }

    /// Records that the volumes of this task have content, if its program has run.
    pub(in crate::logic::state) fn mark_task_volumes_filled(&mut self, task: TaskNumber) {
        // All managers must compute the same state, so wait until the cluster is upgraded.
        if !self.allows(levels::FILLED_VOLUMES) {
            return;
        }
        let Some(task) = self.tasks.get(&task) else { return };

        // A task that was told to stop does not count, because the names of its volumes may belong
        // to new volumes by now.
        if !task.should_run || !may_have_written(task) {
            return;
        }
        let Some(service) = self.services.get(&task.service) else { return };
        let Some(spec) = service.specs.get(&task.version) else { return };
        let spec = self.spec_on(spec, task.node);
        let Some(volumes) = &mut self.volumes else { return };
        for name in spec.stateful_mounts() {
            if let Some(volume) = volumes.by_name.get_mut(name) {
                volume.is_filled = Some(true);
            }
        }
    }

    /// Whether a backup or a present task shows that the volume has content.
    pub(in crate::logic) fn was_used(&self, name: &str, volume: &VolumeRecord) -> bool {
        self.repositories_of(volume.number).any(|(_, repository)| repository.newest.is_some())
            || self.tasks_with(name).any(may_have_written)
    }

    /// The wanted tasks that use this volume.
    pub(in crate::logic) fn tasks_with<'a>(
        &'a self,
        volume: &'a str,
    ) -> impl Iterator<Item = &'a TaskRecord> {
        self.tasks.values().filter(move |task| {
            let spec = self
                .services
                .get(&task.service)
                .and_then(|service| service.specs.get(&task.version));
            task.should_run && spec.is_some_and(|spec| self.mounts_on(spec, task.node, volume))
        })
    }
}

/// Whether the task may have written to its volumes. A node fills a task's volumes before it
/// reports the task's process. A short job may end before that report is sent.
fn may_have_written(task: &TaskRecord) -> bool {
    task.started || task.last_report.pid != 0 || task.last_report.exit == Some(ProcessExit::Code(0))
}

/// Whether `container` is a database that writes to `volume`.
fn keeps_database_in(container: &ContainerSpec, volume: &str) -> bool {
    container.mounts.iter().any(|mount| {
        let is_data_folder = || DATABASE_FOLDERS.iter().any(|folder| contains(folder, &mount.path));
        !mount.read_only
            && mount.source.volume().is_some_and(|name| per_node::covers(name, volume))
            && (is_database(&container.image.name) || is_data_folder())
    })
}

/// Whether `path` is one of the spec's `data_folders`, or lies inside or around one.
fn overlaps_folder(spec: &ServiceSpec, path: &str) -> bool {
    spec.data_folders().any(|own| contains(own, path) || contains(path, own))
}
