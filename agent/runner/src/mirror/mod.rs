//! A volume with a mirror (`model::volumes::mirror`): carries out the leader's steps.
//!
//! The layers are the volume's file, a loop device, DRBD, and the file system. Only the kernel knows
//! what is attached: the name of a DRBD resource has the volume's number and the attachment. So a
//! restart of the runner forgets nothing, and a reboot leaves nothing behind.

mod drbd;
mod files;
mod tunnel;

pub use tunnel::TunnelOrder;

use crate::{
    container::volumes::folders,
    record,
    storage::{
        device, loop_volume,
        paths::{self, COPY_LOCK, MIRROR, beside, try_lock},
        resize,
    },
};
use disco_model::{
    base::codec,
    services::runner::{NodeInfo, VOLUMES},
    volumes::mirror::{
        MirrorAnswer, MirrorDisk, MirrorLink, MirrorOrder, MirrorStatus, MirrorStep, MirrorSupport,
    },
};
use disco_os::{process, syscall};
use drbd::Resource;
use files::Note;
use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    mem,
    os::unix::{ffi::OsStrExt, fs::DirBuilderExt},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

/// How long a step waits for the last unmount, or for a connection.
const PATIENCE: Duration = Duration::from_secs(8);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// Sends SIGKILL to all processes of a task, and does not wait.
pub(crate) type Kill = fn(&record::TaskFile) -> io::Result<()>;

/// Does not load the module.
pub fn support() -> MirrorSupport {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let folder = Path::new("/lib/modules").join(release).join("kernel/drivers/block/drbd");
    match (syscall::effective_uid(), drbd::is_loaded() || folder.exists()) {
        (0, true) if drbd::is_loaded() && drbd::check().is_err() => MirrorSupport::Unusable,
        (0, true) => MirrorSupport::Ready,
        (0, false) => MirrorSupport::LacksModule,
        _ => MirrorSupport::LacksRoot,
    }
}

/// An order, with what this node knows of its volume.
struct Work<'a> {
    runner: &'a Path,
    path: PathBuf,
    /// The resource's name, without the attachment.
    prefix: String,
    order: &'a MirrorOrder,
    note: Note,
    kill: Kill,
}

/// Takes the step, unless the order is outdated, and reports the status. `daemon`: its data dir,
/// user and group. Blocks for seconds, or for as long as a change of `size` takes.
///
/// # Errors
/// The status is not known. The message is meant for the user.
pub(crate) fn carry_out(
    runner: &Path,
    node: &NodeInfo,
    daemon: (String, (u32, u32)),
    order: &MirrorOrder,
    kill: Kill,
) -> io::Result<MirrorAnswer> {
    device::provide(&runner.join(VOLUMES), node.volumes_device.as_deref())
        .map_err(|error| io::Error::other(String::from(error)))?;
    let path = folders::path_of(runner, node.cluster, &order.name, order.number)
        .map_err(io::Error::other)?;
    DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(&path))?;
    let note = Note::open(&path, order.number)?;
    let prefix = format!("{}{}-{}-", prefix_of(runner), node.cluster, order.number);
    let mut work = Work { runner, path, prefix, order, note, kill };
    // The step follows also a failed flush, because it may be the one that detaches the disk.
    let flushed = work.flush_resync();
    let done = work.take_step(daemon).and(flushed);
    let status = work.status()?;
    // A read that hangs must not hold the lock against later orders.
    drop(work.note);
    let read =
        |at| files::checksums(&work.path, at, order.bytes).map_err(|error| error.to_string());
    let checksums = order.checksums_at.map(read);
    Ok(MirrorAnswer { status, failure: done.err().map(|error| error.to_string()), checksums })
}

/// Returns the prefix of this node's DRBD resource names. The prefix differs for each runner,
/// because several nodes may share a kernel.
fn prefix_of(runner: &Path) -> String {
    format!("disco-{:x}-", codec::fingerprint(runner.as_os_str().as_bytes()))
}

impl Work<'_> {
    fn resource(&self) -> io::Result<Option<Resource>> {
        Ok(drbd::resources()?.into_iter().find(|one| one.name.starts_with(&self.prefix)))
    }

    fn attached(&self) -> io::Result<Resource> {
        self.resource()?
            .ok_or_else(|| io::Error::other("the volume's file is not attached to DRBD"))
    }

    fn status(&self) -> io::Result<MirrorStatus> {
        let status = match self.resource()? {
            Some(Resource { name, mut status, .. }) => {
                // The resync has ended since `flush_resync` looked.
                if status.link == MirrorLink::Connected && self.note.resync_from.is_some() {
                    status.link = MirrorLink::Syncing;
                }
                MirrorStatus { attachment: name[self.prefix.len()..].parse().ok(), ..status }
            }
            None => MirrorStatus {
                disk: files::disk(&self.path, &self.note)?,
                lacks_file: !self.path.try_exists()?,
                ..MirrorStatus::default()
            },
        };
        let is_loaded = Some(status.attachment.is_some() || drbd::check().is_ok());
        Ok(MirrorStatus { pairing: self.note.pairing, is_loaded, ..status }.stamped(self.steps()?))
    }

    fn steps(&self) -> io::Result<u64> {
        Ok(codec::fingerprint_of(&(process::boot()?, self.note.steps)))
    }

    /// Flushes the data of a finished resync to disk. DRBD ends a resync without a flush, and a
    /// file system may forget new blocks until its next journal commit. So a mirror reports
    /// `Connected` only after this.
    fn flush_resync(&mut self) -> io::Result<()> {
        if self.note.resync_from.is_none() {
            return Ok(());
        }
        // Read first, so that it is not newer than what the flush covers.
        let generation = files::generation(&self.path);
        let Some(resource) = self.resource()?.filter(|one| one.status.is_whole()) else {
            return Ok(());
        };
        let from = match resource.status.link {
            MirrorLink::Syncing => return Ok(()),
            MirrorLink::Connected => None,
            // The writer may have died just after the resync, and then this is the only copy.
            MirrorLink::StandAlone | MirrorLink::Unconnected => Some(generation?),
        };
        if from == self.note.resync_from { Ok(()) } else { self.flush(from) }
    }

    /// Brings the attached file to the disk, and then sets `Note::resync_from`.
    fn flush(&mut self, resync_from: Option<u64>) -> io::Result<()> {
        if let Err(error) = File::open(&self.path)?.sync_all() {
            // A second attempt would succeed, without the blocks.
            self.attached()?.fail_disk()?;
            return Err(error);
        }
        let before = mem::replace(&mut self.note.resync_from, resync_from);
        self.note.write().inspect_err(|_| self.note.resync_from = before)
    }

    fn take_step(&mut self, daemon: (String, (u32, u32))) -> io::Result<()> {
        use MirrorStep::*;
        let (order, status) = (self.order, self.status()?);
        let acts = order.step != Look;
        if acts && !order.is_current(self.note.turn, &status) {
            // The answer has the status for a new order.
            return Ok(());
        }

        if acts || order.turn > self.note.turn {
            self.note.turn = self.note.turn.max(order.turn);
            self.note.steps += u64::from(acts);
            // A node whose disk fails must still be able to stop.
            let stops = matches!(order.step, Look | Disconnect | Detach);
            self.note.write().or_else(|error| if stops { Ok(()) } else { Err(error) })?;
        }

        let resource = self.resource()?;
        let path = &self.path;
        match order.step {
            Look => Ok(()),
            Load => drbd::load(),
            Adopt | Create | Write => self.write(status),
            Listen => {
                self.listen(status)?;
                self.flush(Some(files::generation(&self.path)?))?;
                self.connect(daemon)
            }
            Connect => files::reserve(path, order.bytes).and_then(|()| self.connect(daemon)),
            Disconnect => {
                resource.map_or(Ok(()), |one| one.disconnect())?;
                // A mirror was not asked to flush each time that the writer was.
                if status.is_primary { Ok(()) } else { File::open(path)?.sync_all() }
            }
            Demote => self.demote(),
            Detach => resource.map_or(Ok(()), |one| detach(self.runner, &one, self.kill)),
            Release => self.demote().and_then(|()| forget(path)),
            // The file goes first, because without its metadata it would look like a volume.
            Delete => {
                resource.map_or(Ok(()), |one| detach(self.runner, &one, self.kill))?;
                paths::delete(path).and_then(|()| process::sync_folder_of(path))
            }
        }
    }

    fn attach(&self) -> io::Result<()> {
        drbd::load()?;
        let data = loop_volume::bind(&self.path)?;
        files::clean_metadata(&self.path)?;
        let metadata = loop_volume::bind(&beside(&self.path, MIRROR))?;
        let name = format!("{}{}", self.prefix, self.steps()?);
        let (data_name, metadata_name) = (paths::of_open(&data)?, paths::of_open(&metadata)?);
        let bytes = self.order.bytes / 4096 * 4096;
        Resource::attach(
            &name,
            &data_name.to_string_lossy(),
            &metadata_name.to_string_lossy(),
            bytes,
        )
    }

    fn write(&mut self, status: MirrorStatus) -> io::Result<()> {
        let (path, order) = (&self.path, self.order);
        let is_first = order.step != MirrorStep::Write;
        if !status.is_whole() && !is_first || !path.exists() && order.step != MirrorStep::Create {
            return Err(io::Error::other(format!(
                "{} is missing or incomplete: `disco volume restore` restores a backup",
                path.display()
            )));
        }
        if status.attachment.is_none() {
            if is_first {
                drbd::load()?;
                forget(path)?;
                stop_copy(path)?;
                resize::prepare_now(path, Some(order.bytes), Some((self.runner, order.number)))?;
                files::reset_metadata(path, order.bytes)?;
            }
            self.attach()?;
        }
        if self.note.resync_from.is_some() {
            self.flush(None)?;
        }
        if !status.is_primary {
            self.attached()?.promote()?;
        }
        let resource = self.attached()?;
        if resource.status.is_frozen { resource.resume() } else { Ok(()) }
    }

    fn listen(&self, status: MirrorStatus) -> io::Result<()> {
        let is_known = status.knows_missing_blocks(self.order.pairing);
        match self.resource()? {
            Some(resource) if is_known => return resource.disconnect(),
            Some(resource) => detach(self.runner, &resource, self.kill)?,
            None => {}
        }
        // Metadata for a file that has gone would hide that all its blocks are missing.
        if !is_known
            || fs::metadata(&self.path).ok().map(|file| file.len()) != Some(self.order.bytes)
        {
            files::reset_metadata(&self.path, self.order.bytes)?;
        }
        files::reserve(&self.path, self.order.bytes)?;
        self.attach()
    }

    fn connect(&mut self, (folder, user): (String, (u32, u32))) -> io::Result<()> {
        let (order, resource) = (self.order, self.attached()?);
        let peer = order.peer.clone().ok_or(ErrorKind::InvalidInput)?;
        self.note.pairing = order.pairing;
        self.note.write()?;
        let is_writer = order.step == MirrorStep::Connect;
        let (own, other) = tunnel::addresses(resource.minor, self.note.steps);
        let kernel = if is_writer { other } else { own }.to_string();
        let tunnel = TunnelOrder { folder, user, number: order.number, peer, kernel, is_writer };
        tunnel::start(&tunnel)?;
        resource.connect((own, other), &tunnel.peer.secret, !is_writer)?;
        patiently(|| match self.attached()?.status.link {
            MirrorLink::Unconnected | MirrorLink::StandAlone if is_writer => {
                Err(io::Error::new(ErrorKind::ResourceBusy, "DRBD does not connect: see `dmesg`"))
            }
            _ => Ok(()),
        })
    }

    fn demote(&self) -> io::Result<()> {
        stop_copy(&self.path)?;
        self.resource()?.map_or(Ok(()), |resource| demote(&resource))
    }
}

/// Makes the file an ordinary volume.
fn forget(path: &Path) -> io::Result<()> {
    paths::remove(&beside(path, MIRROR)).and_then(|()| process::sync_folder_of(path))
}

/// Asks a running backup of the volume to stop, because it may keep the volume mounted for hours.
/// See `is_awaited`.
fn stop_copy(path: &Path) -> io::Result<()> {
    match try_lock(&beside(path, COPY_LOCK))? {
        (lock, false) => lock.set_len(1),
        _ => Ok(()),
    }
}

fn demote(resource: &Resource) -> io::Result<()> {
    if resource.status.is_primary {
        patiently(|| resource.demote())?;
    }
    resource.disconnect()?;
    patiently(|| drbd::down(&resource.name))
}

/// Ends a resource, whatever uses it. No task learns the result of a frozen write: a resume lets
/// DRBD report success for what only this node has.
fn detach(runner: &Path, resource: &Resource, kill: Kill) -> io::Result<()> {
    if resource.status.is_primary {
        let number = resource.name.rsplit('-').nth(1).and_then(|number| number.parse().ok());
        let uses = |task: &&record::TaskFile| {
            task.exit.is_none() && number.is_some_and(|number| task.order.volumes.contains(&number))
        };
        record::all_in(runner)?.iter().filter(uses).try_for_each(kill)?;
        resource.disconnect()?;
        if resource.status.disk != MirrorDisk::Failed {
            resource.fail_disk()?;
        }
        resource.resume()?;
        patiently(|| resource.demote())?;
    } else {
        resource.disconnect()?;
    }
    patiently(|| drbd::down(&resource.name))
}

/// Ends this node's resources when its daemon has gone for good. While `tasks_run`, only the frozen
/// ones: nobody would resume them, so their tasks could never end.
pub(crate) fn stop_all(runner: &Path, tasks_run: bool, kill: Kill) {
    let own = drbd::resources().unwrap_or_default().into_iter();
    for resource in own.filter(|one| one.name.starts_with(&prefix_of(runner))) {
        let stopped = match (resource.status.is_frozen, tasks_run) {
            (true, _) => detach(runner, &resource, kill),
            // This spares the next start a check of all blocks.
            (false, false) => demote(&resource),
            (false, true) => Ok(()),
        };
        if let Err(error) = stopped {
            log::warn!("cannot stop the DRBD resource {}: {error}", resource.name);
        }
    }
}

fn patiently(attempt: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(error) if error.kind() == ErrorKind::ResourceBusy && began.elapsed() < PATIENCE => {
                thread::sleep(LOOK_AGAIN)
            }
            result => return result,
        }
    }
}
