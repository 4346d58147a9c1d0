//! A file or folder beside cluster.js as a part of a volume.

use crate::base::{codec, digest::Digest};
use alloc::{collections::BTreeSet, string::String};
use minicbor::{Decode, Encode};

/// The folder that keeps the files which an upload has replaced. It is in the volume's metadata
/// folder, and `disco cp` shows it at the top of the volume.
pub const REPLACED: &str = ".disco-replaced";

/// Where a file or folder beside cluster.js lies in its volume. Before a task starts, the node
/// copies changes of the packed content to that location.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LocationInVolume {
    /// The path for which the volume stands, as written in cluster.js.
    #[n(0)]
    pub root: String,
    /// The path inside the volume; empty: the whole volume. The volume of a single file has that
    /// file under its name.
    #[n(1)]
    pub subpath: String,
    #[n(2)]
    pub is_file: bool,
    /// The layer from which an earlier release has filled the volume. It tells which files the
    /// service has changed since.
    #[n(3)]
    pub first_layer: Option<Digest>,
    #[n(4)]
    pub overwrite: Option<OverwriteConsent>,
    /// `Some(true)`: the content comes from `disco restart`, which asks no questions. So the node
    /// deletes nothing, and adds no files to a folder that a service has changed (feature level
    /// 13). The mark is removed once the node has applied all changes.
    #[n(5)]
    pub is_from_restart: Option<bool>,
}

/// An upload that overlaps with that of a task's mount, like `./data/media` with `./data`, and was
/// deployed later. Once the volume has it, the mount's own upload must not replace its files.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewerUpload {
    /// The path of the task's mount in the container.
    #[n(0)]
    pub mount: String,
    /// Where the newer upload lies in the volume; see [`LocationInVolume::subpath`].
    #[n(1)]
    pub subpath: String,
    #[n(2)]
    pub layer: Digest,
}

/// Why a node has not applied changes that `disco restart` has sent. `disco up` applies them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum RestartLimit {
    /// The changes delete files. These files stay, and all other changes are applied. For each of
    /// the other variants, no change is applied.
    #[n(0)]
    LeavesFiles,
    /// The service has changed the same files.
    #[n(1)]
    Conflict,
    /// The changes add files to a folder that the service has changed.
    #[n(2)]
    AddsFiles,
    /// The changes work only if files are deleted, as when a folder takes the place of a file.
    #[n(3)]
    NeedsDeletion,
    /// The node's runner does not know the rules for a restart.
    #[n(4)]
    OldRunner,
    /// One of the limits above applies to a restored or moved volume. The volume may then also lack
    /// changes that `disco up` has sent earlier, so this is a problem in the status.
    #[n(5)]
    Restored,
}

impl RestartLimit {
    /// The name of the variant in the API.
    pub fn code(self) -> &'static str {
        match self {
            Self::LeavesFiles => "leaves_files",
            Self::Conflict => "conflict",
            Self::AddsFiles => "adds_files",
            Self::NeedsDeletion => "needs_deletion",
            Self::OldRunner => "old_runner",
            Self::Restored => "restored",
        }
    }

    pub fn from_code(code: &str) -> Option<RestartLimit> {
        [
            Self::LeavesFiles,
            Self::Conflict,
            Self::AddsFiles,
            Self::NeedsDeletion,
            Self::OldRunner,
            Self::Restored,
        ]
        .into_iter()
        .find(|limit| limit.code() == code)
    }
}

/// The user's consent that an upload replaces files which a service has changed. The node uses each
/// consent once.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OverwriteConsent {
    #[n(0)]
    pub id: u64,
    /// The number of the newest volume at the time of the consent. A volume that is restored later
    /// has files that the user has not seen.
    #[n(1)]
    pub newest_volume: u64,
    /// The conflicts on devices about which the user was asked (feature level 15). A device
    /// replaces no other files. `None`: the consent covers all devices.
    #[n(2)]
    pub on_devices: Option<BTreeSet<DeviceConflict>>,
}

/// The feature level of `OverwriteConsent::on_devices`.
pub const DEVICE_CONSENT_LEVEL: u32 = 15;

/// The files of one device that an upload would replace. Both are given as fingerprints, because
/// each device gets the whole consent, and must not learn of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct DeviceConflict {
    #[n(0)]
    pub device: u64,
    /// See `WithheldFiles::fingerprint`.
    #[n(1)]
    pub files: u64,
}

impl DeviceConflict {
    pub fn new(device_name: &str, files: u64) -> DeviceConflict {
        DeviceConflict { device: codec::fingerprint(device_name.as_bytes()), files }
    }
}

impl OverwriteConsent {
    /// Returns the part of the consent that concerns the device with this name, or a server if
    /// there is no name. Returns `None` for a device about which the user was not asked.
    pub fn for_node(&self, device_name: Option<&str>) -> Option<OverwriteConsent> {
        let (Some(name), Some(conflicts)) = (device_name, &self.on_devices) else {
            return Some(OverwriteConsent { on_devices: None, ..*self });
        };
        let device = codec::fingerprint(name.as_bytes());
        let own = BTreeSet::from_iter(conflicts.iter().filter(|it| it.device == device).copied());
        (!own.is_empty()).then_some(OverwriteConsent { on_devices: Some(own), ..*self })
    }

    /// Whether this result of `for_node` lets the node replace the files with this `fingerprint`.
    pub fn covers(&self, fingerprint: u64) -> bool {
        self.on_devices.as_ref().is_none_or(|all| all.iter().any(|it| it.files == fingerprint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::task::WithheldFiles;
    use alloc::vec::Vec;

    fn files(names: &[&str]) -> WithheldFiles {
        let names = Vec::from_iter(names.iter().map(|name| String::from(*name)));
        WithheldFiles { path: "./c".into(), count: names.len() as u64, names, restart_limit: None }
    }

    fn allows(consent: &OverwriteConsent, device: Option<&str>, names: &[&str]) -> bool {
        consent.for_node(device).is_some_and(|consent| consent.covers(files(names).fingerprint()))
    }

    #[test]
    fn a_device_replaces_only_the_files_about_which_the_user_was_asked() {
        let asked = DeviceConflict::new("shop12", files(&["./c/acl"]).fingerprint());
        let consent =
            &OverwriteConsent { id: 1, newest_volume: 2, on_devices: Some([asked].into()) };
        assert!(allows(consent, Some("shop12"), &["./c/acl"]));
        assert!(!allows(consent, Some("shop12"), &["./c/acl", "./c/users"]));
        assert!(!allows(consent, Some("shop13"), &["./c/acl"]));
        assert!(allows(consent, None, &["./c/users"]), "a server is not limited");
    }

    #[test]
    fn a_consent_of_an_earlier_release_covers_all_devices() {
        #[derive(Encode)]
        struct Earlier(#[n(0)] u64, #[n(1)] u64);
        let stored = codec::encode(&Earlier(1, 2));
        let consent: OverwriteConsent = codec::decode(&stored).expect("it decodes");
        assert!(allows(&consent, Some("shop13"), &["./c/users"]));
        assert_eq!(codec::encode(&consent), stored);
    }
}
