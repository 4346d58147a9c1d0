//! The names and the configuration of images, and the images that users push to the cluster
//! (`disco image push`), so that no registry is needed.

use super::health::HealthSpec;
use crate::base::{digest::Digest, names::ProjectName};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};
use minicbor::{Decode, Encode};

/// Kinds of processors, as Rust names them: `x86_64`, `aarch64`.
pub type Architectures = BTreeSet<String>;

/// The record of a pushed image. The replicated state stores it under the image's full name. Every
/// manager has the image's files.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PushedImage {
    /// The digest of its index or manifest.
    #[n(0)]
    pub digest: Digest,
    /// The size of its files.
    #[n(1)]
    pub bytes: u64,
    #[n(2)]
    pub pushed_ms: u64,
    /// The processor architectures of this image, and of each earlier image with this name that is
    /// still needed (feature level 8).
    #[n(3)]
    pub architectures: Option<BTreeMap<Digest, Architectures>>,
}

/// Normalizes an image name: adds the default tag, and removes Docker's default prefixes. Both
/// `app` and `docker.io/library/app` become `app:latest`, so it does not matter which form
/// cluster.js uses. A name that refers to a local file or folder stays unchanged.
pub fn full_name(name: &str) -> String {
    if owner(name).is_some() {
        return name.into();
    }
    let short = name.strip_prefix("docker.io/").unwrap_or(name);
    let short = short.strip_prefix("library/").unwrap_or(short);
    // Only a colon after the last `/` starts a tag. An earlier colon precedes the port of a
    // registry.
    match short.rsplit('/').next().is_some_and(|last| last.contains(':')) {
        true => short.into(),
        false => format!("{short}:latest"),
    }
}

/// Returns the project that owns a local image name, or `None` for any other image name. A local
/// name refers to a file or folder beside cluster.js, like `./app.tar`, from which `disco apply`
/// makes and pushes an image. In the cluster, such a name begins with the project's name:
/// `blog/./app.tar`.
pub fn owner(name: &str) -> Option<ProjectName> {
    match name.starts_with("./") {
        true => Some(ProjectName::FIRST),
        false => ProjectName::parse(name.split_once("/./")?.0),
    }
}

/// A pushed image, as the status shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageView {
    /// The full name.
    pub name: String,
    pub record: PushedImage,
    /// The services that use the name.
    pub used_by: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ImageFetchEvent {
    /// The percentage of the image that the node has fetched.
    #[n(0)]
    Percent(#[n(0)] u8),
    /// The node has the whole image.
    #[n(1)]
    Present,
    /// The reason why the image cannot be fetched, as text for the user.
    #[n(2)]
    Failed(#[n(0)] String),
}

/// Whether the last part of an image's name, without the tag, contains the name of a well-known
/// database, like `postgres`.
pub fn is_database(name: &str) -> bool {
    const WORDS: [&str; 6] = ["postgres", "postgis", "pgvecto", "mysql", "mariadb", "mongo"];
    let last = name.rsplit('/').next().and_then(|last| last.split(':').next()).unwrap_or_default();
    WORDS.iter().any(|word| last.contains(word))
}

/// Returns the major version of PostgreSQL that an image's name states, like 17 for `postgres:17.2`,
/// `postgis/postgis:17-3.5` and `pgvector/pgvector:0.8.0-pg17`.
pub fn postgres_major(name: &str) -> Option<u32> {
    let (repository, tag) = name.split('@').next()?.rsplit('/').next()?.split_once(':')?;
    let number = |text: &str| text.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok();
    match repository {
        "postgres" | "postgresql" | "postgis" => number(tag),
        _ if is_database(repository) => {
            tag.split('-').find_map(|it| number(it.strip_prefix("pg")?))
        }
        _ => None,
    }
}

/// What an image's configuration says about its containers (OCI image specification, "Image
/// Configuration").
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ImageConfig {
    /// The digests of the unpacked layers (`rootfs.diff_ids`); the lowest layer comes first.
    #[n(0)]
    pub layers: Vec<Digest>,
    #[n(1)]
    pub entrypoint: Vec<String>,
    #[n(2)]
    pub command: Vec<String>,
    /// `NAME=value`.
    #[n(3)]
    pub env: Vec<String>,
    /// `user`, `user:group`, or their numbers; empty: root.
    #[n(4)]
    pub user: String,
    #[n(5)]
    pub cwd: String,
    /// Like `SIGTERM`; empty: not given.
    #[n(6)]
    pub stop_signal: String,
    /// Paths that the image declares as volumes.
    #[n(7)]
    pub volumes: Vec<String>,
    #[n(8)]
    pub health: Option<HealthSpec>,
    /// The lowest TCP port of `EXPOSE`. Earlier releases have not kept it.
    #[n(9)]
    pub port: Option<u16>,
    /// The start period of its health check. Earlier releases have not kept it.
    #[n(10)]
    pub start_period_ms: Option<u64>,
}
