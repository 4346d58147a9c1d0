//! Parses the documents that describe an image: its index, its manifest and its configuration. Both
//! the OCI format and the Docker format are supported.
//!
//! An index names one manifest for each platform. A manifest names the configuration and the
//! layers. All these documents are JSON, and each is identified by its digest.

use super::health::Healthcheck;
use disco_model::{
    base::{
        codec,
        digest::Digest,
        limits::{
            IMAGE_CONFIG_BYTES_MAX, IMAGE_LAYERS_MAX, IMAGE_MANIFEST_BYTES_MAX, LAYER_BYTES_MAX,
        },
    },
    services::container::ImageConfig,
};
use minicbor::{Decode, Encode};
use serde::{Deserialize, de::IgnoredAny};
use std::{collections::BTreeMap, env::consts::ARCH, fmt};

/// A blob and its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Blob {
    #[n(0)]
    pub digest: Digest,
    #[n(1)]
    pub bytes: u64,
}

/// An operating system and a kind of processor, named as in Go, for example `linux/amd64`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Platform {
    os: String,
    architecture: String,
    /// The processor variant, for example `v7` for `arm`.
    variant: Option<String>,
}

/// The content of an index or a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Manifest {
    Index(Vec<IndexEntry>),
    Image { config: Blob, layers: Vec<Blob> },
}

/// One image of an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct IndexEntry {
    pub blob: Blob,
    /// `None` means that the image runs on every platform.
    pub platform: Option<Platform>,
    /// The image's names, as recorded by the program that wrote the archive.
    pub names: Vec<String>,
}

impl Platform {
    /// The platform of this program.
    pub(super) fn here() -> Platform {
        Platform::of(ARCH)
    }

    /// Returns the Linux platform for an architecture as Rust names it, such as `x86_64`.
    pub(super) fn of(arch: &str) -> Platform {
        let architecture = match arch {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        Platform { os: "linux".into(), architecture: architecture.into(), variant: None }
    }

    /// Returns the architecture as Rust names it, such as `x86_64`, or `None` if the platform names
    /// none.
    pub(super) fn arch(&self) -> Option<&str> {
        match self.architecture.as_str() {
            "amd64" => Some("x86_64"),
            "arm64" => Some("aarch64"),
            "" => None,
            other => Some(other),
        }
    }

    /// Returns the platform's name without its variant, or `None` if it names no architecture, as
    /// for a signature.
    pub(super) fn family(&self) -> Option<String> {
        (self.os != "unknown" && !self.architecture.is_empty())
            .then(|| format!("{}/{}", self.os, self.architecture))
    }

    fn is_like(&self, other: &Platform) -> bool {
        self.os == other.os && self.architecture == other.architecture
    }

    /// Whether all processors of this architecture can run programs for this platform.
    fn is_basic(&self) -> bool {
        matches!(
            (self.architecture.as_str(), self.variant.as_deref()),
            (_, None | Some("")) | ("arm64", Some("v8")) | ("amd64", Some("v1"))
        )
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        if let Some(variant) = &self.variant
            && !self.is_basic()
        {
            write!(f, "/{variant}")?;
        }
        Ok(())
    }
}

/// Chooses the image for the platform `target` from the entries of an index. Prefers a variant that
/// every processor of that architecture can run.
///
/// # Errors
/// There is no image for this platform. The error names the platforms that the index offers.
pub(crate) fn choose<'a>(
    choices: &'a [IndexEntry],
    target: &Platform,
) -> Result<&'a IndexEntry, String> {
    let fits = |choice: &&IndexEntry| {
        choice.platform.as_ref().is_none_or(|platform| platform.is_like(target))
    };
    let is_basic = |choice: &&IndexEntry| choice.platform.as_ref().is_none_or(Platform::is_basic);
    choices.iter().filter(fits).find(is_basic).or_else(|| choices.iter().find(fits)).ok_or_else(
        || {
            // Signatures and build attestations have the platform `unknown/unknown`.
            let platforms = choices
                .iter()
                .filter_map(|choice| choice.platform.as_ref())
                .filter(|platform| platform.os != "unknown");
            let mut offered: Vec<String> = platforms.map(Platform::to_string).collect();
            offered.dedup();
            offered.truncate(20);
            no_image_for(target, &offered.join(", "))
        },
    )
}

fn no_image_for(wanted: &Platform, others: &str) -> String {
    format!("no image for {wanted}; there are {}", if others.is_empty() { "none" } else { others })
}

/// The text with which every bundle begins. A bundle is an index that the cluster has made of
/// pushed images for several CPU architectures. No registry has these images, so a node stores all
/// of them, and not just the one that it can run.
const BUNDLE: &str = r#"{"annotations":{"disco.bundle":"1"},"schemaVersion":2,"manifests":["#;

pub(super) fn is_bundle(json: &[u8]) -> bool {
    json.starts_with(BUNDLE.as_bytes())
}

/// Writes a bundle of these manifests, each under its architecture as Rust names it.
pub(super) fn bundle(parts: &BTreeMap<String, Blob>) -> String {
    let entry = |(arch, Blob { digest, bytes }): (&String, &Blob)| {
        let architecture = Platform::of(arch).architecture;
        format!(
            r#"{{"digest":"{digest}","size":{bytes},"platform":{{"os":"linux","architecture":"{architecture}"}}}}"#
        )
    };
    format!("{BUNDLE}{}]}}", parts.iter().map(entry).collect::<Vec<_>>().join(","))
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    size: u64,
    platform: Option<Platform>,
    annotations: Option<BTreeMap<String, String>>,
}

impl Descriptor {
    fn blob(&self) -> Result<Blob, String> {
        if self.size > LAYER_BYTES_MAX {
            return Err(format!(
                "{} has {} bytes, which is more than a layer may have",
                self.digest, self.size
            ));
        }
        Ok(Blob { digest: self.digest.parse()?, bytes: self.size })
    }
}

/// Reads an index or a manifest.
///
/// # Errors
/// The document is neither an index nor a manifest, or it has more layers than a container can
/// have.
pub(super) fn parse(json: &[u8]) -> Result<Manifest, String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Document {
        manifests: Option<Vec<Descriptor>>,
        config: Option<Descriptor>,
        layers: Option<Vec<Descriptor>>,
        /// Present only in manifests written by Docker before version 1.10.
        fs_layers: Option<IgnoredAny>,
    }

    let document: Document = serde_json::from_slice(json)
        .map_err(|error| format!("its manifest is malformed: {error}"))?;
    match document {
        Document { fs_layers: Some(_), .. } => {
            Err("it has the old format \"schema 1\"; push it again with a current version of \
                Docker or Podman"
                .into())
        }
        Document { manifests: Some(choices), config: None, layers: None, .. } => {
            const NAMES: [&str; 2] =
                ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
            let to_entry = |descriptor: Descriptor| {
                let mut annotations = descriptor.annotations.clone().unwrap_or_default();
                let names = NAMES.iter().filter_map(|name| annotations.remove(*name)).collect();
                Ok(IndexEntry { blob: descriptor.blob()?, platform: descriptor.platform, names })
            };
            // Skip attestations, which containerd lists in the index beside their image.
            let is_image = |descriptor: &Descriptor| {
                let annotations = descriptor.annotations.as_ref();
                annotations.is_none_or(|annotations| {
                    !annotations.contains_key("io.containerd.manifest.subject")
                })
            };
            choices
                .into_iter()
                .filter(is_image)
                .map(to_entry)
                .collect::<Result<_, String>>()
                .map(Manifest::Index)
        }
        Document { manifests: None, config: Some(config), layers: Some(layers), .. } => {
            if layers.len() > IMAGE_LAYERS_MAX {
                return Err(format!(
                    "it has {} layers, but a container can have at most {IMAGE_LAYERS_MAX}",
                    layers.len()
                ));
            }
            if config.size > IMAGE_MANIFEST_BYTES_MAX as u64 {
                return Err(format!(
                    "its configuration has {} bytes, but at most {IMAGE_MANIFEST_BYTES_MAX} are \
                     allowed",
                    config.size
                ));
            }
            let layers = layers.iter().map(Descriptor::blob).collect::<Result<_, String>>()?;
            Ok(Manifest::Image { config: config.blob()?, layers })
        }
        _ => Err("its manifest is neither an image manifest nor an index".into()),
    }
}

/// The `rootfs` object of an image's configuration.
#[derive(Deserialize)]
struct RootFs {
    /// The digests of the uncompressed layers.
    diff_ids: Vec<String>,
}

/// The `config` object of an image's configuration: the defaults for its containers.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Settings {
    user: Option<String>,
    env: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    working_dir: Option<String>,
    stop_signal: Option<String>,
    volumes: Option<BTreeMap<String, IgnoredAny>>,
    exposed_ports: Option<BTreeMap<String, IgnoredAny>>,
    healthcheck: Option<Healthcheck>,
    shell: Option<Vec<String>>,
}

/// Converts an image's `settings` into the form that Disco stores. Of the exposed ports, only the
/// lowest TCP port is kept. Fails if one of the `layer_digests` is malformed.
fn to_image_config(settings: Settings, layer_digests: &[String]) -> Result<ImageConfig, String> {
    Ok(ImageConfig {
        layers: layer_digests.iter().map(|digest| digest.parse()).collect::<Result<_, _>>()?,
        entrypoint: settings.entrypoint.unwrap_or_default(),
        command: settings.cmd.unwrap_or_default(),
        env: settings.env.unwrap_or_default(),
        user: settings.user.unwrap_or_default(),
        cwd: settings.working_dir.unwrap_or_default(),
        stop_signal: settings.stop_signal.unwrap_or_default(),
        volumes: settings.volumes.unwrap_or_default().into_keys().collect(),
        port: settings
            .exposed_ports
            .iter()
            .flatten()
            .filter_map(|(port, _)| port.trim_end_matches("/tcp").parse().ok())
            .filter(|port| *port != 0)
            .min(),
        start_period_ms: settings.healthcheck.as_ref().map(|check| check.start_period_ms()),
        health: settings
            .healthcheck
            .and_then(|check| check.read(&settings.shell.unwrap_or_default())),
    })
}

/// Parses an image's configuration. `layer_count` is the number of layers in its manifest. If
/// `required_platform` is given, an image for another platform is rejected.
///
/// # Errors
/// The configuration is for another platform, does not match the manifest, or is too large.
pub(crate) fn parse_config(
    json: &[u8],
    layer_count: usize,
    required_platform: Option<&Platform>,
) -> Result<ImageConfig, String> {
    #[derive(Deserialize)]
    struct Document {
        os: Option<String>,
        architecture: Option<String>,
        config: Option<Settings>,
        rootfs: Option<RootFs>,
    }

    let document: Document = serde_json::from_slice(json)
        .map_err(|error| format!("its configuration is malformed: {error}"))?;
    // Some old builders leave the platform out.
    if let (Some(os), Some(architecture), Some(required_platform)) =
        (document.os, document.architecture, required_platform)
    {
        let platform = Platform { os, architecture, variant: None };
        if !platform.architecture.is_empty() && !platform.is_like(required_platform) {
            return Err(no_image_for(required_platform, &platform.to_string()));
        }
    }

    let digests = document.rootfs.ok_or("it is not an image of a container")?.diff_ids;
    if digests.len() != layer_count || layer_count == 0 {
        return Err(format!(
            "its manifest lists {layer_count} layers, but its configuration lists {}",
            digests.len()
        ));
    }

    let settings = document.config.unwrap_or_default();
    let config = to_image_config(settings, &digests)?;

    match codec::encode(&config).len() {
        0..=IMAGE_CONFIG_BYTES_MAX => Ok(config),
        bytes => Err(format!(
            "its environment, command and volumes have {bytes} bytes, but at most \
             {IMAGE_CONFIG_BYTES_MAX} are allowed"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blob(byte: u8, bytes: u64) -> (Blob, String) {
        let blob = Blob { digest: Digest::new([byte; 32]), bytes };
        (blob, format!(r#""digest":"{}","size":{bytes}"#, blob.digest))
    }

    #[test]
    fn the_image_for_this_platform_is_chosen_and_others_are_named() {
        let (first, one) = blob(1, 10);
        let (second, two) = blob(2, 20);
        let (third, three) = blob(3, 30);
        let index = format!(
            r#"{{"schemaVersion":2,"manifests":[
                {{{one},"platform":{{"os":"linux","architecture":"amd64","variant":"v3"}}}},
                {{{two},"platform":{{"os":"linux","architecture":"amd64"}}}},
                {{{three},"platform":{{"os":"linux","architecture":"arm64","variant":"v8"}}}},
                {{{one},"platform":{{"os":"unknown","architecture":"unknown"}}}}]}}"#
        );
        let Ok(Manifest::Index(choices)) = parse(index.as_bytes()) else {
            panic!("expected an index")
        };
        let platform = |architecture: &str| Platform {
            os: "linux".into(),
            architecture: architecture.into(),
            variant: None,
        };
        assert_eq!(
            choose(&choices, &platform("amd64")).map(|choice| choice.blob),
            Ok(second),
            "the basic variant should win"
        );
        assert_eq!(choose(&choices, &platform("arm64")).map(|choice| choice.blob), Ok(third));
        assert_eq!(
            choose(&choices[..1], &platform("amd64")).map(|choice| choice.blob),
            Ok(first),
            "v3 is the only choice"
        );
        let why = choose(&choices, &platform("riscv64")).expect_err("no image fits this platform");
        assert_eq!(
            why,
            "no image for linux/riscv64; there are linux/amd64/v3, linux/amd64, linux/arm64"
        );
    }

    #[test]
    fn what_no_container_can_use_is_refused_with_the_reason() {
        let (_, one) = blob(1, 10);
        let many = vec![format!("{{{one}}}"); IMAGE_LAYERS_MAX + 1].join(",");
        let table = [
            ("[]".to_owned(), "malformed"),
            ("{}".to_owned(), "neither"),
            (r#"{"schemaVersion":1,"fsLayers":[]}"#.to_owned(), "schema 1"),
            (format!(r#"{{"manifests":[],"config":{{{one}}},"layers":[]}}"#), "neither"),
            (format!(r#"{{"config":{{{one}}},"layers":[{many}]}}"#), "128 layers"),
            (
                r#"{"config":{"digest":"sha512:00","size":1},"layers":[]}"#.to_owned(),
                "not a SHA-256 digest",
            ),
            (
                format!(r#"{{"config":{{{one}}},"layers":[{{{}}}]}}"#, blob(1, u64::MAX).1),
                "more than a layer may have",
            ),
            (
                format!(r#"{{"config":{{{}}},"layers":[]}}"#, blob(1, 5 << 20).1),
                "its configuration has 5242880 bytes",
            ),
        ];
        for (json, words) in table {
            let why = parse(json.as_bytes()).expect_err(&json);
            assert!(why.contains(words), "{json}: {why}");
        }
        let here = Platform::here();
        let config = |settings: &str, layers: usize| {
            let digests = vec![format!("\"{}\"", Digest::new([7; 32])); layers].join(",");
            format!(
                r#"{{"architecture":"{}","os":"linux","config":{settings},"rootfs":{{"diff_ids":[{digests}]}}}}"#,
                here.architecture
            )
        };
        let long = format!(r#"{{"Env":["{}"]}}"#, "x".repeat(IMAGE_CONFIG_BYTES_MAX));
        let table = [
            ("{}".to_owned(), "not an image of a container"),
            (r#"{"os":"windows","architecture":"amd64"}"#.to_owned(), "there are windows/amd64"),
            (config("{}", 2), "lists 1 layers, but its configuration lists 2"),
            (config(&long, 1), "at most"),
        ];
        for (json, words) in table {
            let why = parse_config(json.as_bytes(), 1, Some(&here)).expect_err(&json);
            assert!(why.contains(words), "{why}");
        }
        let settings = r#"{"User":"app","Env":["A=1"],"Entrypoint":null,"Cmd":["run"],"WorkingDir":"/x","Volumes":{"/data":{}},"StopSignal":"SIGINT","Healthcheck":{"Test":["CMD","up"]}}"#;
        let read = parse_config(config(settings, 1).as_bytes(), 1, Some(&here))
            .expect("the configuration is valid");
        let texts = [
            &read.user,
            &read.env[0],
            &read.command[0],
            &read.cwd,
            &read.volumes[0],
            &read.stop_signal,
        ];
        assert_eq!(texts, ["app", "A=1", "run", "/x", "/data", "SIGINT"]);
        assert!(read.health.is_some());
    }
}
