//! Counts the files of a node that has only a share of its disk. Most file systems have no quota for a folder.

use super::message::Message;
use async_channel::Sender;
use disco_os::helpers;
use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

pub(crate) const FULL: &str = "the node's files take more than `disk` in its disco.toml";
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// A pause is this many times as long as the count before it.
const PAUSE_FACTOR: u32 = 50;

/// `runner`: the runner's folder, which may be inside the daemon's.
pub(crate) async fn watch(runner: PathBuf, logs: PathBuf, max: u64, connection: u64, messages: Sender<Message>) {
    let daemon = logs.parent().unwrap_or(&logs).to_owned();
    let folders = if runner.starts_with(&daemon) { vec![daemon] } else { vec![daemon, runner] };
    loop {
        let (began, folders) = (Instant::now(), folders.clone());
        let bytes: u64 = helpers::unblock(move || folders.iter().map(|folder| bytes_in(folder)).sum()).await;
        let _ = messages.try_send(Message::Counted { connection, is_full: bytes > max });
        async_io::Timer::after(PAUSE_MIN.max(began.elapsed() * PAUSE_FACTOR)).await;
    }
}

/// Like `du -x`. Ignores errors, because tasks delete files at any time.
fn bytes_in(top: &Path) -> u64 {
    let device = fs::metadata(top).map(|about| about.dev()).ok();
    let (mut bytes, mut folders) = (0, vec![top.to_owned()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(about) if !about.is_dir() => bytes += about.blocks() * 512 / about.nlink().max(1),
                Ok(about) if Some(about.dev()) == device => {
                    bytes += about.blocks() * 512;
                    folders.push(entry.path());
                }
                _ => {}
            }
        }
    }
    bytes
}
