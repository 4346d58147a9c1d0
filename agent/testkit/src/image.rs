//! Makes container images for tests. Each image contains busybox.

use disco_pki::sha256;
use serde_json::json;
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

/// The static busybox from `scripts/tools`, whose folder is found as in scripts/lib.sh.
///
/// # Panics
/// That script has not downloaded it.
pub fn busybox() -> PathBuf {
    let folder = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let caches = || {
        folder("XDG_CACHE_HOME")
            .unwrap_or_else(|| folder("HOME").unwrap_or_default().join(".cache"))
    };
    let cache = || folder("DISCO_CACHE").unwrap_or_else(|| caches().join("disco"));
    let path = folder("DISCO_TOOLS").unwrap_or_else(|| cache().join("tools")).join("busybox");
    assert!(path.is_file(), "{} is missing: run `scripts/tools busybox`", path.display());
    path
}

/// Writes an image archive in the format of `docker save`. A container of this image serves a web
/// page with the text `words`.
pub fn archive(folder: &Path, words: &str) -> PathBuf {
    let tar = |from: &Path, to: &Path| {
        let packed = Command::new("tar")
            .args(["--owner=0", "--group=0", "-cf"])
            .arg(to)
            .arg("-C")
            .arg(from)
            .arg(".")
            .status();
        assert!(
            packed.is_ok_and(|status| status.success()),
            "tar failed to pack {}",
            from.display()
        );
    };
    let root = folder.join(words).join("root");
    let image = folder.join(words).join("image");
    let layer = image.join("layer.tar");
    let whole = folder.join(words).join("image.tar");
    fs::create_dir_all(&root)
        .and_then(|()| fs::create_dir(&image))
        .expect("this test made the folder");
    fs::copy(busybox(), root.join("busybox")).expect("this test made the folder");
    fs::write(root.join("index.html"), words).expect("this test made the folder");
    tar(&root, &layer);
    let digest = hex::encode(sha256(&fs::read(&layer).expect("tar wrote the file")));
    let config = json!({
        "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
        "os": "linux",
        "config": { "Cmd": ["/busybox", "httpd", "-f", "-p", "80", "-h", "/"] },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{digest}")] },
    });
    let list =
        json!([{ "Config": "config.json", "RepoTags": ["app:latest"], "Layers": ["layer.tar"] }]);
    for (name, json) in [("config.json", config), ("manifest.json", list)] {
        fs::write(image.join(name), json.to_string()).expect("this test made the folder");
    }
    tar(&image, &whole);
    whole
}
