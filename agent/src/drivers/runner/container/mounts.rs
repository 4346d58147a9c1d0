//! Attaches volumes and folders of the node to a container.

use super::{
    cover::hide,
    plan::{Attached, Places, Source},
    trouble::cannot,
    volumes::{self, Unfilled},
};
use crate::{
    drivers::{runner::layers, syscall::restrict_mounts},
    model::container::CONTENT,
};
use rustix::{
    fs::{CWD, Mode, OFlags},
    mount::{MoveMountFlags, OpenTreeFlags, mount_bind, move_mount, open_tree},
};
use std::{
    fs,
    os::fd::{AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

/// A subfolder of the task's folder. It holds private copies of the files that the container may change.
pub const COPIES: &str = "copies";

/// A mount whose source on the node has been opened.
pub struct Open<'a> {
    mount: &'a Attached,
    source: Opened,
}

impl Open<'_> {
    /// Where it will be in the container.
    pub fn path(&self) -> &str {
        &self.mount.path
    }
}

enum Opened {
    Tree {
        tree: OwnedFd,
        is_folder: bool,
        /// Parts that the container must not see, relative to the source.
        hidden: Vec<PathBuf>,
        unfilled: Option<New>,
    },
    Image,
}

/// A new volume.
struct New {
    volume: Unfilled,
    /// A second mount of the volume, through which it is filled.
    seen: OwnedFd,
    /// The folder from which the volume is filled. `None`: it is filled from the image.
    content: Option<OwnedFd>,
}

/// The folders that belong to a runner and its daemon. They hold keys, and sockets that give full control of the node.
pub fn own_folders(folder: &Path, logs: &Path, socket: &Path) -> Vec<PathBuf> {
    // On a developer's machine, the folder `.disco` also has the keys of the other nodes and of the administrator.
    let project = folder.ancestors().find(|around| around.ends_with(".disco"));
    // The logs are in the folder with the daemon's data.
    let own = [Some(folder), logs.parent(), socket.parent(), Some(Path::new("/etc/disco")), project];
    // Keep a path even if it cannot be resolved, because the folder may be created later.
    let mut own: Vec<PathBuf> = own.into_iter().flatten().map(|path| fs::canonicalize(path).unwrap_or(path.to_owned())).collect();
    own.sort();
    own.dedup();
    own
}

/// Opens the sources of all mounts. Call it before `pivot_root`.
pub fn open<'a>(mounts: &'a [Attached], places: &Places) -> Result<Vec<Open<'a>>, String> {
    let mut sorted: Vec<&Attached> = mounts.iter().collect();
    // Opening a new volume locks it. Sort the mounts, so that all containers take these locks in the same order and cannot deadlock.
    sorted.sort_by(|one, other| one.source.cmp(&other.source));
    let (mut opened, mut last) = (Vec::new(), None::<(&Source, OwnedFd)>);
    for mount in sorted {
        let source = match &mount.source {
            source if last.as_ref().is_some_and(|(last, _)| *last == source) => {
                let tree = tree(&last.as_ref().expect("it was just compared").1)?;
                Opened::Tree { tree, is_folder: true, hidden: Vec::new(), unfilled: None }
            }
            Source::Volume { project, name } => {
                let (folder, unfilled) = volumes::open(&places.volumes, project, name)?;
                let content = || mount.filled_from.as_ref().map(|layer| tree(&content_of(places, layer)?)).transpose();
                let unfilled =
                    unfilled.map(|volume| Ok::<_, String>(New { volume, seen: tree(&folder)?, content: content()? })).transpose()?;
                let tree = tree(&folder)?;
                last = Some((&mount.source, folder));
                Opened::Tree { tree, is_folder: true, hidden: Vec::new(), unfilled }
            }
            Source::Node(path) => of_node(Path::new(path), &places.own)?,
            Source::Layer(layer) => of_layer(places, layer, mount)?,
            Source::Image => Opened::Image,
        };
        opened.push(Open { mount, source });
    }
    // As in the plan: outer folders come first.
    opened.sort_by_key(|open| mounts.iter().position(|mount| mount == open.mount));
    Ok(opened)
}

/// Opens the file or folder that a layer holds. The layer was packed from local files next to cluster.js.
fn content_of(places: &Places, layer: &str) -> Result<OwnedFd, String> {
    let path = format!("{}/{}/{layer}/{CONTENT}", places.runner, layers::FOLDER);
    let opened = rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
    opened.map_err(|_| format!("layer {layer} with its files is not on this node: start the task again"))
}

/// Layers are shared between containers. So if the mount is writable, the container gets its own copy of the file. The copy is deleted with
/// the container.
fn of_layer(places: &Places, layer: &str, mount: &Attached) -> Result<Opened, String> {
    let mut content = content_of(places, layer)?;
    let (own, path) = (format!("/proc/self/fd/{}", content.as_raw_fd()), &mount.path);
    let is_folder = Path::new(&own).is_dir();
    if !mount.read_only {
        if is_folder {
            return Err(format!("the folder for {path} can only be attached with `:ro`"));
        }
        let folder = format!("{}/{COPIES}", places.task);
        // `/a/b` and `/a_b` must get different names.
        let copy = format!("{folder}/{}", path.replace('_', "_u").replace('/', "_s"));
        let copied = fs::create_dir_all(&folder).and_then(|()| fs::copy(&own, &copy));
        copied.map_err(cannot(format!("copy the file for {path}")))?;
        content = rustix::fs::open(copy, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(cannot("open it"))?;
    }
    Ok(Opened::Tree { tree: tree(&content)?, is_folder, hidden: Vec::new(), unfilled: None })
}

fn of_node(path: &Path, own: &[String]) -> Result<Opened, String> {
    let shown = path.display();
    if !path.exists() {
        // The missing folder will be created. First check that it would not be inside one of Disco's own folders.
        let above = path.ancestors().find(|above| above.exists()).and_then(|above| above.canonicalize().ok());
        refuse_own(&above.unwrap_or_default(), own, path)?;
        fs::create_dir_all(path).map_err(cannot(format!("make the folder {shown} on this node")))?;
    }
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let source = rustix::fs::open(path, flags, Mode::empty()).map_err(cannot(format!("open {shown} on this node")))?;
    // Check the real path of the open descriptor. If we checked the path before opening it, its target could change in between.
    let real = fs::read_link(format!("/proc/self/fd/{}", source.as_raw_fd())).map_err(cannot(format!("find {shown}")))?;
    refuse_own(&real, own, path)?;
    let hidden = own.iter().filter_map(|own| Path::new(own).strip_prefix(&real).ok()).map(Path::to_owned).collect();
    Ok(Opened::Tree { tree: tree(&source)?, is_folder: real.is_dir(), hidden, unfilled: None })
}

fn refuse_own(real: &Path, own: &[String], path: &Path) -> Result<(), String> {
    match own.iter().find(|own| real.starts_with(own)) {
        Some(own) => Err(format!("{} is in {own}, which holds the keys of this node: no container can get it", path.display())),
        None => Ok(()),
    }
}

/// Copies the mount of a folder or file, with the mounts below it.
fn tree(source: &OwnedFd) -> Result<OwnedFd, String> {
    let copy = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    open_tree(source, "", copy | OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE).map_err(cannot("copy a mount of this node"))
}

/// Fills a new volume, either with local files that were next to cluster.js, or with the files that the image has at the volume's path.
/// Call it after `pivot_root`, and before any mount is attached.
pub fn fill(open: &mut Open<'_>) -> Result<(), String> {
    match &mut open.source {
        Opened::Tree { unfilled, .. } => {
            unfilled.take().map_or(Ok(()), |new| new.volume.fill(&new.seen, Path::new(&open.mount.path), new.content))
        }
        Opened::Image => Ok(()),
    }
}

/// Attaches an open mount. Call it after `pivot_root`.
pub fn attach(open: Open<'_>) -> Result<(), String> {
    let Attached { path, read_only, .. } = open.mount;
    let Opened::Tree { tree, is_folder, hidden, .. } = open.source else {
        fs::create_dir_all(path).map_err(cannot(format!("make {path}")))?;
        return mount_bind(&**path, &**path).map_err(cannot(format!("keep {path} writable")));
    };
    make_place(Path::new(path), is_folder)?;
    // This needs Linux 5.12. Older kernels cannot make the submounts of a folder read-only.
    restrict_mounts(&tree, *read_only, false).map_err(cannot(format!("protect {path}")))?;
    // Follow a symbolic link at the target path, as Docker does. For example, /var/run is a link in many images.
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    move_mount(&tree, "", CWD, &**path, flags).map_err(cannot(format!("attach {path}")))?;
    hidden.iter().try_for_each(|inside| hide(&Path::new(path).join(inside).to_string_lossy()))
}

/// Creates a mount point (a folder or a file), if the image has none at this path.
pub fn make_place(path: &Path, is_folder: bool) -> Result<(), String> {
    if path.exists() {
        return match path.is_dir() == is_folder {
            true => Ok(()),
            false if is_folder => Err(format!("{} is a file in the image, so a folder cannot be attached there", path.display())),
            false => Err(format!("{} is a folder in the image, so a file cannot be attached there", path.display())),
        };
    }
    if path.is_symlink() {
        fs::remove_file(path).map_err(cannot(format!("replace the link {}, which leads nowhere", path.display())))?;
    }
    let around = path.parent().unwrap_or(Path::new("/"));
    let made = fs::create_dir_all(around).and_then(|()| if is_folder { fs::create_dir(path) } else { fs::write(path, "") });
    made.map_err(cannot(format!("make {}", path.display())))
}
