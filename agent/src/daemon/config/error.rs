//! Configuration errors. The message says what is wrong, and `hint` says what the user can do about
//! it.

use disco_model::base::spelling::{NO_BREAK_SPACES, no_break_space_advice};
use std::{
    fmt, io,
    path::{Path, PathBuf},
};

/// Where a setting was given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingOrigin {
    Flag(String),
    Variable(String),
    File { key: &'static str, path: PathBuf },
}

impl fmt::Display for SettingOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingOrigin::Flag(name) | SettingOrigin::Variable(name) => write!(f, "`{name}`"),
            SettingOrigin::File { key, path } => write!(f, "`{key}` in {}", path.display()),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("unknown flag `{flag}`")]
    UnknownFlag { flag: String, nearest: Option<String> },
    #[error("unknown key `{key}` in {}", path.display())]
    UnknownKey { key: String, path: PathBuf, nearest: Option<String> },
    #[error("{origin} cannot be `{value}`")]
    Value { origin: SettingOrigin, value: String, allowed: &'static str },
    #[error("{origin} is not UTF-8 text")]
    NotText { origin: SettingOrigin },
    #[error("{one} and {other} do not go together: {why}")]
    Conflict { one: SettingOrigin, other: SettingOrigin, why: &'static str },
    #[error("{origin} needs `{other}`")]
    Needs { origin: SettingOrigin, other: &'static str },
    #[error(
        "heartbeat {heartbeat_ms}ms and election timeouts {min_ms}ms to {max_ms}ms are \
         incompatible"
    )]
    Timings { heartbeat_ms: u64, min_ms: u64, max_ms: u64 },
    #[error("no data dir is given")]
    NoDataDir,
    #[error("{interface} has no address that other nodes could reach")]
    NoAddress { interface: String },
    #[error("{why}")]
    Arguments { why: String },
    #[error("cannot read {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{} contains no join token", path.display())]
    TokenFile { path: PathBuf },
    #[error("{} is not a valid configuration file: {why}", path.display())]
    Syntax { path: PathBuf, why: String },
}

impl ConfigError {
    /// Makes a syntax error from the TOML parser's error. The text of the faulty line is left out,
    /// because it may contain the join token.
    pub(super) fn syntax(path: &Path, text: &str, error: &toml::de::Error) -> ConfigError {
        let describe = |text: &str, error: &toml::de::Error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let index = before.matches('\n').count();
            (index, format!("line {}: {}", index + 1, error.message()))
        };
        let (index, mut why) = describe(text, error);

        // A no-break space is correct in a string or a comment, so name it only if it is the cause.
        let mut lines: Vec<String> = text.split('\n').map(str::to_owned).collect();
        if let Some(advice) = no_break_space_advice(&lines[index]) {
            lines[index] = lines[index].replace(NO_BREAK_SPACES, " ");
            let mended = lines.join("\n");
            let next_error = mended.parse::<toml::Table>().err();
            if next_error.is_none_or(|error| describe(&mended, &error).1 != why) {
                why = format!("{why}; {advice}");
            }
        }
        ConfigError::Syntax { path: path.into(), why }
    }

    /// What the user can do about the error.
    pub fn hint(&self) -> Option<String> {
        match self {
            ConfigError::UnknownFlag { nearest: Some(name), .. } | ConfigError::UnknownKey { nearest: Some(name), .. } => {
                Some(format!("did you mean `{name}`?"))
            }
            ConfigError::UnknownFlag { .. } | ConfigError::UnknownKey { .. } | ConfigError::Arguments { .. } => {
                Some("`discod --help` lists all flags and keys".into())
            }
            ConfigError::Value { allowed, .. } => Some(format!("allowed: {allowed}")),
            ConfigError::Timings { .. } => {
                Some("election_timeout_min must be at least twice heartbeat_interval, and less \
                      than election_timeout_max".into())
            }
            ConfigError::NoDataDir => Some("pass --data-dir DIR, or set data_dir in the --config file".into()),
            ConfigError::NoAddress { .. } => Some("set `advertise = \"HOST:PORT\"` to the address at which other nodes reach this node".into()),
            ConfigError::Needs { other: "seeds", .. } => Some(
                "set seeds = [\"HOST\", …] to say where this node finds other nodes: addresses, \
                 DNS names, or the URL of a list (https://… or file:///…)"
                    .into(),
            ),
            ConfigError::TokenFile { .. } => Some("create a token with `disco token create`, and \
                put it (DISCO1-…) into that file".into()),
            _ => None,
        }
    }
}
