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

fn write_layer(to: &mut File, program: &Path, folder: &Path) -> io::Result<()> {
    header(to, Path::new("/tmp"), Kind::Folder, 0o1777)?;
    header(to, Path::new(DATA_DIR), Kind::Folder, 0o700)?;
    add(to, Path::new(PROGRAM), program, 0o755)?;
    // A release is static. A program from `cargo build` needs libraries of this machine.
    let listed =
        Command::new("ldd").arg(program).output().ok().filter(|listed| listed.status.success());
    let listed = listed
        .map(|listed| String::from_utf8_lossy(&listed.stdout).into_owned())
        .unwrap_or_default();
    for library in listed.split_whitespace().map(Path::new).filter(|path| path.is_absolute()) {
        add(to, library, library, 0o755)?;
    }
    add(to, Path::new(CONFIG).parent().expect("it is a file"), folder, 0o600)?;
    to.write_all(&END)
}

fn wrap(to: &mut File, layer: &Path, tag: &str, architecture: &str) -> io::Result<()> {
    let kind = |name: &str| format!("application/vnd.oci.image.{name}");
    let blob = |digest: &str| format!("blobs/{}", digest.replace(':', "/"));
    let id = |text: &str| digest_of(text.as_bytes()).to_string();
    let part = |name: &str, text: &str| json!({ "mediaType": kind(name), "digest": id(text), "size": text.len() });

    // Build the config, the manifest and the index entry. Each refers to the previous one by
    // digest.
    let digest = format!("sha256:{}", Digest::of_file(layer)?.as_str());
    let run = json!({
        "Entrypoint": [PROGRAM], "Env": [format!("DISCO_CONFIG={CONFIG}")],
        "Volumes": { DATA_DIR: {} }, "ExposedPorts": { format!("{PORT}/tcp"): {} },
    });
    let processor = if architecture == "aarch64" { "arm64" } else { "amd64" };
    let files = json!({ "type": "layers", "diff_ids": [digest] });
    let config =
        json!({ "architecture": processor, "os": "linux", "config": run, "rootfs": files })
            .to_string();
    let layers = json!([{ "mediaType": kind("layer.v1.tar"), "digest": digest, "size": layer.metadata()?.len() }]);
    let own = kind("manifest.v1+json");
    let of_config = part("config.v1+json", &config);
    let manifest =
        json!({ "schemaVersion": 2, "mediaType": own, "config": of_config, "layers": layers })
            .to_string();
    let mut listed = part("manifest.v1+json", &manifest);
    let name = format!("docker.io/library/{tag}");
    listed["annotations"] =
        json!({ "io.containerd.image.name": name, "org.opencontainers.image.ref.name": name });

    // Write the layer and these documents into the archive.
    for folder in ["blobs", "blobs/sha256"] {
        header(to, Path::new(folder), Kind::Folder, 0o755)?;
    }
    add(to, Path::new(&blob(&digest)), layer, 0o644)?;
    for (name, text) in [
        (
            "manifest.json".into(),
            json!([{ "Config": blob(&id(&config)), "RepoTags": [tag], "Layers": [blob(&digest)] }])
                .to_string(),
        ),
        ("oci-layout".into(), json!({ "imageLayoutVersion": "1.0.0" }).to_string()),
        ("index.json".into(), json!({ "schemaVersion": 2, "manifests": [listed] }).to_string()),
        (blob(&id(&config)), config),
        (blob(&id(&manifest)), manifest),
    ] {
        add_bytes(to, Path::new(&name), text.as_bytes(), text.len() as u64, 0o644)?;
    }
    to.write_all(&END)
}

/// Adds a file, or a folder with all that is in it.
fn add(to: &mut File, name: &Path, from: &Path, mode: u32) -> io::Result<()> {
    if !from.is_dir() {
        return add_bytes(to, name, File::open(from)?, from.metadata()?.len(), mode);
    }
    header(to, name, Kind::Folder, mode | 0o100)?;
    let mut inside =
        fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    inside.retain(|name| name != ".gitignore");
    inside.sort();
    inside.iter().try_for_each(|one| add(to, &name.join(one), &from.join(one), mode))
}

fn add_bytes(to: &mut File, name: &Path, from: impl Read, bytes: u64, mode: u32) -> io::Result<()> {
    // A header has eleven octal digits for the size.
    if bytes >= 1 << 33 {
        return Err(io::Error::other(
            "an image must be smaller than 8 GiB: let the nodes fetch large images from a registry",
        ));
    }
    header(to, name, Kind::File { bytes }, mode)?;
    if io::copy(&mut from.take(bytes), to)? != bytes {
        return Err(io::Error::other(format!("{} changed while it was read", name.display())));
    }
    to.write_all(padding(bytes))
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
