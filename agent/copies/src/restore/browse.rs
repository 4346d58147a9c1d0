//! Reads one file or folder of a snapshot, without writing anything to a disk.

use super::{find_top_level_folder, headers, latest};
use crate::{
    Error, RepositorySecret, RepositoryStorage,
    format::{BlobKind, Id, Node, NodeKind, unix_mode, unquote},
    repository::{OnDamage, Repository, damaged},
    tree::TreeNodes,
};
use std::{
    collections::HashMap,
    ffi::OsStr,
    io::{self, Cursor, ErrorKind, Read},
    os::unix::ffi::OsStrExt,
    path::Path,
};

/// The maximum number of symbolic links that are followed in one path, as in Linux.
const LINKS_MAX: usize = 40;

/// Which files to read.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'a> {
    /// An id, its beginning, or `latest`.
    pub snapshot: &'a str,
    /// A folder of the snapshot. It counts as the root, also for links.
    pub folder: &'a str,
    /// A file or folder in it.
    pub path: &'a [u8],
    /// If `path` is a link, read what it leads to.
    pub follows_link: bool,
}

/// A file, folder or link in a snapshot.
#[derive(Clone, Debug)]
pub struct StoredFile {
    /// Empty for the selected file or folder. Otherwise the path below the selected folder,
    /// beginning with `/`.
    pub path: Vec<u8>,
    /// What it is.
    pub kind: StoredKind,
    /// As in chmod(2).
    pub mode: u32,
    /// The numbers of its user and group.
    pub owner: (u32, u32),
    /// Seconds since 1970.
    pub modified: i64,
    /// The length of its content.
    pub bytes: u64,
    /// Its extended attributes.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The kinds of [`StoredFile`].
#[derive(Clone, Debug)]
pub enum StoredKind {
    /// A plain file.
    File,
    /// A hard link to the file that was visited with this path.
    SameAs(Vec<u8>),
    /// A folder.
    Folder,
    /// A symbolic link, with its target.
    Link(Vec<u8>),
    /// A named pipe.
    Fifo,
}

type Visitor<'a> = &'a mut dyn FnMut(StoredFile, &mut dyn Read) -> io::Result<()>;

/// Calls `visit` for the selected file or folder and for everything below it, each folder before
/// its content. Only the file content that `visit` reads is fetched.
///
/// # Errors
/// [`Error::File`]: the snapshot lacks the path, or `visit` has failed. Others as for a restore.
pub fn browse(
    storage: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    selection: Selection,
    visit: Visitor,
) -> Result<(), Error> {
    // `folder` is a top-level folder of the snapshot, such as a volume. `path` lies inside it.
    let Selection { snapshot, folder, path, follows_link } = selection;
    // Do not read the repository's file `config`, so that damage to it does not matter.
    let mut repository = Repository::without_config(storage, secret);
    let id = match snapshot {
        "latest" => Some(latest(&mut repository)?.to_string()),
        _ => (repository.list("snapshots")?.iter())
            .map(|(id, _)| id.to_string())
            .find(|id| id.starts_with(snapshot)),
    };
    let id = id.ok_or_else(|| Error::Missing(format!("snapshot {snapshot}")))?;
    let tree = repository.snapshot(&id)?.tree;

    // The index says where each piece of data is stored. Skip damaged index files: at the first
    // failed lookup, `Browser` fills the gaps from the headers of the data files. `first_names`
    // will hold the first path of each file with several hard links.
    repository.load_index(OnDamage::Skip)?;
    let mut browser =
        Browser { repository, is_index_completed: false, first_names: HashMap::new() };
    // The next step bypasses `Browser`, so look up the root listing through it first. That repairs
    // the index if the listing is missing from it.
    browser.position(&tree)?;
    let root = find_top_level_folder(&mut browser.repository, &tree, folder)?
        .ok_or_else(|| Error::Missing(format!("folder `{folder}` in snapshot {id}")))?;

    let node = browser.find(root, path, follows_link)?;
    // Visited paths are relative to the selected one, so the walk starts with an empty path.
    browser.walk(&node, Vec::new(), path, visit)
}

struct Browser<'a> {
    repository: Repository<'a>,
    /// Whether the index has been completed with the packs that no index file lists.
    is_index_completed: bool,
    /// The first visited path of each file with several hard links, by device and inode.
    first_names: HashMap<(u64, u64), Vec<u8>>,
}

impl Browser<'_> {
    /// Returns the position of a blob in the index. The first time that a blob is missing,
    /// completes the index from the packs' headers.
    fn position(&mut self, id: &Id) -> Result<usize, Error> {
        // Perhaps only an index file is lost.
        if self.repository.position(id).is_err() && !self.is_index_completed {
            self.is_index_completed = true;
            headers::complete_index(&mut self.repository)?;
        }
        self.repository.position(id)
    }

    /// Reads the entries of a folder.
    fn content_of(&mut self, folder: &Node) -> Result<TreeNodes, Error> {
        let tree = folder.subtree.ok_or_else(|| damaged("a folder", "it has no list of files"))?;
        self.position(&tree)?;
        self.repository.nodes(&tree)
    }

    /// Finds the entry with this `name` in `folder`.
    fn child(&mut self, folder: &Node, name: &[u8]) -> Result<Option<Node>, Error> {
        for node in self.content_of(folder)? {
            let node = node?;
            if unquote(&node.name).is_some_and(|its_name| its_name == name) {
                return Ok(Some(node));
            }
        }
        Ok(None)
    }

    /// Resolves `path` to its node in the snapshot as the kernel would, if `root` were the root
    /// folder. Symbolic links on the way are followed, and one at the end only with `follows_link`.
    fn find(&mut self, root: Node, path: &[u8], follows_link: bool) -> Result<Node, Error> {
        let parts = |path: &[u8]| Vec::from_iter(path.rsplit(|byte| *byte == b'/').map(Vec::from));
        let fails = |kind: ErrorKind, reason: &str| failed(path, io::Error::new(kind, reason));

        // `pending` is a stack of the components still to resolve, with the next one on top.
        let mut pending = parts(path);
        let mut ancestors = Vec::new();
        let mut current = root;
        let mut links_followed = 0;
        while let Some(part) = pending.pop() {
            if current.kind != NodeKind::Dir {
                return Err(fails(
                    ErrorKind::NotADirectory,
                    "a component of the path is not a folder",
                ));
            }
            if part == b".." {
                current = ancestors.pop().unwrap_or(current);
            }
            if matches!(&*part, b"" | b"." | b"..") {
                continue;
            }

            let Some(node) = self.child(&current, &part)? else {
                return Err(fails(ErrorKind::NotFound, "it is not in this backup"));
            };
            let is_last = pending.is_empty();
            let must_follow = node.kind == NodeKind::Symlink && (follows_link || !is_last);
            if !must_follow {
                ancestors.push(std::mem::replace(&mut current, node));
                continue;
            }

            // Follow the link: its target's components are resolved next.
            links_followed += 1;
            if links_followed > LINKS_MAX {
                return Err(fails(ErrorKind::InvalidInput, "too many levels of symbolic links"));
            }
            if target_of(&node).starts_with(b"/") {
                // Go back to the root, which is the first ancestor, or else the current folder.
                current = ancestors.drain(..).next().unwrap_or(current);
            }
            pending.extend(parts(target_of(&node)));
        }
        Ok(current)
    }

    /// Calls `visit` for `node` with a reader of its content, and recursively for everything in a
    /// folder. Skips devices and sockets, and reports a further hard link to a visited file as
    /// `SameAs`.
    ///
    /// `selected` is the path that the user has selected, and `path` is the node's path below it.
    fn walk(
        &mut self,
        node: &Node,
        path: Vec<u8>,
        selected: &[u8],
        visit: Visitor,
    ) -> Result<(), Error> {
        let kind = match node.kind {
            NodeKind::File if node.links > 1 => {
                let id = (node.device_id, node.inode);
                match self.first_names.entry(id).or_insert_with(|| path.clone()) {
                    first if *first == path => StoredKind::File,
                    first => StoredKind::SameAs(first.clone()),
                }
            }
            NodeKind::File => StoredKind::File,
            NodeKind::Dir => StoredKind::Folder,
            NodeKind::Symlink => StoredKind::Link(target_of(node).to_vec()),
            NodeKind::Fifo => StoredKind::Fifo,
            NodeKind::CharDevice | NodeKind::Other => return Ok(()),
        };

        let attributes = node.extended_attributes.iter().cloned().map(|attribute| {
            (attribute.name.into_bytes(), attribute.value.map_or_else(Vec::new, |value| value.0))
        });
        let file = StoredFile {
            path: path.clone(),
            kind,
            mode: unix_mode(node.mode),
            owner: (node.uid, node.gid),
            modified: node.mtime.seconds(),
            bytes: if node.kind == NodeKind::File { node.size } else { 0 },
            attributes: attributes.collect(),
        };
        let chunks = node.content.as_deref().unwrap_or_default().iter();
        visit(file, &mut Content { browser: self, chunks, chunk: Cursor::default() })
            .map_err(|error| failed(&[selected, &path].concat(), error))?;

        if node.kind == NodeKind::Dir {
            for child in self.content_of(node)? {
                let child = child?;
                let name =
                    unquote(&child.name).ok_or_else(|| damaged("a name", "it is invalid"))?;
                self.walk(&child, [&*path, &*name].join(&b'/'), selected, visit)?;
            }
        }
        Ok(())
    }
}

/// Fetches the chunks of a file as they are read.
struct Content<'a, 'r> {
    browser: &'a mut Browser<'r>,
    chunks: std::slice::Iter<'a, Id>,
    chunk: Cursor<Vec<u8>>,
}

impl Read for Content<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.position() == self.chunk.get_ref().len() as u64 {
            let Some(id) = self.chunks.next() else { break };
            let position = self.browser.position(id);
            let chunk =
                position.and_then(|index| self.browser.repository.blob(index, BlobKind::Data));
            self.chunk = Cursor::new(chunk.map_err(io::Error::other)?);
        }
        self.chunk.read(buffer)
    }
}

fn target_of(link: &Node) -> &[u8] {
    link.linktarget_raw.as_ref().map_or(link.linktarget.as_bytes(), |target| &target.0)
}

fn failed(path: &[u8], source: io::Error) -> Error {
    Error::File { action: "read", path: Path::new(OsStr::from_bytes(path)).into(), source }
}
