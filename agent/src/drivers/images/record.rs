//! An `ImageRecord` is the parsed form of an image's JSON documents: its configuration and the list
//! of its layers. A node stores it to avoid parsing the JSON again.

use super::{
    error::ImageStoreError,
    manifest::{Blob, Manifest, Platform, choose, is_bundle, parse, parse_config},
};
use disco_model::{
    base::digest::Digest,
    services::{container::ImageConfig, service::is_name},
};
use disco_os::digest::digest_of;
use minicbor::{Decode, Encode};
use std::{collections::BTreeMap, env::consts::ARCH};

/// An index may name another index instead of a manifest. This is the maximum length of such a
/// chain, including the manifest at its end.
const MANIFESTS_MAX: usize = 3;
/// The most architectures in a bundle.
pub(super) const PARTS_MAX: usize = 4;

/// The record of an image.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct ImageRecord {
    #[n(0)]
    pub config: ImageConfig,
    /// The layers in the form in which the registry stores them, in the order of `config.layers`.
    #[n(1)]
    pub layers: Vec<Blob>,
    /// The index, the manifest and the configuration. Other nodes need these documents in order to
    /// copy the image from this node.
    #[n(2)]
    pub documents: Vec<Blob>,
    /// For a bundle (an image that was pushed for several CPU architectures): the layers for the
    /// other architectures.
    #[n(3)]
    #[cbor(default)]
    pub other_layers: Vec<Blob>,
    /// The manifest for each architecture. Empty: the image names none, or an earlier release has
    /// made the record.
    #[n(4)]
    #[cbor(default)]
    pub manifests: BTreeMap<String, Blob>,
    /// Whether the image may be used only for repositories that are known to have it. `false` if an
    /// earlier release has stored the image, and did not record where it came from.
    #[n(5)]
    #[cbor(default)]
    pub needs_proofs: bool,
}

/// A document that describes an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Document {
    /// An index or a manifest.
    Manifest(Digest),
    Config(Digest),
}

impl ImageRecord {
    /// Builds the record from the documents that describe an image. `digest` is the digest of the
    /// image's index or manifest. The callback `read` loads one document, and must verify the
    /// document's digest.
    ///
    /// # Errors
    /// The documents cannot be read, or there is no image for this platform.
    pub(super) fn read(
        digest: Digest,
        mut read: impl FnMut(Document) -> Result<Vec<u8>, ImageStoreError>,
    ) -> Result<ImageRecord, ImageStoreError> {
        let json = read(Document::Manifest(digest))?;

        // An index lists one image per platform (`choices`). For a registry's index, only this
        // node's platform is recorded, and it is an error if that is missing.
        //
        // A bundle is an index that the cluster has made itself, from up to `PARTS_MAX` pushed
        // images. No registry has those, so the record must list the files of all platforms.
        let choices = match parse(&json)? {
            Manifest::Index(choices)
                if is_bundle(&json) && (1..=PARTS_MAX).contains(&choices.len()) =>
            {
                choices
            }
            _ => {
                let allows_any_platform = false;
                return ImageRecord::read_one(digest, allows_any_platform, &mut read);
            }
        };
        // This is a bundle, so accept images for other processors than this node's.
        let allows_any_platform = true;
        let local_choice = choose(&choices, &Platform::here()).unwrap_or(&choices[0]);
        let mut record =
            ImageRecord::read_one(local_choice.blob.digest, allows_any_platform, &mut read)?;
        record.documents.insert(0, Blob { digest, bytes: json.len() as u64 });
        for choice in choices.iter().filter(|choice| *choice != local_choice) {
            let other_record =
                ImageRecord::read_one(choice.blob.digest, allows_any_platform, &mut read)?;
            record.documents.extend(other_record.documents);
            record.other_layers.extend(other_record.layers);
            record.manifests.extend(other_record.manifests);
        }
        Ok(record)
    }

    /// Builds the record of a single image, following indexes from `digest` down to the manifest
    /// for this node's architecture. With `allows_any_platform`, falls back to another
    /// architecture. `read` loads and verifies one document.
    pub(super) fn read_one(
        digest: Digest,
        allows_any_platform: bool,
        read: &mut dyn FnMut(Document) -> Result<Vec<u8>, ImageStoreError>,
    ) -> Result<ImageRecord, ImageStoreError> {
        ImageRecord::read_for(Platform::here(), digest, allows_any_platform, read)
    }

    /// Like [`ImageRecord::read_one`], for a node with this `platform`.
    pub(super) fn read_for(
        platform: Platform,
        mut digest: Digest,
        allows_any_platform: bool,
        read: &mut dyn FnMut(Document) -> Result<Vec<u8>, ImageStoreError>,
    ) -> Result<ImageRecord, ImageStoreError> {
        let mut documents = Vec::new();

        for _ in 0..MANIFESTS_MAX {
            let json = read(Document::Manifest(digest))?;
            let manifest = Blob { digest, bytes: json.len() as u64 };
            documents.push(manifest);
            match parse(&json)? {
                Manifest::Index(choices) => {
                    digest = choose(&choices, &platform)
                        .or_else(|error| {
                            if allows_any_platform {
                                choices.first().ok_or(error)
                            } else {
                                Err(error)
                            }
                        })?
                        .blob
                        .digest;
                }
                Manifest::Image { config, layers } => {
                    let json = read(Document::Config(config.digest))?;
                    documents.push(Blob { digest: config.digest, bytes: json.len() as u64 });
                    let config = parse_config(
                        &json,
                        layers.len(),
                        (!allows_any_platform).then_some(&platform),
                    )?;
                    // Index the manifest by its architecture. The name comes from untrusted JSON,
                    // so accept only a plain identifier.
                    let declared_platform = serde_json::from_slice::<Platform>(&json).ok();
                    let manifests = declared_platform
                        .iter()
                        .filter_map(Platform::arch)
                        .filter(|arch| is_name(arch))
                        .map(|arch| (arch.into(), manifest))
                        .collect();
                    // overlayfs refuses to mount a layer twice, so `without_repetitions` drops
                    // duplicate layers.
                    return Ok(ImageRecord {
                        config,
                        layers,
                        documents,
                        // The layers for other architectures, of which a single image has none.
                        other_layers: Vec::new(),
                        manifests,
                        // Serve the image only for registries that are known to have it. Only
                        // records from earlier releases are exempt.
                        needs_proofs: true,
                    }
                    .without_repetitions());
                }
            }
        }
        Err("its indexes are nested too deeply".into())
    }

    /// The documents, and then all layers.
    pub(super) fn files(&self) -> impl Iterator<Item = &Blob> {
        self.documents.iter().chain(self.all_layers())
    }

    /// The layers for this processor, and then those for the others.
    pub(super) fn all_layers(&self) -> impl Iterator<Item = &Blob> {
        self.layers.iter().chain(&self.other_layers)
    }

    /// If a layer occurs several times, keeps only its topmost occurrence, because overlayfs
    /// refuses to use a folder twice. (Builders often produce the same empty layer several times.)
    /// The topmost occurrence repeats the changes of the lower ones, so the container's files stay
    /// the same.
    fn without_repetitions(mut self) -> ImageRecord {
        let digests = std::mem::take(&mut self.config.layers);
        let is_last = |index: usize| !digests[index + 1..].contains(&digests[index]);
        self.layers = self
            .layers
            .into_iter()
            .enumerate()
            .filter(|(index, _)| is_last(*index))
            .map(|(_, blob)| blob)
            .collect();
        self.config.layers = (0..digests.len())
            .filter(|index| is_last(*index))
            .map(|index| digests[index])
            .collect();
        self
    }
}

/// Returns the key under which a node stores the record of a registry's image for `architecture`.
/// That is the image's digest for the node's own architecture. A manager also stores images for the
/// other architectures of devices.
pub(super) fn record_key(digest: Digest, architecture: &str) -> Digest {
    if architecture == ARCH {
        digest
    } else {
        digest_of(format!("{digest} for {architecture}").as_bytes())
    }
}

/// Returns the configuration of the image `digest`, loading its documents with `read`.
///
/// Prefers this node's platform, but accepts any. The leader needs the configuration even if only
/// other nodes can run the image.
///
/// # Errors
/// A document cannot be read, or is malformed.
pub(crate) fn config_of(
    mut digest: Digest,
    mut read: impl FnMut(Document) -> Result<Vec<u8>, ImageStoreError>,
) -> Result<ImageConfig, ImageStoreError> {
    for _ in 0..MANIFESTS_MAX {
        match parse(&read(Document::Manifest(digest))?)? {
            Manifest::Index(choices) => {
                digest = choose(&choices, &Platform::here())
                    .or_else(|error| choices.first().ok_or(error))?
                    .blob
                    .digest
            }
            Manifest::Image { config, layers } => {
                let json = read(Document::Config(config.digest))?;
                // `None` accepts any platform.
                return Ok(parse_config(&json, layers.len(), None)?);
            }
        }
    }
    Err("its indexes are nested too deeply".into())
}

/// Returns the platforms for which the image `digest` was built, like `linux/amd64`. An empty list
/// means that the image may run on any platform.
///
/// # Errors
/// A document cannot be read, or is malformed.
pub(crate) fn platforms_of(
    digest: Digest,
    mut read: impl FnMut(Document) -> Result<Vec<u8>, ImageStoreError>,
) -> Result<Vec<String>, ImageStoreError> {
    // This is `None` if any manifest of the image names no platform.
    let platforms: Option<Vec<Platform>> = match parse(&read(Document::Manifest(digest))?)? {
        Manifest::Index(choices) => choices.into_iter().map(|choice| choice.platform).collect(),
        Manifest::Image { config, .. } => {
            serde_json::from_slice(&read(Document::Config(config.digest))?)
                .ok()
                .map(|platform| vec![platform])
        }
    };
    // `family` drops the variant, so that `linux/arm64/v8` becomes `linux/arm64`.
    let families: std::collections::BTreeSet<String> =
        platforms.iter().flatten().filter_map(Platform::family).collect();
    Ok(families.into_iter().collect())
}
