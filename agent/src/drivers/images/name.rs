//! Names of images as users write them: `nginx`, `postgres:16`, `ghcr.io/acme/app`,
//! `registry.lan:5000/app@sha256:…`.
//!
//! The rules are those of Docker. A name without a registry refers to an image on Docker Hub. If
//! such a name has no folder either, the image is in `library/`.

use disco_model::base::digest::Digest;
use std::{fmt, net::Ipv4Addr, str::FromStr};

const HUB: &str = "docker.io";
/// The folder on Docker Hub for the images that Docker itself maintains.
const HUB_FOLDER: &str = "library/";
/// The maximum lengths of a name (excluding its tag and digest) and of a tag (OCI distribution
/// specification, "Pulling manifests").
const NAME_BYTES_MAX: usize = 255;
const TAG_BYTES_MAX: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageName {
    /// A host, or a host and a port.
    pub registry: String,
    /// The image's name in the registry: `library/nginx`.
    pub repository: String,
    /// `None`: the name has a digest and no tag.
    pub tag: Option<String>,
    pub digest: Option<Digest>,
}

impl ImageName {
    /// Returns the host name of the registry's server, with the port if the name has one.
    pub fn host(&self) -> &str {
        if self.registry == HUB { "registry-1.docker.io" } else { &self.registry }
    }

    /// Returns the registry and the repository without a tag, like `docker.io/library/nginx`.
    pub(super) fn origin(&self) -> String {
        format!("{}/{}", self.registry, self.repository)
    }

    pub(super) fn is_on_hub(&self) -> bool {
        self.registry == HUB
    }

    /// What to ask the registry for: a tag or a digest.
    pub(crate) fn reference(&self) -> String {
        match (&self.digest, &self.tag) {
            (Some(digest), _) => digest.to_string(),
            (None, tag) => tag.clone().unwrap_or_else(|| "latest".into()),
        }
    }
}

/// Whether `host` names this machine. It may include a port.
pub(crate) fn is_loopback(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    name == "localhost"
        || name == "[::1]"
        || name.parse::<Ipv4Addr>().is_ok_and(|address| address.is_loopback())
}

/// Validates the URL of a registry mirror, and returns it without a trailing `/`. Plain HTTP is
/// allowed only on this machine, because whoever can alter the answer about a tag chooses the
/// image.
pub(crate) fn mirror(url: &str) -> Option<String> {
    let (scheme, rest) = url.trim_end_matches('/').split_once("://")?;
    let mut parts = rest.split('/');
    let host = parts.next().filter(|host| is_host(host))?;
    let is_folder = |part: &str| {
        !part.is_empty()
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    };
    let is_scheme_allowed = scheme == "https" || scheme == "http" && is_loopback(host);
    (is_scheme_allowed && parts.all(is_folder)).then(|| format!("{scheme}://{rest}"))
}

impl FromStr for ImageName {
    type Err = String;

    /// Parses `[registry/]repository[:tag][@digest]` by Docker's rules.
    fn from_str(text: &str) -> Result<ImageName, String> {
        let escaped = |text: &str| text.escape_debug().take(300).collect::<String>();
        let invalid = |reason: &str| {
            format!("`{}` is not a valid image name: {}", escaped(text), escaped(reason))
        };
        if let Some((scheme, rest)) = text.split_once("://") {
            return Err(invalid(&format!("leave out `{scheme}://`: `{rest}`")));
        }

        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) => {
                (name, Some(digest.parse::<Digest>().map_err(|error| invalid(&error.to_string()))?))
            }
            None => (text, None),
        };

        // As in Docker, the first component is a registry only if it looks like a host.
        let (registry, rest) = match name.split_once('/') {
            Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => {
                (first, rest)
            }
            _ => (HUB, name),
        };
        let (path, tag) = match rest.split_once(':') {
            Some((path, tag)) => (path, Some(tag)),
            None => (rest, None),
        };

        if !is_host(registry) {
            return Err(invalid(&format!("`{registry}` is not a host")));
        }
        if path.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return Err(invalid("names of images have no capital letters"));
        }
        if path.len() > NAME_BYTES_MAX || !path.split('/').all(is_part) {
            return Err(invalid(
                "expected something like `nginx`, `postgres:16` or `ghcr.io/acme/app:1.2`",
            ));
        }
        if let Some(tag) = tag.filter(|tag| !is_tag(tag)) {
            return Err(invalid(&format!("`{tag}` is not a tag")));
        }

        // Normalize Docker Hub's names, and default to the tag `latest`.
        let registry = if matches!(registry, "index.docker.io" | "registry-1.docker.io") {
            HUB
        } else {
            registry
        };
        let folder = if registry == HUB && !path.contains('/') { HUB_FOLDER } else { "" };
        let tag = tag.or(digest.is_none().then_some("latest")).map(str::to_owned);
        Ok(ImageName {
            registry: registry.to_owned(),
            repository: format!("{folder}{path}"),
            tag,
            digest,
        })
    }
}

/// Formats the name in the short form that users write.
impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Names on Docker Hub are written without the registry. But `docker.io/a.b/app` must keep
        // it, because in `a.b/app` the part `a.b` would be read as a host.
        let seems_host = self
            .repository
            .split('/')
            .next()
            .is_some_and(|first| first.contains('.') || first == "localhost");
        if self.registry == HUB && !seems_host {
            // Shorten `library/nginx` to `nginx`. `library/a/b` stays, because `a/b` is another
            // image.
            match self.repository.strip_prefix(HUB_FOLDER) {
                Some(short) if !short.contains('/') => f.write_str(short)?,
                _ => f.write_str(&self.repository)?,
            }
        } else {
            write!(f, "{}/{}", self.registry, self.repository)?;
        }
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        self.digest.map_or(Ok(()), |digest| write!(f, "@{digest}"))
    }
}

/// Returns whether `text` is a host name or a bracketed IPv6 address, with an optional port.
fn is_host(text: &str) -> bool {
    let (name, port) = match text.rsplit_once(':') {
        Some((name, port)) if !port.contains(']') => (name, Some(port)),
        _ => (text, None),
    };
    let is_name = |name: &str| {
        name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-'))
    };
    let is_address = name
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .is_some_and(|address| address.parse::<std::net::Ipv6Addr>().is_ok());
    (is_name(name) || is_address)
        && port.is_none_or(|port| port.parse::<u16>().is_ok() && !port.starts_with('+'))
}

/// Whether `text` is a valid path component: lower-case letters and digits, with `.`, `_`, `__` or
/// any number of `-` between them.
fn is_part(text: &str) -> bool {
    let is_plain = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = text.as_bytes();
    let ends_plain = bytes.first().is_some_and(is_plain) && bytes.last().is_some_and(is_plain);
    let mut between = bytes.split(is_plain).filter(|run| !run.is_empty());
    ends_plain
        && between
            .all(|run| matches!(run, b"." | b"_" | b"__") || run.iter().all(|byte| *byte == b'-'))
}

fn is_tag(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    (1..=TAG_BYTES_MAX).contains(&text.len())
        && is_plain(text.as_bytes()[0])
        && text.bytes().all(|byte| is_plain(byte) || matches!(byte, b'.' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_means_what_it_means_to_docker() {
        let digest = format!("sha256:{}", "0a".repeat(32));
        let table = [
            ("nginx", "docker.io library/nginx latest", "nginx:latest"),
            ("postgres:16", "docker.io library/postgres 16", "postgres:16"),
            ("docker.io/nginx", "docker.io library/nginx latest", "nginx:latest"),
            ("acme/app:v1.2-rc_3", "docker.io acme/app v1.2-rc_3", "acme/app:v1.2-rc_3"),
            ("localhost/app", "localhost app latest", "localhost/app:latest"),
            ("localhost:5000/a/b/c:x", "localhost:5000 a/b/c x", "localhost:5000/a/b/c:x"),
            ("[::1]:5000/app", "[::1]:5000 app latest", "[::1]:5000/app:latest"),
            (
                "ghcr.io/acme/my--app_x__y.z",
                "ghcr.io acme/my--app_x__y.z latest",
                "ghcr.io/acme/my--app_x__y.z:latest",
            ),
        ];
        for (text, meaning, shown) in table {
            let name: ImageName = text.parse().expect(text);
            assert_eq!(
                format!("{} {} {}", name.registry, name.repository, name.reference()),
                meaning
            );
            assert_eq!(name.to_string(), shown);
        }
        let name: ImageName =
            format!("r.lan:80/app:1@{digest}").parse().expect("a tag and a digest");
        assert_eq!(
            (name.reference(), name.tag.as_deref()),
            (digest.clone(), Some("1")),
            "the digest should override the tag"
        );
        let name: ImageName = format!("app@{digest}").parse().expect("a valid name");
        assert_eq!((name.tag.as_deref(), name.to_string()), (None, format!("app@{digest}")));
        assert_eq!(
            "nginx".parse::<ImageName>().expect("a valid name").host(),
            "registry-1.docker.io"
        );
    }

    #[test]
    fn a_malformed_name_is_refused_with_the_reason() {
        let table = [
            ("", "expected something like"),
            ("Nginx", "no capital letters"),
            ("https://ghcr.io/a/b", "leave out `https://`"),
            ("nginx:", "is not a tag"),
            ("nginx:-1", "is not a tag"),
            ("nginx@sha256:12", "is not a SHA-256 digest"),
            ("a//b", "expected something like"),
            ("../etc/passwd", "is not a host"),
            ("a/../b", "expected something like"),
            ("a/b_", "expected something like"),
            ("a___b", "expected something like"),
            ("host:99999/a", "is not a host"),
            ("host name.x/a", "is not a host"),
            ("a b", "expected something like"),
        ];
        for (text, words) in table {
            let why = text.parse::<ImageName>().expect_err(text);
            assert!(why.contains(words), "{text:?}: {why}");
        }
    }

    #[test]
    fn only_this_machine_is_loopback() {
        for host in
            ["localhost", "localhost:5000", "127.0.0.1", "127.9.8.7:1", "[::1]", "[::1]:5000"]
        {
            assert!(is_loopback(host), "{host}");
        }
        for host in [
            "localhost.evil.example",
            "128.0.0.1",
            "127.0.0.1.example:80",
            "10.0.0.1",
            "[::2]",
            "[::1]x",
        ] {
            assert!(!is_loopback(host), "{host}");
        }
    }
}
