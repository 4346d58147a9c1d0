//! The flag `--mount` of `RUN`, read in all of BuildKit's spellings and written in Buildah's.

use disco_compose::dockerfile_syntax::unquote;
use std::{collections::BTreeMap, fmt};

#[derive(Clone, Default)]
pub struct Mount {
    /// The option `type`.
    pub kind: String,
    /// `None`: the default of its type.
    pub is_writable: Option<bool>,
    /// The other options.
    pub options: BTreeMap<String, String>,
}

impl Mount {
    /// Parses a `--mount=…` flag of `RUN`, and converts BuildKit's alternative spellings of its
    /// options to those that Buildah accepts. Returns `None` for any other flag.
    pub fn parse(flag: &str) -> Option<Mount> {
        let mut mount = Mount { kind: "bind".into(), ..Mount::default() };
        for option in unquote(flag.strip_prefix("--mount=")?, '\\').split(',') {
            let (name, value) = option.split_once('=').unwrap_or((option, "true"));
            let has_value = option.contains('=');
            let is_true = matches!(value.to_lowercase().as_str(), "true" | "t" | "1");
            match name.to_lowercase().as_str() {
                "type" => mount.kind = value.to_lowercase(),
                "rw" | "readwrite" => mount.is_writable = Some(is_true),
                "ro" | "readonly" => mount.is_writable = Some(!is_true),
                "source" | "src" if matches!(value, "." | "./") => mount.set("source", "/"),
                "src" => mount.set("source", value),
                "dst" | "destination" => mount.set("target", value),
                "size" => mount.set("tmpfs-size", value),
                // A node runs one build at a time, so the two mean the same.
                "sharing" if value == "private" => mount.set("sharing", "locked"),
                // Buildah's own switches, like `Z`, stay without a value. A bare `required` is
                // BuildKit's, and becomes `required=true` in the next arm.
                _ if !has_value && name != "required" => mount.set(name, ""),
                other => mount.set(other, value),
            }
        }

        // Without `id`, a secret is named by its `source`, or else by its target's file name.
        if mount.kind == "secret" && mount.option("id").is_empty() {
            let file_name = mount.option("target").rsplit('/').next().map(str::to_owned);
            let id = mount.options.remove("source").or(file_name).unwrap_or_default();
            mount.set("id", &id);
        }
        Some(mount)
    }

    /// The value of an option, or the empty string.
    pub fn option(&self, name: &str) -> &str {
        self.options.get(name).map_or("", String::as_str)
    }

    pub fn set(&mut self, name: &str, value: &str) {
        self.options.insert(name.into(), value.into());
    }
}

impl fmt::Display for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--mount=type={}", self.kind)?;
        for (name, value) in &self.options {
            match value.as_str() {
                "" => write!(f, ",{name}")?,
                _ if value.contains([' ', '"', '\'', '\\']) => write!(f, ",{name}={value:?}")?,
                _ => write!(f, ",{name}={value}")?,
            }
        }
        match self.is_writable {
            Some(true) => f.write_str(",rw"),
            Some(false) => f.write_str(",ro"),
            None => Ok(()),
        }
    }
}
