//! Imports an image from an archive (from `docker save` or `podman save`, or an OCI layout) into
//! the node's store of blobs. The table of contents is often the archive's last file, so each file
//! is stored before its purpose is known. Files that no image needs are deleted later.
//!
//! All projects share the store, so a sender must not gain access to another project's blob just by
//! naming its digest. The import therefore tracks which blobs the sender may use: those that it has
//! sent, and those of the images that it may already read.

#![allow(clippy::disallowed_methods, reason = "runs on helper threads, or in child processes")]

use super::{
    blobs::BlobStore,
    error::{ImageStoreError, cannot},
    manifest::{Blob, IndexEntry, Manifest, Platform, bundle, is_bundle, parse},
    name::ImageName,
    proofs::{ANY_ORIGIN, Proof},
    record::{Document, ImageRecord, PARTS_MAX},
};
use disco_model::{
    base::{
        digest::Digest,
        limits::{IMAGE_ARCHIVE_FILES_MAX, IMAGE_MANIFEST_BYTES_MAX, LAYER_BYTES_MAX},
    },
    services::image::owner,
};
use disco_os::{
    archive::{
        patch,
        tar::{Entry, Kind, Tar},
    },
    digest::HashingReader,
};
use disco_runner::archives::inflate::inflate;
use serde::Deserialize;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    env::consts::ARCH,
    fs::File,
    io::{self, BufRead, BufReader, Read},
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
    /// The files whose content was in the archive.
    sent: Vec<Digest>,
    /// The files that the sender has sent, or may read in the store. `None`: it may read all.
    permitted: Option<Vec<Blob>>,
}

/// Stores the files of an image archive, and returns the image's digest. If the archive contains
/// several images, `image_name` selects one.
///
/// `joins` lists stored images for other architectures, which are combined with this one.
/// `readable` lists the stored images whose files the sender may reuse without sending them; `None`
/// allows all. This keeps a project from obtaining another project's files by naming their digests.
///
/// Without `joins`, the archive's images for the `architectures` of devices are kept too.
///
/// # Errors
/// The archive has no such image, or it cannot be read or stored.
pub(super) fn read(
    from: impl BufRead,
    store: &BlobStore,
    image_name: Option<&str>,
    joins: Option<&[Digest]>,
    readable: Option<&[Digest]>,
    architectures: &[String],
) -> Result<Digest, ImageStoreError> {
    let read_error = |error| cannot("read the archive")(error);
    let mut tar = Tar::new(inflate(from).map_err(read_error)?);
    let readable_records: Vec<_> =
        readable.into_iter().flatten().filter_map(|it| store.record(it)).collect();
    let mut contents = Contents::default();
    if readable.is_some() {
        contents.permitted =
            Some(readable_records.iter().flat_map(ImageRecord::files).copied().collect());
    }
    while let Some(entry) = tar.next_entry().map_err(read_error)? {
        contents.add(&entry, &mut tar, store)?;
    }

    // An OCI layout has an index.json. Before Docker 25, `docker save` wrote only a manifest.json.
    let digest = match (contents.json(store, "index.json"), contents.json(store, "manifest.json")) {
        (Some(index), _) => match parse(&index)? {
            Manifest::Index(choices) => choose(choices, image_name)?,
            Manifest::Image { .. } => return Err("its index.json is not an index".into()),
        },
        (None, Some(list)) => contents.import_legacy_docker_image(store, &list, image_name)?,
        (None, None) => {
            return Err(
                "it is not an image archive; `docker save` or `podman save` makes one".into()
            );
        }
    };

    if let Some(readable) = readable {
        if let Some(other) = joins.into_iter().flatten().find(|other| !readable.contains(other)) {
            return Err(format!("the project has no image {other} to join; apply it again").into());
        }
        contents.check_sender_may_use_all_blobs(store, digest)?;
    }

    let digest = match joins {
        Some(others) => join(store, digest, others)?,
        None => contents.bundle_for_devices(store, digest, architectures)?.unwrap_or(digest),
    };
    let record = store.parse_and_store_record(&digest)?;
    if let Some(layer) = record.files().find(|layer| !store.has(layer)) {
        return Err(lacks(&layer.digest));
    }

    // The layers that the archive left out come from the store. Check that they are not corrupt.
    verify_reused_layers(store, &record, &contents.sent)?;

    // The store records from which registry it got each image. This one comes from none, so record
    // it under `ANY_ORIGIN`.
    store.record_origin_has_image(&digest, ANY_ORIGIN).map_err(ImageStoreError::Disk)?;
    // An image that comes from a project's folder has a name that starts with the project, like
    // `blog/./app.tar`, and stays private to it. Mark any other image as shared by all projects.
    let owning_project = image_name.and_then(owner);
    if owning_project.is_none() {
        store.add_proof(&digest, Proof::Shared).map_err(ImageStoreError::Disk)?;
    }
    Ok(digest)
}

/// Checks the digests of the image's layers that were reused from the store. The blobs in `sent`
/// came with the archive, and were hashed on arrival. Deletes all damaged layers and then fails, so
/// that the user's next attempt sends them again.
fn verify_reused_layers(
    store: &BlobStore,
    record: &ImageRecord,
    sent: &[Digest],
) -> Result<(), ImageStoreError> {
    let mut is_damaged = false;
    for layer in record.all_layers() {
        // Skip a layer that was verified recently. Also skip one that this loop has just deleted,
        // because an image may list a layer twice.
        if !store.has(layer) || store.is_known_sound(&layer.digest) {
            continue;
        }
        let is_sent = sent.contains(&layer.digest);
        if !is_sent && store.delete_damaged(&layer.digest).map_err(cannot("read a layer"))? {
            is_damaged = true;
        } else {
            // Remember that the layer is intact, to save the next import from hashing it.
            store.note_sound(layer).map_err(ImageStoreError::Disk)?;
        }
    }
    if is_damaged {
        return Err(
            "the node's copy of a layer was damaged; repeat the command to replace it".into()
        );
    }
    Ok(())
}

fn lacks(layer: &Digest) -> ImageStoreError {
    format!("the archive lacks the layer {layer}").into()
}

/// Computes the digest of a layer's uncompressed content, and records it in the store, so that it
/// need not be computed again.
pub(super) fn unpacked_digest(store: &BlobStore, layer: &Blob) -> io::Result<Digest> {
    let packed = BufReader::new(File::open(store.path(&layer.digest))?);
    let mut unpacked = HashingReader::new(inflate(packed)?.take(LAYER_BYTES_MAX));
    io::copy(&mut unpacked, &mut io::sink())?;
    let content_digest = unpacked.finish();
    store.add_proof(&layer.digest, Proof::UnpacksTo(content_digest))?;
    Ok(content_digest)
}

/// Combines `image` with `others` into one multi-architecture image, and returns its digest. Where
/// an architecture occurs twice, `image` wins.
fn join(store: &BlobStore, image: Digest, others: &[Digest]) -> Result<Digest, ImageStoreError> {
    let mut parts = BTreeMap::new();
    for other in others {
        parts.extend(store.parse_and_store_record(other)?.manifests);
    }
    let new_manifests =
        ImageRecord::read_one(image, true, &mut |document| store.document(document))?.manifests;
    if new_manifests.is_empty() {
        return Err("the image does not specify its architecture".into());
    }
    parts.extend(new_manifests);
    Ok(store.add(bundle(&parts).as_bytes()).map_err(ImageStoreError::Disk)?.digest)
}

impl Contents {
    /// Handles one tar entry: stores a file as a blob, or records a link. A symbolic link to
    /// `sha256:…` stands for a blob that the sender has left out because the store has it already.
    /// A patch is applied to its stored base, and the result is stored as if it had been sent.
    fn add(
        &mut self,
        entry: &Entry,
        content: &mut impl Read,
        store: &BlobStore,
    ) -> Result<(), ImageStoreError> {
        let name = normalize_path(&String::from_utf8_lossy(&entry.path));
        if self.files.len() + self.links.len() == IMAGE_ARCHIVE_FILES_MAX {
            return Err(format!("the archive has more than {IMAGE_ARCHIVE_FILES_MAX} files").into());
        }

        let target = String::from_utf8_lossy(&entry.link);
        match entry.kind {
            Kind::File => {
                let blob = match name.strip_prefix(patch::NAME_PREFIX).map(str::parse::<Digest>) {
                    Some(Ok(base)) => self.store_patched(&base, content, store)?,
                    _ => {
                        store.check_space(entry.size)?;
                        store.take(content).map_err(cannot(format!("store {name}")))?
                    }
                };
                self.allow_sender_to_use(blob);
                self.sent.push(blob.digest);
                self.files.insert(name, blob);
            }
            Kind::Symlink if target.starts_with("sha256:") => {
                let digest = target.parse::<Digest>().map_err(|error| error.to_string())?;
                match store.path(&digest).metadata() {
                    Ok(metadata) if self.sender_may_use(&digest) => {
                        self.files.insert(name, Blob { digest, bytes: metadata.len() });
                    }
                    _ => return Err(lacks(&digest)),
                }
            }
            Kind::HardLink => drop(self.links.insert(name, normalize_path(&target))),
            Kind::Symlink => {
                let folder = name.rsplit_once('/').map_or("", |(folder, _)| folder);
                let target = normalize_path(&format!("{folder}/{target}"));
                self.links.insert(name, target);
            }
            Kind::Folder | Kind::Fifo | Kind::Device => {}
        }
        Ok(())
    }

    /// Stores the blob that the patch in `content` makes from the blob `base`.
    fn store_patched(
        &self,
        base: &Digest,
        content: impl Read,
        store: &BlobStore,
    ) -> Result<Blob, ImageStoreError> {
        let file = match File::open(store.path(base)) {
            Ok(file) if self.sender_may_use(base) => file,
            _ => return Err(lacks(base)),
        };
        let patched = patch::apply(file, content).map_err(cannot("read a patch"))?;
        store.check_space(patched.limit())?;
        store.take(patched).map_err(cannot("apply a patch"))
    }

    fn allow_sender_to_use(&mut self, blob: Blob) {
        if let Some(permitted) = &mut self.permitted {
            permitted.push(blob);
        }
    }

    fn sender_may_use(&self, digest: &Digest) -> bool {
        self.permitted.as_ref().is_none_or(|all| all.iter().any(|blob| blob.digest == *digest))
    }

    /// Checks that the sender may use every document and layer of `image`. Otherwise it could
    /// upload a manifest that refers to another project's private layer, and then run that layer.
    /// The error does not reveal whether the store has the blob.
    fn check_sender_may_use_all_blobs(
        &self,
        store: &BlobStore,
        image: Digest,
    ) -> Result<(), ImageStoreError> {
        let mut pending = vec![image];
        let mut seen = BTreeSet::new();
        while let Some(digest) = pending.pop() {
            let mut read = |document| {
                let (Document::Manifest(digest) | Document::Config(digest)) = document;
                if !self.sender_may_use(&digest) {
                    return Err(format!("the document {digest} is missing").into());
                }
                store.document(document)
            };
            if !seen.insert(digest) {
                continue;
            }
            let json = read(Document::Manifest(digest))?;
            // A bundle is an index that Disco has made from one image for each architecture. Nodes
            // store all of these images, so check each one.
            if is_bundle(&json)
                && let Manifest::Index(parts) = parse(&json)?
            {
                pending.extend(parts.iter().map(|part| part.blob.digest));
            } else {
                let allows_any_platform = true;
                let record = ImageRecord::read_one(digest, allows_any_platform, &mut read)?;
                self.check_layers(store, &record)?;
            }
        }
        Ok(())
    }

    /// Checks that each layer unpacks to the digest that the image claims.
    ///
    /// Nodes cache unpacked layers by that digest. Without this check, an image could claim the
    /// digest of another project's layer, and its containers would get that layer's files from the
    /// cache.
    fn check_layers(&self, store: &BlobStore, record: &ImageRecord) -> Result<(), ImageStoreError> {
        for (layer, claimed) in record.layers.iter().zip(&record.config.layers) {
            if !self.sender_may_use(&layer.digest) {
                return Err(lacks(&layer.digest));
            }
            if store.is_known_to_unpack(&layer.digest, *claimed) {
                continue;
            }
            let actual = unpacked_digest(store, layer).map_err(cannot("read a layer"))?;
            if actual != *claimed {
                return Err(format!(
                    "a layer's content has the digest {actual}, and not {claimed}"
                )
                .into());
            }
        }
        Ok(())
    }

    /// Makes a bundle of the parts of `image` for this node and for the `architectures` of devices,
    /// and returns its digest. Returns `None` if the archive has no part that only devices need.
    fn bundle_for_devices(
        &self,
        store: &BlobStore,
        image: Digest,
        architectures: &[String],
    ) -> Result<Option<Digest>, ImageStoreError> {
        let others = architectures.iter().map(String::as_str).filter(|it| *it != ARCH);
        if others.clone().next().is_none() {
            return Ok(None);
        }
        let part_for = |architecture: &str| {
            let (platform, allows_any_platform) = (Platform::of(architecture), false);
            let mut read = |document| store.document(document);
            let record =
                ImageRecord::read_for(platform, image, allows_any_platform, &mut read).ok()?;
            // An index often lists platforms whose files the archive lacks.
            let is_complete =
                record.files().all(|it| store.has(it) && self.sender_may_use(&it.digest));
            if is_complete { record.manifests.into_iter().next() } else { None }
        };
        let parts: BTreeMap<String, Blob> =
            [ARCH].into_iter().chain(others).filter_map(part_for).take(PARTS_MAX).collect();
        if parts.keys().all(|architecture| architecture == ARCH) {
            return Ok(None);
        }
        if self.permitted.is_some() {
            for manifest in parts.values() {
                self.check_sender_may_use_all_blobs(store, manifest.digest)?;
            }
        }
        Ok(Some(store.add(bundle(&parts).as_bytes()).map_err(ImageStoreError::Disk)?.digest))
    }

    /// Returns the blob of the archive's file `name`, following up to `LINKS_MAX` links.
    fn find(&self, name: &str) -> Option<Blob> {
        let mut name = normalize_path(name);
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
    fn import_legacy_docker_image(
        &mut self,
        store: &BlobStore,
        list: &[u8],
        image_name: Option<&str>,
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

        // The new manifests refer only to files from the archive, so treat them as if the sender
        // had sent them too.
        for choice in &choices {
            self.allow_sender_to_use(choice.blob);
        }
        Ok(choose(choices, image_name)?)
    }
}

/// Returns the digest of the archive's only image, or else of the image called `requested`. Names
/// also match in their full form, with the default registry and tag. The error lists the choices.
fn choose(mut choices: Vec<IndexEntry>, requested: Option<&str>) -> Result<Digest, String> {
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
    let parse_name = |name: &str| name.parse::<ImageName>().ok();
    let matches_request = |name: &String| {
        requested.is_some_and(|requested| {
            name == requested
                || parse_name(name).is_some_and(|name| Some(name) == parse_name(requested))
        })
    };
    let digest = choices
        .iter()
        .find(|choice| choice.names.iter().any(matches_request))
        .map(|choice| choice.blob.digest);
    digest.ok_or_else(|| {
        let names: Vec<&str> =
            choices.iter().filter_map(|choice| choice.names.first()).map(String::as_str).collect();
        format!("the archive has {} images, so name one: {:.500}", choices.len(), names.join(", "))
    })
}

/// Normalizes a path by resolving `.` and `..`.
fn normalize_path(name: &str) -> String {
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
    use std::{env::consts::ARCH, fs, path::Path};

    #[test]
    fn an_attestation_is_no_second_image() {
        let [image, attestation] = [1, 2].map(|byte| Digest::new([byte; 32]).to_string());
        let about = json!({ "io.containerd.manifest.subject": image });
        let first = json!({ "digest": attestation, "size": 1, "annotations": about });
        let index = json!({ "manifests": [first, { "digest": image, "size": 1 }] });
        let Ok(Manifest::Index(choices)) = parse(index.to_string().as_bytes()) else { panic!() };
        assert_eq!(choose(choices, None).unwrap().to_string(), image);
    }

    /// An archive whose one layer claims to unpack to `secret`. Without `content` it is left out.
    fn archive(content: Option<&str>, is_oci: bool) -> Vec<u8> {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
        let digest = |text: &str| disco_os::digest::digest_of(text.as_bytes()).to_string();
        let named = |text: &str| json!({ "digest": digest(text), "size": text.len() });
        let config = json!({ "rootfs": { "diff_ids": [digest("secret")] } }).to_string();
        write("config", &config);
        match content {
            Some(content) => write("layer", content),
            None if is_oci => {}
            None => {
                std::os::unix::fs::symlink(digest("secret"), folder.path().join("layer")).unwrap()
            }
        }
        if is_oci {
            let layer = named(content.unwrap_or("secret"));
            let manifest = json!({ "config": named(&config), "layers": [layer] }).to_string();
            write("manifest", &manifest);
            write("index.json", &json!({ "manifests": [named(&manifest)] }).to_string());
        } else {
            write("manifest.json", r#"[{"Config":"config","Layers":["layer"]}]"#);
        }
        tar_of(folder.path())
    }

    fn tar_of(folder: &Path) -> Vec<u8> {
        let mut tar = std::process::Command::new("tar");
        tar.args(["-cf", "-", "."]).current_dir(folder).output().unwrap().stdout
    }

    #[test]
    fn only_a_sender_who_may_read_a_layer_can_leave_it_out() {
        for is_oci in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let store = BlobStore::open(folder.path()).unwrap();
            let push = |content, joins: Option<&[Digest]>, readable: Option<&[Digest]>| {
                read(&archive(content, is_oci)[..], &store, None, joins, readable, &[])
                    .map_err(String::from)
            };
            let unknown = push(None, None, Some(&[])).unwrap_err();
            let image = push(Some("secret"), None, Some(&[])).unwrap();
            assert_eq!(push(None, None, Some(&[image])), Ok(image));
            assert_eq!(push(None, None, None), Ok(image));
            assert_eq!(push(None, None, Some(&[])), Err(unknown));
            assert!(push(Some("other"), None, Some(&[])).unwrap_err().contains("has the digest"));
            assert!(
                push(Some("secret"), Some(&[image]), Some(&[])).unwrap_err().contains("to join")
            );
        }
    }

    #[test]
    fn only_a_sender_who_may_read_a_layer_can_patch_it_and_the_result_is_verified() {
        let folder = tempfile::tempdir().unwrap();
        let store = BlobStore::open(folder.path()).unwrap();
        let image =
            read(&archive(Some("secret"), true)[..], &store, None, None, None, &[]).unwrap();

        let digest = |text: &str| disco_os::digest::digest_of(text.as_bytes()).to_string();
        let named = |text: &str| json!({ "digest": digest(text), "size": text.len() });
        let push = |added: &str, readable: &[Digest]| {
            let sent = tempfile::tempdir().unwrap();
            let write =
                |name: &str, bytes: &[u8]| fs::write(sent.path().join(name), bytes).unwrap();
            let mut bytes = Vec::new();
            let steps = [patch::Step { offset: 0, kept: 6, added: 1 }];
            patch::write(&mut bytes, &steps, |_, to| io::Write::write_all(to, added.as_bytes()))
                .unwrap();
            write(&format!("{}{}", patch::NAME_PREFIX, digest("secret")), &bytes);
            let config = json!({ "rootfs": { "diff_ids": [digest("secrets")] } }).to_string();
            let manifest =
                json!({ "config": named(&config), "layers": [named("secrets")] }).to_string();
            write("config", config.as_bytes());
            write("manifest", manifest.as_bytes());
            write("index.json", json!({ "manifests": [named(&manifest)] }).to_string().as_bytes());
            read(&tar_of(sent.path())[..], &store, None, None, Some(readable), &[])
                .map_err(String::from)
        };
        assert!(push("s", &[]).unwrap_err().contains(&digest("secret")));
        assert!(push("x", &[image]).unwrap_err().contains(&digest("secrets")));
        assert!(store.complete(&push("s", &[image]).unwrap()).is_some());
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
        assert!(
            String::from(store.parse_and_store_record(&other).unwrap_err())
                .contains("there are linux/riscv64")
        );
        let first_part = [join(&store, other, &[]).unwrap()];
        let both = join(&store, own, &first_part).unwrap();
        assert_eq!(join(&store, other, &[own]).map_err(String::from), Ok(both));
        let record = store.parse_and_store_record(&both).unwrap();
        assert_eq!(
            (record.layers, record.manifests.len(), record.documents.len()),
            (vec![own_layer], 2, 5)
        );
        assert!(store.complete(&both).is_some());

        let sent = tempfile::tempdir().unwrap();
        let index = json!({ "manifests": [{ "digest": own.to_string(), "size": 1 }] });
        fs::write(sent.path().join("index.json"), index.to_string()).unwrap();
        let archive = tar_of(sent.path());
        let push =
            || read(&archive[..], &store, None, Some(&first_part), None, &[]).map_err(String::from);
        assert_eq!(push(), Ok(both));
        fs::write(store.path(&other_layer.digest), vec![0; other_layer.bytes as usize]).unwrap();
        assert!(push().unwrap_err().contains("damaged"));
        assert!(store.complete(&both).is_none());
    }
}
