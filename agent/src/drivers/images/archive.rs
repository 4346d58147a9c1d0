//! Reads an image from an archive into the store. The archive is from `docker save` or
//! `podman save`, or it is an OCI layout.
//!
//! The table of contents is often the archive's last file. So each file is stored before its
//! purpose is known. Files that no image needs are deleted later, together with unused images.

use super::{
    blobs::BlobStore,
    error::{ImageStoreError, cannot},
    manifest::{Blob, IndexEntry, Manifest, bundle, parse},
    name::ImageName,
    record::ImageRecord,
};
use disco_model::base::{
    digest::Digest,
    limits::{IMAGE_ARCHIVE_FILES_MAX, IMAGE_MANIFEST_BYTES_MAX},
};
use disco_os::archive::tar::{Entry, Kind, Tar};
use disco_runner::archives::inflate::inflate;
use serde::Deserialize;
use serde_json::json;
use std::{
    collections::BTreeMap,
    io::{BufRead, Read},
};

/// Maximum length of a chain of links.
const LINKS_MAX: usize = 4;

/// The files of an archive, indexed by name.
#[derive(Default)]
struct Contents {
    files: BTreeMap<String, Blob>,
    /// The target of each link. If a layer occurs several times, archives often store the
    /// repetitions as links to the first file.
    links: BTreeMap<String, String>,
}

/// Returns the digest of the image. If the archive contains several images, `wanted` is the name of
/// the image to read. `joins`: see `Work::Import`.
///
/// # Errors
/// The archive has no such image, or it cannot be read or stored.
pub(super) fn read(
    from: impl BufRead,
    store: &BlobStore,
    wanted: Option<&str>,
    joins: Option<&[Digest]>,
) -> Result<Digest, ImageStoreError> {
    let broken = |error| cannot("read the archive")(error);
    let mut tar = Tar::new(inflate(from).map_err(broken)?);
    let mut contents = Contents::default();
    while let Some(entry) = tar.next_entry().map_err(broken)? {
        contents.add(&entry, &mut tar, store)?;
    }
    let digest = match (contents.json(store, "index.json"), contents.json(store, "manifest.json")) {
        (Some(index), _) => match parse(&index)? {
            Manifest::Index(choices) => choose(choices, wanted)?,
            Manifest::Image { .. } => return Err("its index.json is not an index".into()),
        },
        (None, Some(list)) => contents.old_image(store, &list, wanted)?,
        (None, None) => {
            return Err(
                "it is not an image archive; `docker save` or `podman save` makes one".into()
            );
        }
    };
    let digest = joins.map_or(Ok(digest), |others| join(store, digest, others))?;
    let record = store.learn(&digest)?;
    match record.files().find(|layer| !store.has(layer)) {
        Some(layer) => Err(format!("the archive lacks the layer {}", layer.digest).into()),
        None => Ok(digest),
    }
}

fn join(store: &BlobStore, image: Digest, others: &[Digest]) -> Result<Digest, ImageStoreError> {
    let mut parts = BTreeMap::new();
    for other in others {
        parts.extend(store.learn(other)?.manifests);
    }
    let own =
        ImageRecord::read_one(image, true, &mut |document| store.document(document))?.manifests;
    if own.is_empty() {
        return Err("the image does not name its architecture".into());
    }
    parts.extend(own);
    Ok(store.add(bundle(&parts).as_bytes()).map_err(ImageStoreError::Disk)?.digest)
}

impl Contents {
    fn add(
        &mut self,
        entry: &Entry,
        content: &mut impl Read,
        store: &BlobStore,
    ) -> Result<(), ImageStoreError> {
        let name = plain(&String::from_utf8_lossy(&entry.path));
        if self.files.len() + self.links.len() == IMAGE_ARCHIVE_FILES_MAX {
            return Err(format!("the archive has more than {IMAGE_ARCHIVE_FILES_MAX} files").into());
        }
        let target = String::from_utf8_lossy(&entry.link);
        match entry.kind {
            Kind::File => {
                store.check_space(entry.size)?;
                let blob = store.take(content).map_err(cannot(format!("store {name}")))?;
                self.files.insert(name, blob);
            }
            Kind::HardLink => drop(self.links.insert(name, plain(&target))),
            Kind::Symlink => {
                let folder = name.rsplit_once('/').map_or("", |(folder, _)| folder);
                let target = plain(&format!("{folder}/{target}"));
                self.links.insert(name, target);
            }
            Kind::Folder | Kind::Fifo | Kind::Device => {}
        }
        Ok(())
    }

    fn find(&self, name: &str) -> Option<Blob> {
        let mut name = plain(name);
        for _ in 0..LINKS_MAX {
            match self.links.get(&name) {
                Some(target) => name.clone_from(target),
                None => break,
            }
        }
        self.files.get(&name).copied()
    }

    fn json(&self, store: &BlobStore, name: &str) -> Option<Vec<u8>> {
        store.read(&self.find(name)?.digest, IMAGE_MANIFEST_BYTES_MAX)
    }

    /// Reads an image in the format that `docker save` wrote before Docker 25. This format has no
    /// OCI manifest, so this function creates one.
    fn old_image(
        &self,
        store: &BlobStore,
        list: &[u8],
        wanted: Option<&str>,
    ) -> Result<Digest, ImageStoreError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Listed {
            config: String,
            repo_tags: Option<Vec<String>>,
            layers: Vec<String>,
        }
        let listed: Vec<Listed> = serde_json::from_slice(list)
            .map_err(|error| format!("its manifest.json is malformed: {error}"))?;
        let blob =
            |name: &String| self.find(name).ok_or_else(|| format!("the archive lacks {name}"));
        let mut choices = Vec::new();
        for image in listed {
            let described = |kind: &str, Blob { digest, bytes }: Blob| json!({ "mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest.to_string(), "size": bytes });
            let layers = image
                .layers
                .iter()
                .map(|name| blob(name).map(|blob| described("layer.v1.tar", blob)));
            let manifest = json!({
                "schemaVersion": 2,
                "mediaType": "application/vnd.oci.image.manifest.v1+json",
                "config": described("config.v1+json", blob(&image.config)?),
                "layers": layers.collect::<Result<Vec<_>, String>>()?,
            });
            let blob = store.add(manifest.to_string().as_bytes()).map_err(ImageStoreError::Disk)?;
            choices.push(IndexEntry {
                blob,
                platform: None,
                names: image.repo_tags.unwrap_or_default(),
            });
        }
        Ok(choose(choices, wanted)?)
    }
}

fn choose(mut choices: Vec<IndexEntry>, wanted: Option<&str>) -> Result<Digest, String> {
    // An image with two names appears in the list twice, so remove the duplicate.
    choices.dedup_by(|second, first| {
        let is_same = second.blob.digest == first.blob.digest;
        if is_same {
            first.names.append(&mut second.names);
        }
        is_same
    });
    if let [only] = &choices[..] {
        return Ok(only.blob.digest);
    }
    let full = |name: &str| name.parse::<ImageName>().ok();
    let is_wanted = |name: &String| {
        wanted.is_some_and(|wanted| {
            name == wanted || full(name).is_some_and(|name| Some(name) == full(wanted))
        })
    };
    let found = choices
        .iter()
        .find(|choice| choice.names.iter().any(is_wanted))
        .map(|choice| choice.blob.digest);
    found.ok_or_else(|| {
        let names: Vec<&str> =
            choices.iter().filter_map(|choice| choice.names.first()).map(String::as_str).collect();
        format!("the archive has {} images, so name one: {:.500}", choices.len(), names.join(", "))
    })
}

/// Normalizes a path by resolving `.` and `..`.
fn plain(name: &str) -> String {
    let mut parts = Vec::new();
    for part in name.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drivers::images::manifest::Platform;
    use std::{env::consts::ARCH, fs};

    #[test]
    fn an_attestation_is_no_second_image() {
        let [image, attestation] = [1, 2].map(|byte| Digest::new([byte; 32]).to_string());
        let about = json!({ "io.containerd.manifest.subject": image });
        let first = json!({ "digest": attestation, "size": 1, "annotations": about });
        let index = json!({ "manifests": [first, { "digest": image, "size": 1 }] });
        let Ok(Manifest::Index(choices)) = parse(index.to_string().as_bytes()) else { panic!() };
        assert_eq!(choose(choices, None).unwrap().to_string(), image);
    }

    #[test]
    fn a_node_keeps_all_parts_of_a_bundle_and_runs_its_own() {
        let folder = tempfile::tempdir().unwrap();
        let store = BlobStore::open(folder.path()).unwrap();
        let [(own, own_layer), (other, other_layer)] = [ARCH, "riscv64"].map(|arch| {
            let add = |json: serde_json::Value| store.add(json.to_string().as_bytes()).unwrap();
            let named = |blob: Blob| json!({ "digest": blob.digest.to_string(), "size": blob.bytes });
            let layer = add(json!(arch));
            let go = Platform::of(arch).to_string().replace("linux/", "");
            let config = add(json!({ "os": "linux", "architecture": go, "rootfs": { "diff_ids": [layer.digest.to_string()] } }));
            (add(json!({ "config": named(config), "layers": [named(layer)] })).digest, layer)
        });
        assert!(String::from(store.learn(&other).unwrap_err()).contains("there are linux/riscv64"));
        let both = join(&store, own, &[join(&store, other, &[]).unwrap()]).unwrap();
        assert_eq!(join(&store, other, &[own]).map_err(String::from), Ok(both));
        let record = store.learn(&both).unwrap();
        assert_eq!(
            (record.layers, record.manifests.len(), record.documents.len()),
            (vec![own_layer], 2, 5)
        );
        assert!(store.complete(&both).is_some());
        fs::remove_file(store.path(&other_layer.digest)).unwrap();
        assert!(store.complete(&both).is_none());
    }
}
