//! Makes stand-ins for the container images that the Compose files in this folder use.
//!
//! A test cannot fetch public images. So `scripts/tools stacks` makes one base image with Debian's
//! databases and other servers. Each stand-in consists of this base image, the scripts in
//! `images/stand-in`, and the real image's settings from `images/images.json`.

use disco_pki::sha256;
use serde_json::{Value, json};
use std::{
    env, fs,
    os::unix::fs::{PermissionsExt, chown, symlink},
    path::{Path, PathBuf},
    process::Command,
};
use testkit::project::{Project, text};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stacks/images");
const PATH: &str = "PATH=/usr/local/bin:/usr/lib/postgresql/15/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Symbolic links (target, link) that put programs at the paths where the real images have them.
const LINKS: [(&str, &str); 5] = [
    ("/stand-in/cron.sh", "cron.sh"),
    ("/stand-in/healthcheck.sh", "usr/local/bin/healthcheck.sh"),
    ("/stand-in/traefik", "usr/local/bin/traefik"),
    ("/bin/busybox", "usr/local/bin/wget"),
    ("/usr/bin/mawk", "usr/local/bin/awk"),
];
/// Folders of the real images, with their owner and mode.
const FOLDERS: [(&str, u32, u32); 6] = [
    ("config", 0, 0o777),
    ("cache", 0, 0o777),
    ("media", 0, 0o777),
    ("prometheus", 65534, 0o755),
    ("var/lib/grafana", 472, 0o755),
    ("home/node/.n8n", 1000, 0o755),
];

/// A file in the store of images.
struct Blob {
    digest: String,
    bytes: u64,
}

impl Blob {
    fn of(content: &[u8]) -> Blob {
        Blob {
            digest: format!("sha256:{}", hex::encode(sha256(content))),
            bytes: content.len() as u64,
        }
    }

    fn json(&self) -> Value {
        json!({ "digest": self.digest, "size": self.bytes })
    }
}

/// Builds all stand-in images and pushes them to the cluster.
pub fn push(project: &Project) {
    let tools = env::var_os("DISCO_TOOLS")
        .expect("DISCO_TOOLS must name the folder in which `scripts/tools stacks` built its image");
    let programs = PathBuf::from(tools).join("images/stacks.tar");
    project.ok(&["image", "push", "stacks", &programs.display().to_string()]);

    let folder = tempfile::tempdir().expect("a temporary folder");
    let root = folder.path().join("root");
    let image = folder.path().join("image");
    fs::create_dir(&image).expect("this test made the folder");
    fill(&root);
    pack(&root, &image.join("layer"));
    let below = layer_of(&programs);
    let layer = Blob::of(&fs::read(image.join("layer")).expect("tar wrote the file"));
    let list =
        fs::read(Path::new(FOLDER).join("images.json")).expect("the file belongs to this test");
    let list: Value = serde_json::from_slice(&list).expect("the file has JSON");
    for (name, settings) in list.as_object().expect("an object") {
        let mut settings = settings.clone();
        settings["Env"] = json!([PATH]);
        let config = json!({
            "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
            "os": "linux",
            "config": settings,
            "rootfs": { "type": "layers", "diff_ids": [below.digest, layer.digest] },
        });
        let config = config.to_string();
        let layers = [below.json(), layer.json()];
        let manifest = json!({ "schemaVersion": 2, "config": Blob::of(config.as_bytes()).json(), "layers": layers }).to_string();
        let index =
            json!({ "schemaVersion": 2, "manifests": [Blob::of(manifest.as_bytes()).json()] })
                .to_string();
        for (file, content) in [("config", config), ("manifest", manifest), ("index.json", index)] {
            fs::write(image.join(file), content).expect("this test made the folder");
        }
        let archive = folder.path().join("image.tar");
        pack(&image, &archive);
        // The cluster already has the base layer, which contains the programs, so the archive can
        // omit that layer.
        project.ok(&["image", "push", name, &archive.display().to_string()]);
    }
}

fn fill(root: &Path) {
    let expected = "this test made the folder, and runs as root";
    fs::create_dir_all(root.join("usr/local/bin")).expect(expected);
    let copied =
        Command::new("cp").arg("-r").arg(Path::new(FOLDER).join("stand-in")).arg(root).status();
    assert!(copied.is_ok_and(|status| status.success()), "cp failed to copy the scripts");
    for (target, link) in LINKS {
        symlink(target, root.join(link)).expect(expected);
    }
    for (path, owner, mode) in FOLDERS {
        let path = root.join(path);
        fs::create_dir_all(&path)
            .and_then(|()| chown(&path, Some(owner), Some(owner)))
            .expect(expected);
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect(expected);
    }
}

fn pack(folder: &Path, to: &Path) {
    let packed = Command::new("tar")
        .args(["--numeric-owner", "-cf"])
        .arg(to)
        .arg("-C")
        .arg(folder)
        .arg(".")
        .status();
    assert!(packed.is_ok_and(|status| status.success()), "tar failed to pack {}", folder.display());
}

/// The only layer of an archive in the `docker save` format.
fn layer_of(archive: &Path) -> Blob {
    let tar = |flags: &str, file: &str| {
        let output =
            Command::new("tar").arg(flags).arg(archive).arg(file).output().expect("tar starts");
        assert!(
            output.status.success(),
            "{} has no {file}: {}",
            archive.display(),
            text(&output.stderr)
        );
        output.stdout
    };
    let config: Value =
        serde_json::from_slice(&tar("-xOf", "config.json")).expect("the file has JSON");
    let digest =
        config["rootfs"]["diff_ids"][0].as_str().expect("the image has a layer").to_owned();
    // `tar -tv` prints the mode, owner, size, date, time and name.
    let line = text(&tar("-tvf", "layer.tar"));
    let bytes = line
        .split_whitespace()
        .nth(2)
        .and_then(|size| size.parse().ok())
        .expect("tar prints the size");
    Blob { digest, bytes }
}
