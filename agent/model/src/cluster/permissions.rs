//! The permissions that an administrator can give to a deploy certificate.
//! `projects::permissions` checks services against them.

use alloc::{format, string::String, vec::Vec};
use core::fmt;
use minicbor::{Decode, Encode};

/// One permission. The numbers are stored, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// The script may use the leader's machine: `run()`, the daemon's `ENV`, and `fetch` of the
    /// addresses that only the node reaches.
    Run = 1,
    /// Services without an image.
    Processes = 2,
    /// All other privileges on a node (`NodePrivilege`).
    Node = 4,
    /// Links to other projects, their networks and images, and paths below their public hosts.
    Projects = 8,
    /// The options of the cluster, its number of nodes, and the bucket for its backup. Only the
    /// first project has these.
    Cluster = 16,
    /// Builds on nodes.
    Builds = 32,
}

impl Permission {
    pub const ALL: [Permission; 6] = [
        Permission::Run,
        Permission::Processes,
        Permission::Node,
        Permission::Projects,
        Permission::Cluster,
        Permission::Builds,
    ];

    /// Returns the permission's name in `disco ca issue --allow`, in certificates and on the wire.
    pub fn as_str(self) -> &'static str {
        match self {
            Permission::Run => "run",
            Permission::Processes => "processes",
            Permission::Node => "node",
            Permission::Projects => "projects",
            Permission::Cluster => "cluster",
            Permission::Builds => "builds",
        }
    }

    /// Returns the message that refuses something for lack of this permission. `what` is a sentence
    /// that describes the refused thing.
    pub fn missing(self, what: &str) -> String {
        let allow = format!("`disco ca issue --deploy PROJECT --allow {}`", self.as_str());
        format!(
            "{what}; a deploy certificate needs an administrator's permission for that: {allow}"
        )
    }
}

/// A deploy certificate lacks a permission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PermissionError {
    pub permission: Permission,
    /// A sentence that says what needs the permission.
    pub what: String,
}

impl fmt::Display for PermissionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.permission.missing(&self.what))
    }
}

impl core::error::Error for PermissionError {}

impl From<PermissionError> for String {
    fn from(error: PermissionError) -> String {
        format!("{error}")
    }
}

/// A set of permissions.
///
/// The permissions are stored with the script, so they also hold for callbacks that run months
/// later. An `Option<Permissions>` of `None` means no limit. That is the case if an administrator
/// has deployed the script, or if the certificate is from a release without permissions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Permissions(#[n(0)] u32);

impl Permissions {
    /// Reads a list like `run,node`. Returns `None` if a word is not the name of a permission.
    pub fn parse(list: &str) -> Option<Permissions> {
        let permission =
            |word: &str| Permission::ALL.into_iter().find(|known| known.as_str() == word);
        let mut words = list.split(',').filter(|word| !word.is_empty());
        words.try_fold(0, |set, word| Some(set | permission(word)? as u32)).map(Permissions)
    }

    pub fn has(self, permission: Permission) -> bool {
        self.0 & permission as u32 != 0
    }

    /// Whether builds on nodes are allowed. `Node` includes them: whoever may give a service
    /// control of a node may give a Dockerfile that control too.
    pub fn may_build(self) -> bool {
        self.has(Permission::Builds) || self.has(Permission::Node)
    }

    pub fn words(self) -> Vec<&'static str> {
        Permission::ALL
            .into_iter()
            .filter(|permission| self.has(*permission))
            .map(Permission::as_str)
            .collect()
    }

    /// Returns the permissions that both sets have. `None` stands for all permissions, so the
    /// result is `None` only if both arguments are.
    pub fn intersection(
        one: Option<Permissions>,
        other: Option<Permissions>,
    ) -> Option<Permissions> {
        one.into_iter().chain(other).reduce(|one, other| Permissions(one.0 & other.0))
    }

    /// Checks that this set contains `permission`. `describe_action` returns the sentence that
    /// tells the user what needs the permission, and is called only if the permission is missing.
    ///
    /// # Errors
    /// See [`Permission::missing`].
    pub fn require(
        self,
        permission: Permission,
        describe_action: impl FnOnce() -> String,
    ) -> Result<(), PermissionError> {
        if self.has(permission) {
            Ok(())
        } else {
            Err(PermissionError { permission, what: describe_action() })
        }
    }
}

/// Formats the set in the form that `parse` reads.
impl fmt::Display for Permissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words().join(","))
    }
}
