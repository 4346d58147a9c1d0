//! Accesses the files of a backup location: a bucket, a local folder or a folder on a server. Paths
//! are relative to the location, and all calls block.

use crate::{
    install::machine::Machine,
    terminal::{out::Out, text::plain},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use disco_core::logic::state::FoundRepositories;
use disco_model::{
    base::{ids::ClusterId, limits::BACKUP_BYTES_MAX},
    volumes::{
        backup_options::Bucket,
        daily_backups::{self, DailyBackups},
    },
};
use sigv4_ec2::{Credentials, S3};
use std::{
    collections::BTreeSet,
    fs,
    io::{self, ErrorKind, Read as _},
    path::PathBuf,
    time::Duration,
};

/// The size limit for reading a file from a backup location.
const FILE_BYTES_MAX: u64 = BACKUP_BYTES_MAX as u64;
const PAGES_MAX: usize = 10_000;
/// A shell script that gives a cluster's backup folder to the node's user, whose id may differ from
/// that on the lost server. It changes the parent folder too, if the old user owns that and is not
/// root.
const HAND_OVER: &str = r#"[ -d "$path" ] && new=$(id -u disco 2>/dev/null) || exit 0
old=$(stat -c %u "$path"); [ "$old" != "$new" ] || exit 0
[ "$old" = 0 ] || [ "$(stat -c %u "$path/..")" != "$old" ] || chown disco "$path/.."
chown -hR disco "$path""#;

pub enum Storage {
    /// A bucket, and the prefix of the location's keys in it.
    Bucket(S3, String),
    /// A folder of this machine.
    Folder(PathBuf),
    /// A folder of a server.
    Server(Machine, String),
}

impl Storage {
    pub fn with_key(bucket: &Bucket, key: Credentials) -> Storage {
        let (name, prefix) = split(bucket);
        let s3 = S3::new(&bucket.endpoint, &bucket.region, name, key);
        Storage::Bucket(s3.on_retry(say_retry), prefix)
    }

    /// Opens a bucket at AWS with the user's credentials. Ignores the endpoint in `bucket`, so that
    /// a backup cannot direct those credentials to another server.
    pub fn at_aws(bucket: &Bucket, aws: &sigv4_ec2::Client) -> io::Result<Storage> {
        let (name, prefix) = split(bucket);
        let s3 = aws.objects(&bucket.region, name).map_err(io::Error::other)?;
        Ok(Storage::Bucket(s3.on_retry(say_retry), prefix))
    }

    /// Reads the file at `path`, relative to the backup location.
    ///
    /// # Errors
    /// `NotFound` if there is no such file.
    pub fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        match self {
            Storage::Bucket(s3, prefix) => s3.get(&format!("{prefix}{path}"), 0, FILE_BYTES_MAX),
            Storage::Folder(root) => {
                let mut bytes = Vec::new();
                fs::File::open(root.join(path))?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
                Ok(bytes)
            }
            Storage::Server(machine, root) => {
                let text = run(machine, root, path, r#"[ ! -f "$path" ] || base64 "$path""#)?;
                if text.is_empty() {
                    return Err(ErrorKind::NotFound.into());
                }
                BASE64_STANDARD.decode(text.replace('\n', "")).map_err(io::Error::other)
            }
        }
    }

    /// Lists the entries of `folder`, which must be the empty string or end with `/`. Names of
    /// subfolders end with `/`. A missing folder gives an empty list.
    fn names(&self, folder: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        match self {
            Storage::Bucket(s3, prefix) => {
                let prefix = format!("{prefix}{folder}");
                let mut page_token = None;
                for _ in 0..PAGES_MAX {
                    let page = s3.list_folder(&prefix, page_token.as_deref())?;
                    let keys = page.objects.iter().map(|(key, _)| key).chain(&page.folders);
                    names.extend(keys.filter_map(|key| {
                        Some(key.strip_prefix(&prefix)?.split_inclusive('/').next()?.to_owned())
                    }));
                    page_token = page.next;
                    if page_token.is_none() {
                        names.dedup();
                        return Ok(names);
                    }
                }
                return Err(io::Error::other("the bucket lists too many files"));
            }
            Storage::Folder(root) if !root.join(folder).try_exists()? => {}
            Storage::Folder(root) => {
                for entry in fs::read_dir(root.join(folder))? {
                    let entry = entry?;
                    let end = if entry.path().is_dir() { "/" } else { "" };
                    names.push(format!("{}{end}", entry.file_name().display()));
                }
            }
            Storage::Server(machine, root) => {
                let text = run(machine, root, folder, r#"[ ! -d "$path" ] || ls -1p "$path""#)?;
                names.extend(text.lines().map(str::to_owned));
            }
        }
        Ok(names)
    }

    /// The clusters that have a folder here.
    pub fn clusters(&self) -> io::Result<BTreeSet<ClusterId>> {
        Ok(self.names("")?.iter().filter_map(|name| cluster_id(name.strip_suffix('/')?)).collect())
    }

    /// Reads the last dated backup that the cluster has made at or before `at_ms`.
    pub fn daily_backup(&self, cluster: ClusterId, at_ms: u64) -> io::Result<Vec<u8>> {
        let folder = format!("{cluster}/{}", daily_backups::FOLDER);
        let stored = DailyBackups::among(self.names(&folder)?);
        if let Some(name) = stored.until(at_ms).last() {
            return self.read(&format!("{folder}{name}"));
        }

        Err(io::Error::other(match stored.oldest_time() {
            Some(time) => format!(
                "there is no backup from that time or earlier; `--at {time}` takes the oldest one"
            ),
            None => "there are no daily backups; leave out --at to use the newest backup".into(),
        }))
    }

    /// Finds the volume backups of `cluster` in this location. Returns each repository that has
    /// snapshots, by cluster and repository number, with its path and snapshot ids.
    ///
    /// A repository's folder is `NUMBER`, `VOLUME.NUMBER` or `PROJECT/VOLUME.NUMBER` inside the
    /// cluster's folder.
    pub fn repositories(&self, cluster: ClusterId) -> io::Result<FoundRepositories> {
        let mut repositories = FoundRepositories::new();
        let mut folders = vec![(format!("{cluster}/"), true)];
        while let Some((folder, is_top)) = folders.pop() {
            for name in self.names(&folder)?.iter().filter_map(|name| name.strip_suffix('/')) {
                let path = format!("{folder}{name}");
                let number = name.rsplit('.').next().and_then(|number| number.parse().ok());
                let mut snapshots = if number.is_some() {
                    self.names(&format!("{path}/snapshots/"))?
                } else {
                    Vec::new()
                };
                snapshots.retain(|id| id.len() == 64);
                match number {
                    Some(number) if !snapshots.is_empty() => {
                        _ = repositories.insert((cluster, number), (path, snapshots))
                    }

                    // Any other top-level folder may be a project, whatever its name, so search it
                    // too.
                    _ if is_top => folders.push((format!("{path}/"), false)),
                    _ => {}
                }
            }
        }
        Ok(repositories)
    }

    /// On a server, makes the user `disco` the owner of the cluster's backup folder, because that
    /// user's id may differ from the one on the lost server. Call this after the node has been
    /// installed. Does nothing for other kinds of storage.
    pub fn hand_over(&self, cluster: ClusterId) -> io::Result<()> {
        let Storage::Server(machine, root) = self else { return Ok(()) };
        run(machine, root, &cluster.to_string(), HAND_OVER).map(drop)
    }
}

/// The cluster whose folder has this name.
pub fn cluster_id(name: &str) -> Option<ClusterId> {
    name.parse().ok().filter(|id: &ClusterId| id.to_string() == name)
}

fn say_retry(error: &io::Error, pause: Duration) {
    Out::new(false).say(plain(&format!("{error}; trying again in {} s", pause.as_secs())));
}

/// Splits a bucket's path into the bucket's name and a key prefix, which is empty or ends with `/`.
fn split(bucket: &Bucket) -> (&str, String) {
    match bucket.path.split_once('/') {
        Some((name, folder)) => (name, format!("{folder}/")),
        None => (&bucket.path, String::new()),
    }
}

/// Runs a shell `script` on the server, with `$path` set to `top/path`, and returns its output.
fn run(machine: &Machine, top: &str, path: &str, script: &str) -> io::Result<String> {
    let output =
        smol::block_on(machine.with_path(&format!("{top}/{path}"), script, 2 * BACKUP_BYTES_MAX));
    output.map_err(|error| io::Error::other(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repositories_are_found_in_the_layouts_of_folders_and_of_buckets() {
        let place = tempfile::tempdir().expect("a temporary folder");
        let cluster = ClusterId(7);
        let paths = ["2", "data.3", "shop/data.4", "2024/data.5", "images/data.6"]
            .map(|path| format!("{cluster}/{path}"));
        for path in &paths {
            let folder = place.path().join(path).join("snapshots");
            fs::create_dir_all(&folder)
                .and_then(|()| fs::write(folder.join("a".repeat(64)), ""))
                .expect("the disk works");
        }
        fs::create_dir(place.path().join("cafe")).expect("the disk works");
        let storage = Storage::Folder(place.path().into());
        assert_eq!(storage.clusters().ok(), Some([cluster].into()));
        let found = storage.repositories(cluster).expect("the folder is readable");
        assert_eq!(Vec::from_iter(found.into_values().map(|(path, _)| path)), paths);
    }
}
