//! What a version records about the folder that has applied it.
//!
//! With this record, the next apply can tell a routine deploy from one that undoes somebody's work
//! or opens a new port. A version without it, as from an earlier release, only causes more
//! questions.

use super::checkout::Checkout;
use disco_model::projects::variables::StoredVariables;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// `None`: git cannot describe what was deployed.
    pub checkout: Option<Checkout>,
    /// The flags with which the apply chose other files or profiles than cluster.js does, such as
    /// `-f` and `--profile`.
    pub flags: Vec<String>,
    /// The ports that the version opens to everybody, each with whether it is for UDP. The record
    /// outlasts `disco down`.
    pub ports: BTreeSet<(u32, bool)>,
    /// For each secret that is not made from variables, the id (`Known::checkout_id`) of the folder
    /// that last changed it.
    pub secret_givers: BTreeMap<String, String>,
    /// For each service that `-f` has added, the files that a deploy must read to remove it. `None`
    /// if release 0.4.0 has deployed the version.
    pub added_services: Option<BTreeMap<String, BTreeSet<String>>>,
    /// The secrets of labels and of volumes' options, each with its stack. No service's spec refers
    /// to them, so the cluster keeps them only while the versions include them.
    pub common_secrets: BTreeMap<String, String>,
}

impl Origin {
    /// The record is stored under this key in the JSON of `Apply.variables`, which the cluster does
    /// not read. Earlier releases of `disco` skip it.
    pub const KEY: &str = "origin";

    /// Returns the record of the deployed version.
    pub fn of(stored: &StoredVariables) -> Origin {
        let text = stored.manifest.as_deref().unwrap_or_default();
        let document: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
        let mut origin = Origin::deserialize(&document[Origin::KEY]).unwrap_or_default();

        // This record outlives a removed project, as its secrets do. But opening the project's
        // ports again must count as new.
        if !stored.has_version {
            origin.ports.clear();
        }
        origin
    }
}
