//! The configuration of `discod`: flags, `DISCO_*` variables and `disco.toml`. `keys.rs` lists the
//! names of all settings.
//!
//! A flag overrides a variable, and a variable overrides the file. This module checks all values
//! once, and passes them on as typed values. An unknown key is an error, because a typo that is
//! silently ignored is hard to find.

mod error;
mod keys;
mod port;
#[cfg(test)]
mod tests;
mod values;

pub use error::ConfigError;
pub use keys::help;
pub(crate) use keys::manual;
pub(crate) use port::open_port;

use super::process::telemetry::LogFilter;
use disco_model::{
    base::{ids::ClusterId, limits, spelling::nearest},
    cluster::{
        node::{OnStop, PORT},
        share::ResourceShare,
    },
    machines::node_image,
};
use disco_os::syscall;
use error::SettingOrigin;
use keys::{KEYS, Key};
use std::{
    collections::BTreeMap,
    ffi::OsString,
    fmt, fs,
    io::Read,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
};
use values::RawValue;

/// The largest value of `external_commands_max`, and its default.
const COMMANDS_MAX: u32 = limits::EXTERNAL_COMMANDS_MAX as u32;

/// What the command line asks for.
#[derive(Debug)]
pub enum Invocation {
    Run(Box<Config>),
    Help,
    Manual,
    Version,
    /// Print the program's version and the kinds of log commands that it understands. During an
    /// upgrade, a node tests the new program by running it with `--check`.
    Check,
}

/// All settings of the daemon, already checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// An absolute path.
    pub data_dir: PathBuf,
    /// The absolute path of the configuration file.
    pub file: Option<PathBuf>,
    /// Continue in the background; see `process/detach.rs`.
    pub detach: bool,
    /// With `detach`: wait until the process that started the daemon has saved its pid.
    pub await_record: bool,
    /// The node's display name. `None`: use the machine's host name.
    pub name: Option<String>,
    pub listen: SocketAddr,
    /// The user has not set `listen`, so a server listens on the other IP family too.
    pub has_default_listen: bool,
    pub advertise: Option<String>,
    pub bind_interface: Option<String>,
    /// The nodes to ask when this node joins. Each seed is `host:port`, or the URL of a list of
    /// such addresses.
    pub seeds: Vec<String>,
    pub token: Option<Secret>,
    /// The absolute path of a file with the join token. The file is read only when the token is
    /// needed: see `Config::join_token`.
    pub token_file: Option<PathBuf>,
    /// Whether this node creates a new cluster if it is in none and cannot join one.
    pub originate: bool,
    /// If the node has seeds: how long it looks for an existing cluster before it creates a new
    /// one.
    pub originate_after_ms: u64,
    /// For a prebuilt machine image: the absolute path of the folder that holds the CA and the join
    /// token (see `startup/image.rs`).
    pub image: Option<PathBuf>,
    pub labels: BTreeMap<String, String>,
    pub cluster_name: Option<String>,
    pub cluster_id: Option<ClusterId>,
    pub heartbeat_interval_ms: u64,
    pub election_timeout_min_ms: u64,
    pub election_timeout_max_ms: u64,
    /// While this node is the leader: how long another node may be silent before it is declared
    /// lost.
    pub lost_after_ms: u64,
    /// How long to wait for a manager at startup before running the last assigned tasks.
    pub alone_after_ms: u64,
    pub on_stop: OnStop,
    /// The absolute path of the runner's socket, if the service manager starts the runner. `None`:
    /// the daemon starts the runner itself.
    pub runner: Option<PathBuf>,
    /// The absolute path of the socket of the Docker to watch.
    pub docker: Option<PathBuf>,
    /// The absolute path of the block device for all volumes of this node.
    pub volumes_device: Option<PathBuf>,
    /// The memory, CPU and disk limits for all tasks together.
    pub share: ResourceShare,
    pub has_memory_guard: bool,
    /// The URLs of registries to ask before Docker Hub.
    pub registry_mirrors: Vec<String>,
    /// The maximum number of external programs that scripts may run at the same time.
    pub external_commands_max: u32,
    pub log: LogFilter,
    /// The provider's id of this machine.
    pub instance: Option<String>,
    pub provider: Option<ProviderConfig>,
}

/// `[provider]`: where this node creates machines while it is the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProviderConfig {
    /// `root` is the project's `.disco` folder; new instances get a copy of `binary`. Both are
    /// absolute.
    Local { root: PathBuf, binary: PathBuf },
    /// Credentials come from the places where Amazon's own tools look for them.
    Aws { region: String, endpoint: Option<String> },
    /// A user's script manages the machines. The script and its token are stored as a secret of the
    /// cluster. `own_address` is the setting `advertise`, by which the leader recognizes itself in
    /// the provider's list of machines.
    Script { own_address: Option<String> },
}

/// A value that must not be printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Config {
    /// Reads the command line, the `DISCO_…` environment variables, and the configuration file, if
    /// a flag or a variable names one. The function `variable` looks up an environment variable.
    ///
    /// # Errors
    /// A setting is unknown, invalid or missing, two settings conflict, or the file cannot be read.
    pub fn parse(
        arguments: impl IntoIterator<Item = OsString>,
        variable: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Invocation, ConfigError> {
        let mut settings: BTreeMap<&'static str, Setting> = BTreeMap::new();
        let Some(mut command_line) = flags(arguments, &mut settings)? else {
            return Ok(Invocation::Help);
        };
        if command_line.version {
            return Ok(Invocation::Version);
        }
        if command_line.manual {
            return Ok(Invocation::Manual);
        }
        if command_line.check {
            return Ok(Invocation::Check);
        }

        // Flags take precedence over environment variables, and variables over the file.
        for key in KEYS {
            if let Some(value) = variable(&key.variable()).filter(|v| !v.is_empty()) {
                let origin = SettingOrigin::Variable(key.variable());
                let value = value
                    .into_string()
                    .map_err(|_| ConfigError::NotText { origin: origin.clone() })?;
                settings
                    .entry(key.name)
                    .or_insert(Setting { origin, value: RawValue::Text(value) });
            }
        }

        command_line.file = command_line
            .file
            .or_else(|| variable("DISCO_CONFIG").filter(|v| !v.is_empty()).map(PathBuf::from));
        let file = command_line.file.as_deref().map(absolute);
        if let Some(path) = &file {
            from_file(path, &mut settings)?;
        }

        let mut config = Sources { settings }.checked()?;
        config.file = file;
        config.detach = command_line.detach;
        config.await_record = command_line.await_record;
        Ok(Invocation::Run(Box::new(config)))
    }

    /// Returns the `host:port` at which other nodes reach this node. `bound` is the address at
    /// which this node listens. The result is `advertise` if that is set, or else an address of
    /// `bind_interface`. If neither is set, the result is `bound`, unless `bound` is a wildcard
    /// address like 0.0.0.0. In that case, the result is the machine's first address that is not a
    /// loopback address, nor one of Disco's own.
    ///
    /// # Errors
    /// No interface has a usable address.
    pub fn advertised(&self, bound: SocketAddr) -> Result<String, ConfigError> {
        if let Some(address) = &self.advertise {
            return Ok(address.clone());
        }
        if self.bind_interface.is_none() && !bound.ip().is_unspecified() {
            return Ok(bound.to_string());
        }
        let all = machine_addresses();
        // Skip link-local IPv6 addresses, because they work only together with a scope id.
        let usable = |(name, ip): &(String, IpAddr)| match &self.bind_interface {
            Some(interface_name) => name == interface_name && !is_link_local(*ip),
            None => !ip.is_loopback() && !is_link_local(*ip) && bound.is_ipv4() == ip.is_ipv4(),
        };
        let best = all.into_iter().filter(usable).min_by_key(|(_, ip)| ip.is_ipv6());
        let interface = || {
            self.bind_interface
                .as_ref()
                .map_or_else(|| "this machine".into(), |name| format!("network interface `{name}`"))
        };
        best.map(|(_, ip)| SocketAddr::new(ip, bound.port()).to_string())
            .ok_or_else(|| ConfigError::NoAddress { interface: interface() })
    }

    /// Chooses the default of `listen` again, because it depends on the machine's addresses.
    pub(crate) fn update_default_listen(&mut self) {
        if self.has_default_listen {
            self.listen = listens_by_default(self.advertise.as_deref(), &machine_addresses());
        }
    }

    /// The token to join with. Only this function reads the token file, so the file can safely be
    /// deleted after the node has joined.
    ///
    /// # Errors
    /// The file cannot be read, or contains no token.
    #[allow(clippy::disallowed_methods, reason = "runs at startup, or on a helper thread")]
    pub(crate) fn join_token(&self) -> Result<Option<Secret>, ConfigError> {
        let Some(path) = &self.token_file else { return Ok(self.token.clone()) };
        let mut text = String::new();
        let read = fs::File::open(path).and_then(|f| f.take(1024).read_to_string(&mut text));
        read.map_err(|source| ConfigError::File { path: path.clone(), source })?;
        let token = RawValue::Text(text.trim().to_owned()).token();
        token
            .map(|token| Some(Secret(token)))
            .ok_or_else(|| ConfigError::TokenFile { path: path.clone() })
    }
}

/// The machine's interfaces and their addresses, without those that Disco has made for containers.
fn machine_addresses() -> Vec<(String, IpAddr)> {
    let mut addresses = syscall::interface_addresses().unwrap_or_default();
    addresses.retain(|(name, _)| !disco_os::own_address::is_interface_of_disco(name));
    addresses
}

/// The default for `listen`: all IPv4 addresses. If the machine has only IPv6 addresses or
/// advertises an IPv6 address, the default includes all IPv6 addresses too. The node advertises an
/// address of this family, although a server listens on both.
fn listens_by_default(advertise: Option<&str>, addresses: &[(String, IpAddr)]) -> SocketAddr {
    let advertises_ipv6 = advertise
        .and_then(|text| text.parse().ok())
        .is_some_and(|address: SocketAddr| address.is_ipv6());
    let has = |is_it: fn(&IpAddr) -> bool| {
        addresses.iter().any(|(_, ip)| is_it(ip) && !ip.is_loopback() && !is_link_local(*ip))
    };
    let only_ipv6 = advertises_ipv6 || has(IpAddr::is_ipv6) && !has(IpAddr::is_ipv4);
    let all =
        if only_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { IpAddr::from(Ipv4Addr::UNSPECIFIED) };
    (all, PORT).into()
}

fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Checks whether a node that listens at `listen` can be reached at `advertised`. Returns the
/// reason if it cannot. `None`: the combination can work, for example through a NAT.
fn unserved(listen: SocketAddr, advertised: &str) -> Option<&'static str> {
    let ip = advertised.parse::<SocketAddr>().ok()?.ip();
    match listen.ip() {
        listen_ip if listen_ip.is_loopback() && !ip.is_loopback() => {
            Some("the node listens only for callers on this machine")
        }
        listen_ip if listen_ip.is_ipv4() && ip.is_ipv6() => Some(
            "the node listens only on IPv4 addresses; `listen = \"[::]:5080\"` means all addresses",
        ),
        listen_ip if listen_ip.is_ipv6() && !listen_ip.is_unspecified() && ip.is_ipv4() => {
            Some("the node listens only on an IPv6 address")
        }
        _ => None,
    }
}

/// The value of a setting as the user gave it, and where it was given.
struct Setting {
    origin: SettingOrigin,
    value: RawValue,
}

/// Flags of the command line that are not configuration keys.
#[derive(Default)]
struct Line {
    file: Option<PathBuf>,
    detach: bool,
    await_record: bool,
    version: bool,
    manual: bool,
    check: bool,
}

/// Parses the command line, and adds its settings to `settings`. Returns `None` if the user asked
/// for help.
fn flags(
    arguments: impl IntoIterator<Item = OsString>,
    settings: &mut BTreeMap<&'static str, Setting>,
) -> Result<Option<Line>, ConfigError> {
    use lexopt::Arg;
    let invalid = |e: lexopt::Error| ConfigError::Arguments { why: e.to_string() };
    let mut parser = lexopt::Parser::from_args(arguments);
    let mut command_line = Line::default();

    while let Some(argument) = parser.next().map_err(invalid)? {
        let name = match argument {
            Arg::Short('h') | Arg::Long("help") => return Ok(None),
            Arg::Short('V') | Arg::Long("version") => {
                command_line.version = true;
                continue;
            }
            Arg::Long("man") => {
                command_line.manual = true;
                continue;
            }
            Arg::Long("check") => {
                command_line.check = true;
                continue;
            }
            Arg::Long("detach") => {
                command_line.detach = true;
                continue;
            }
            Arg::Long("await-record") => {
                command_line.await_record = true;
                continue;
            }
            Arg::Long("config") => {
                command_line.file = Some(parser.value().map_err(invalid)?.into());
                continue;
            }
            Arg::Long(name) => name.to_owned(),
            Arg::Short(letter) => {
                return Err(ConfigError::UnknownFlag { flag: format!("-{letter}"), nearest: None });
            }
            Arg::Value(value) => {
                return Err(ConfigError::Arguments {
                    why: format!("unexpected argument `{}`", value.to_string_lossy()),
                });
            }
        };

        let Some(key) = KEYS.iter().find(|key| key.flag() == name) else {
            let known_flags = KEYS
                .iter()
                .map(Key::flag)
                .chain(["check", "config", "detach", "help", "man", "version"].map(String::from));
            return Err(ConfigError::UnknownFlag {
                flag: format!("--{name}"),
                nearest: nearest(&name, known_flags).map(|n| format!("--{n}")),
            });
        };

        let origin = SettingOrigin::Flag(format!("--{name}"));
        let value = if key.is_switch() {
            parser.optional_value().unwrap_or_else(|| "true".into())
        } else {
            parser.value().map_err(invalid)?
        };
        let value =
            value.into_string().map_err(|_| ConfigError::NotText { origin: origin.clone() })?;

        if settings
            .insert(key.name, Setting { origin: origin.clone(), value: RawValue::Text(value) })
            .is_some()
        {
            return Err(ConfigError::Arguments { why: format!("{origin} is given twice") });
        }
    }

    Ok(Some(command_line))
}

/// Adds the settings from the file, except those that a flag or a variable has already set.
#[allow(clippy::disallowed_methods, reason = "runs at startup, or on a helper thread")]
fn from_file(
    path: &Path,
    settings: &mut BTreeMap<&'static str, Setting>,
) -> Result<(), ConfigError> {
    let unreadable = |source| ConfigError::File { path: path.into(), source };
    let mut text = String::new();
    fs::File::open(path)
        .and_then(|f| f.take(limits::CONFIG_BYTES_MAX + 1).read_to_string(&mut text))
        .map_err(unreadable)?;
    if text.len() as u64 > limits::CONFIG_BYTES_MAX {
        return Err(ConfigError::Syntax {
            path: path.into(),
            why: format!("it is larger than {} bytes", limits::CONFIG_BYTES_MAX),
        });
    }

    let table: toml::Table = text.parse().map_err(|e| ConfigError::syntax(path, &text, &e))?;

    // Flatten the `provider` section into keys like `provider.kind`.
    let mut flat = Vec::new();
    for (name, value) in table {
        match value {
            toml::Value::Table(section) if name == "provider" => {
                flat.extend(section.into_iter().map(|(k, v)| (format!("provider.{k}"), v)))
            }
            value => flat.push((name, value)),
        }
    }

    for (name, value) in flat {
        let Some(key) = KEYS.iter().find(|key| key.name == name) else {
            if let Some(key) =
                KEYS.iter().find(|key| name.strip_prefix("provider.") == Some(key.name))
            {
                let why =
                    format!("`{}` is below [provider]; move it to the top of the file", key.name);
                return Err(ConfigError::Syntax { path: path.into(), why });
            }
            let nearest = nearest(&name, KEYS.iter().map(|key| key.name.to_owned()));
            return Err(ConfigError::UnknownKey { key: name, path: path.into(), nearest });
        };

        let origin = SettingOrigin::File { key: key.name, path: path.into() };
        settings.entry(key.name).or_insert(Setting { origin, value: RawValue::Toml(value) });
    }

    Ok(())
}

/// All values that were given, before they are checked.
struct Sources {
    settings: BTreeMap<&'static str, Setting>,
}

impl Sources {
    /// Parses a key's value. If `parse` returns `None`, the value is not allowed.
    fn take<T>(
        &self,
        name: &'static str,
        parse: impl Fn(&RawValue) -> Option<T>,
    ) -> Result<Option<T>, ConfigError> {
        let Some(setting) = self.settings.get(name) else { return Ok(None) };
        let key = keys::key_named(name);
        parse(&setting.value).map(Some).ok_or_else(|| ConfigError::Value {
            origin: setting.origin.clone(),
            value: if key.is_secret() { "(not shown)".into() } else { setting.value.shown() },
            allowed: key.allowed,
        })
    }

    /// Parses a path and makes it absolute. A relative path from the configuration file is relative
    /// to the file's folder. A relative path from a flag or a variable is relative to the working
    /// directory.
    fn take_path(&self, name: &'static str) -> Result<Option<PathBuf>, ConfigError> {
        let path = self.take(name, RawValue::path)?;
        Ok(path.map(|path| match &self.settings[name].origin {
            SettingOrigin::File { path: file, .. } => {
                absolute(&file.parent().unwrap_or(Path::new("/")).join(path))
            }
            _ => absolute(&path),
        }))
    }

    /// Fails with `reason` if both settings were given.
    fn conflict(
        &self,
        one: &'static str,
        other: &'static str,
        reason: &'static str,
    ) -> Result<(), ConfigError> {
        match (self.settings.get(one), self.settings.get(other)) {
            (Some(one), Some(other)) => Err(ConfigError::Conflict {
                one: one.origin.clone(),
                other: other.origin.clone(),
                why: reason,
            }),
            _ => Ok(()),
        }
    }

    /// Builds the configuration: parses each setting, applies the defaults, and rejects settings
    /// that conflict.
    #[allow(clippy::disallowed_methods, reason = "runs at startup, or on a helper thread")]
    fn checked(&self) -> Result<Config, ConfigError> {
        let originate = self.take("originate", RawValue::switch)?.unwrap_or(false);
        self.check_conflicts(originate)?;
        let advertise = self.take("advertise", RawValue::advertised)?;
        let listen = self.listen_address(advertise.as_deref())?;

        let mut config = Config {
            data_dir: self.take_path("data_dir")?.ok_or(ConfigError::NoDataDir)?,
            file: None,
            detach: false,
            await_record: false,
            name: self.take("name", RawValue::name)?,
            listen,
            has_default_listen: !self.settings.contains_key("listen"),
            advertise,
            bind_interface: self.take("bind_interface", RawValue::interface)?,
            seeds: self.take("seeds", RawValue::seeds)?.unwrap_or_default(),
            token: self.take("token", RawValue::token)?.map(Secret),
            token_file: self.take_path("token_file")?,
            originate,
            originate_after_ms: self
                .take("originate_after", |raw| raw.duration_ms(1_000, 3_600_000))?
                .unwrap_or(10_000),
            image: self.take_path("image")?,
            registry_mirrors: self.take("registry_mirrors", RawValue::mirrors)?.unwrap_or_default(),
            labels: self.take("labels", RawValue::labels)?.unwrap_or_default(),
            cluster_name: self.take("cluster_name", RawValue::name)?,
            cluster_id: self.take("cluster_id", RawValue::cluster)?,
            heartbeat_interval_ms: self
                .take("heartbeat_interval", |raw| raw.duration_ms(50, 5_000))?
                .unwrap_or(200),
            election_timeout_min_ms: self
                .take("election_timeout_min", |raw| raw.duration_ms(200, 60_000))?
                .unwrap_or(1000),
            election_timeout_max_ms: self
                .take("election_timeout_max", |raw| raw.duration_ms(200, 60_000))?
                .unwrap_or(2000),
            lost_after_ms: self
                .take("lost_after", |raw| raw.duration_ms(1_000, 600_000))?
                .unwrap_or(limits::LOST_AFTER_MS),
            alone_after_ms: self
                .take("alone_after", |raw| raw.duration_ms(1_000, 3_600_000))?
                .unwrap_or(limits::ALONE_AFTER_MS),
            on_stop: self.take("on_stop", RawValue::on_stop)?.unwrap_or_default(),
            runner: self.take_path("runner")?,
            // Reject a URL like the one in `DOCKER_HOST`, which would pass for a relative path.
            docker: self
                .take("docker", |raw| raw.text().filter(|path| !path.contains("://")).map(drop))?
                .and(self.take_path("docker")?),
            volumes_device: self.take_path("volumes_device")?,
            share: ResourceShare {
                memory: self.take("memory", RawValue::size)?,
                cpus_milli: self.take("cpus", RawValue::cpus_milli)?,
                disk: self.take("disk", RawValue::size)?,
            },
            // The guard is off by default on a node that starts its own runner, because such a node
            // shares the machine with a person's programs.
            has_memory_guard: self
                .take("memory_guard", RawValue::switch)?
                .unwrap_or(self.settings.contains_key("runner")),
            external_commands_max: self
                .take("external_commands_max", |raw| raw.count(1, COMMANDS_MAX))?
                .unwrap_or(COMMANDS_MAX),
            log: self.take("log", |raw| LogFilter::parse(raw.text()?))?.unwrap_or_default(),
            instance: self.take("instance", RawValue::name)?,
            provider: self.provider()?,
        };

        // An image with a project also has a token for volunteers, which are machines that other
        // people contribute. Label the nodes from the image itself, to tell the two kinds apart.
        if config
            .image
            .as_ref()
            .is_some_and(|image| image.join(node_image::VOLUNTEER_TOKEN).exists())
        {
            config.labels.insert(node_image::LABEL.into(), node_image::OWN.into());
        }

        // Without seeds, each machine that starts from the image would originate a cluster of its
        // own.
        if let Some(setting) = self.settings.get("image")
            && config.seeds.is_empty()
        {
            return Err(ConfigError::Needs { origin: setting.origin.clone(), other: "seeds" });
        }

        Self::check_timings(&config)?;
        Ok(config)
    }

    /// Rejects the settings that exclude each other, and a join token that would never be used.
    /// `originate` says that this node may create a new cluster.
    fn check_conflicts(&self, originate: bool) -> Result<(), ConfigError> {
        self.conflict("token", "token_file", "a node has one token")?;
        // The setting `image` is for nodes that start from a machine image with a built-in join
        // token.
        self.conflict("image", "token", "an image holds a token")?;
        self.conflict("image", "token_file", "an image holds a token")?;
        self.conflict("advertise", "bind_interface", "both set the address that other nodes use")?;
        if originate {
            // Such a node tries to join an existing cluster only if it has `seeds`, the addresses
            // to ask. Without them, it would never use the token.
            let tokens = ["token", "token_file"].iter().find_map(|name| self.settings.get(name));
            if let Some(setting) = tokens
                && !self.settings.contains_key("seeds")
            {
                return Err(ConfigError::Needs { origin: setting.origin.clone(), other: "seeds" });
            }
        }
        Ok(())
    }

    /// Returns the configured or default address to listen at. Checks that connections to the
    /// `advertised` address would arrive there.
    fn listen_address(&self, advertised: Option<&str>) -> Result<SocketAddr, ConfigError> {
        let by_default = || listens_by_default(advertised, &machine_addresses());
        let listen = self.take("listen", RawValue::socket)?.unwrap_or_else(by_default);
        if let Some(reason) = advertised.and_then(|advertised| unserved(listen, advertised)) {
            self.conflict("advertise", "listen", reason)?;
        }
        Ok(listen)
    }

    /// Checks that two heartbeats fit into the shortest election timeout, and that the minimum
    /// timeout is below the maximum.
    fn check_timings(config: &Config) -> Result<(), ConfigError> {
        let heartbeat_ms = config.heartbeat_interval_ms;
        let min_ms = config.election_timeout_min_ms;
        let max_ms = config.election_timeout_max_ms;
        if heartbeat_ms * 2 > min_ms || min_ms >= max_ms {
            return Err(ConfigError::Timings { heartbeat_ms, min_ms, max_ms });
        }
        Ok(())
    }

    /// Builds the settings of `[provider]`, or returns `None` if there are none. Fails if a
    /// provider setting is given without `provider.kind`, or if one that the kind requires is
    /// missing.
    fn provider(&self) -> Result<Option<ProviderConfig>, ConfigError> {
        let kind = self.take("provider.kind", |raw| {
            ["local", "aws", "script"].into_iter().find(|kind| raw.text() == Some(kind))
        })?;
        let root = self.take_path("provider.root")?;
        let binary = self.take_path("provider.binary")?;
        let region = self.take("provider.region", RawValue::region)?;
        let endpoint = self.take("provider.endpoint", RawValue::endpoint)?;

        let Some(kind) = kind else {
            let keys = ["provider.root", "provider.binary", "provider.region", "provider.endpoint"];
            let stray = keys.iter().find_map(|name| self.settings.get(name));
            return stray.map_or(Ok(None), |setting| {
                Err(ConfigError::Needs { origin: setting.origin.clone(), other: "provider.kind" })
            });
        };

        let needs = |other| ConfigError::Needs {
            origin: self.settings["provider.kind"].origin.clone(),
            other,
        };
        if kind == "script" {
            return Ok(Some(ProviderConfig::Script {
                own_address: self.take("advertise", |raw| raw.text().map(str::to_owned))?,
            }));
        }
        if kind == "aws" {
            return Ok(Some(ProviderConfig::Aws {
                region: region.ok_or_else(|| needs("provider.region"))?,
                endpoint,
            }));
        }
        Ok(Some(ProviderConfig::Local {
            root: root.ok_or_else(|| needs("provider.root"))?,
            binary: binary.ok_or_else(|| needs("provider.binary"))?,
        }))
    }
}

fn absolute(path: &Path) -> PathBuf {
    // This fails if the path is empty or the working directory was deleted. Ignore the error here,
    // because opening the file fails too.
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
