//! Provides the details that Docker's API shows about an image, such as its labels. They are read
//! from the image's JSON documents (its manifest and configuration), because the summary that a
//! node stores for running containers (`ImageRecord`) lacks them.

use super::{Images, blobs::BlobStore, health::Healthcheck, record::Document};
use disco_model::{
    base::{digest::Digest, ids::NodeId},
    services::{container::ImageConfig, docker_api::shows_variable},
};
use disco_os::helpers;
use serde::{Deserialize, de::IgnoredAny};
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct ImageMetadata {
    /// The image's configuration, without its layers and without the environment variables that
    /// Docker's API must not show.
    pub config: ImageConfig,
    /// The ports from `EXPOSE`, like `53/udp`.
    pub exposed: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub created: Option<String>,
    pub bytes: u64,
    /// The start period of the image's health check.
    pub start_period_ms: u64,
}

impl Images {
    /// Reads an image's metadata from the store, or else gets it from the node `from`, which runs
    /// the image. Returns `None` if both fail.
    pub(crate) async fn metadata(
        &self,
        digest: Digest,
        from: Option<(NodeId, String)>,
    ) -> Option<ImageMetadata> {
        let stored = || {
            let store = self.store.clone();
            helpers::unblock(move || read(&store, digest))
        };
        if let Some(metadata) = stored().await {
            return Some(metadata);
        }
        // This downloads the image's JSON documents into the store, without the layers.
        self.copy_record(digest, from?).await.ok()?;
        stored().await
    }
}

/// Reads what Docker's API shows about a stored image, such as its labels and exposed ports, from
/// the image's configuration document. Returns `None` if the store lacks the image or that
/// document.
#[allow(clippy::disallowed_methods, reason = "runs on helper threads")]
fn read(store: &BlobStore, digest: Digest) -> Option<ImageMetadata> {
    #[derive(Deserialize)]
    struct Configuration {
        created: Option<String>,
        config: Option<Settings>,
        /// Only a configuration has this field, which tells it apart from an index or a manifest.
        rootfs: Option<IgnoredAny>,
    }
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Settings {
        healthcheck: Option<Healthcheck>,
        exposed_ports: Option<BTreeMap<String, IgnoredAny>>,
        labels: Option<BTreeMap<String, Option<String>>>,
    }
    let record = store.record(&digest)?;
    let document = record.documents.iter().find_map(|blob| {
        let json = store.document(Document::Config(blob.digest)).ok()?;
        serde_json::from_slice::<Configuration>(&json).ok().filter(|parsed| parsed.rootfs.is_some())
    })?;
    let settings = document.config.unwrap_or_default();
    let labels = settings.labels.into_iter().flatten();

    // The API needs no layers, and shows only the variables from which proxies take their routes.
    let mut config = ImageConfig { layers: Vec::new(), ..record.config };
    config.env.retain(|variable| shows_variable(variable));
    Some(ImageMetadata {
        config,
        exposed: settings.exposed_ports.unwrap_or_default().into_keys().collect(),
        labels: labels.map(|(name, value)| (name, value.unwrap_or_default())).collect(),
        start_period_ms: settings.healthcheck.unwrap_or_default().start_period_ms(),
        created: document.created,
        bytes: record.layers.iter().map(|layer| layer.bytes).sum(),
    })
}
