//! Writes the container image of a node: `discod` and its folder, in one layer. The archive is an
//! OCI layout, and also has the `manifest.json` that Docker before version 25 needs.

use crate::folder::tar::{END, Header, Kind, padding};
use disco_model::cluster::node::PORT;
use disco_os::digest::{Digest, digest_of};
use disco_provider::unit::{CONFIG, DATA_DIR, PROGRAM};
use serde_json::json;
use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    os::unix::{ffi::OsStrExt as _, fs::OpenOptionsExt as _},
    path::Path,
    process::Command,
};

/// Builds an image tag that Docker accepts from the cluster's name.
pub fn tag(cluster: &str, kind: &str) -> String {
    let words = cluster
        .split(|letter: char| !letter.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty());
    words.chain([kind]).collect::<Vec<_>>().join("-").to_lowercase() + ":latest"
}

/// Writes the image archive, with `program` as `discod` and `folder` as /etc/disco.
pub fn write(
    archive: &Path,
    tag: &str,
    program: &Path,
    architecture: &str,
    folder: &Path,
) -> io::Result<()> {
    let layer = archive.with_extension("layer");
    let written = write_layer(&mut create(&layer)?, program, folder)
        .and_then(|()| wrap(&mut create(archive)?, &layer, tag, architecture));
    written.and(fs::remove_file(layer))
}

fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Writes the image's only layer as a tar archive: `program` as `discod`, any shared libraries that
/// it needs, and `folder` as /etc/disco.
fn write_layer(output: &mut File, program: &Path, folder: &Path) -> io::Result<()> {
    header(output, Path::new("/tmp"), Kind::Folder, 0o1777)?;
    header(output, Path::new(DATA_DIR), Kind::Folder, 0o700)?;
    add(output, Path::new(PROGRAM), program, 0o755)?;
    // A release build is statically linked. A binary from `cargo build` needs shared libraries of
    // this machine, so add those that `ldd` lists.
    let ldd_output = Command::new("ldd")
        .arg(program)
        .output()
        .ok()
        .filter(|ldd_output| ldd_output.status.success());
    let ldd_output = ldd_output
        .map(|ldd_output| String::from_utf8_lossy(&ldd_output.stdout).into_owned())
        .unwrap_or_default();
    for library in ldd_output.split_whitespace().map(Path::new).filter(|path| path.is_absolute()) {
        add(output, library, library, 0o755)?;
    }
    add(output, Path::new(CONFIG).parent().expect("it is a file"), folder, 0o600)?;
    output.write_all(&END)
}

/// Writes an image archive that `docker load` accepts around the tar file `layer`: an OCI layout,
/// plus the `manifest.json` that older Docker versions need.
fn wrap(output: &mut File, layer: &Path, tag: &str, architecture: &str) -> io::Result<()> {
    let media_type = |name: &str| format!("application/vnd.oci.image.{name}");
    let blob_path = |digest: &str| format!("blobs/{}", digest.replace(':', "/"));
    let digest_text = |text: &str| digest_of(text.as_bytes()).to_string();
    let descriptor = |name: &str, text: &str| json!({ "mediaType": media_type(name), "digest": digest_text(text), "size": text.len() });

    // Build the config, the manifest and the index entry. Each refers to the previous one by
    // digest.
    let digest = format!("sha256:{}", Digest::of_file(layer)?.as_str());
    let run_config = json!({
        "Entrypoint": [PROGRAM], "Env": [format!("DISCO_CONFIG={CONFIG}")],
        "Volumes": { DATA_DIR: {} }, "ExposedPorts": { format!("{PORT}/tcp"): {} },
    });
    let processor = if architecture == "aarch64" { "arm64" } else { "amd64" };
    let files = json!({ "type": "layers", "diff_ids": [digest] });
    let config =
        json!({ "architecture": processor, "os": "linux", "config": run_config, "rootfs": files })
            .to_string();
    let layers = json!([{ "mediaType": media_type("layer.v1.tar"), "digest": digest, "size": layer.metadata()?.len() }]);
    let manifest_type = media_type("manifest.v1+json");
    let config_descriptor = descriptor("config.v1+json", &config);
    let manifest =
        json!({ "schemaVersion": 2, "mediaType": manifest_type, "config": config_descriptor, "layers": layers })
            .to_string();
    let mut index_entry = descriptor("manifest.v1+json", &manifest);
    let name = format!("docker.io/library/{tag}");
    index_entry["annotations"] =
        json!({ "io.containerd.image.name": name, "org.opencontainers.image.ref.name": name });

    // Write the layer and these documents into the archive.
    for folder in ["blobs", "blobs/sha256"] {
        header(output, Path::new(folder), Kind::Folder, 0o755)?;
    }
    add(output, Path::new(&blob_path(&digest)), layer, 0o644)?;
    for (name, text) in [
        (
            "manifest.json".into(),
            json!([{ "Config": blob_path(&digest_text(&config)), "RepoTags": [tag], "Layers": [blob_path(&digest)] }])
                .to_string(),
        ),
        ("oci-layout".into(), json!({ "imageLayoutVersion": "1.0.0" }).to_string()),
        ("index.json".into(), json!({ "schemaVersion": 2, "manifests": [index_entry] }).to_string()),
        (blob_path(&digest_text(&config)), config),
        (blob_path(&digest_text(&manifest)), manifest),
    ] {
        add_bytes(output, Path::new(&name), text.as_bytes(), text.len() as u64, 0o644)?;
    }
    output.write_all(&END)
}

/// Adds the file or folder `source` to the tar archive under `name`. Folders are added recursively
/// in sorted order, without `.gitignore` files.
fn add(output: &mut File, name: &Path, source: &Path, mode: u32) -> io::Result<()> {
    if !source.is_dir() {
        return add_bytes(output, name, File::open(source)?, source.metadata()?.len(), mode);
    }
    // `mode` is meant for files. A folder also needs the owner's execute bit, so that it can be
    // entered.
    header(output, name, Kind::Folder, mode | 0o100)?;
    let mut entries = fs::read_dir(source)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<io::Result<Vec<_>>>()?;
    entries.retain(|name| name != ".gitignore");
    entries.sort();
    entries.iter().try_for_each(|one| add(output, &name.join(one), &source.join(one), mode))
}

/// Adds a file of exactly `bytes` bytes, read from `source`, to the tar archive.
fn add_bytes(
    output: &mut File,
    name: &Path,
    source: impl Read,
    bytes: u64,
    mode: u32,
) -> io::Result<()> {
    // A header has eleven octal digits for the size.
    if bytes >= 1 << 33 {
        return Err(io::Error::other(
            "an image must be smaller than 8 GiB: let the nodes fetch large images from a registry",
        ));
    }
    header(output, name, Kind::File { bytes }, mode)?;
    if io::copy(&mut source.take(bytes), output)? != bytes {
        return Err(io::Error::other(format!("{} changed while it was read", name.display())));
    }
    output.write_all(padding(bytes))
}

fn header(to: &mut File, name: &Path, kind: Kind, mode: u32) -> io::Result<()> {
    Header {
        name: name.strip_prefix("/").unwrap_or(name).as_os_str().as_bytes(),
        kind,
        mode,
        owner: (0, 0),
        modified: 0,
    }
    .write(to)
}
