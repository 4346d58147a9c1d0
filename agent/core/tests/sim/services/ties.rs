//! Services that need something of one machine.

use disco_model::volumes::host_paths::PathContent;
use std::collections::BTreeMap;

/// Only machine N has files in `/only/N`, and each has its own in `/each`. All else is on a share.
pub fn look_at(host: usize, paths: &[String]) -> BTreeMap<String, PathContent> {
    let content = |path: &str| match path.strip_prefix("/only/") {
        Some(owner) => PathContent { has_files: owner == host.to_string(), is_shared: false },
        None => PathContent { has_files: true, is_shared: path != "/each" },
    };
    paths.iter().map(|path| (path.clone(), content(path))).collect()
}
