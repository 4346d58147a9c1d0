//! Which machine to connect to over SSH, and with which keys.

use super::{
    error::SshError,
    trust::{ExpectedHostKeys, HostKeySource},
};
use std::{path::PathBuf, time::Duration};

/// A machine, and how to log in to it.
#[derive(Clone, Debug)]
pub struct SshTarget {
    /// A host name or an IP address.
    pub host: String,
    pub port: u16,
    pub user: String,
    pub trust: HostKeySource,
    pub keys: Keys,
    pub client: SshClient,
}

/// Which SSH client makes the connection: the built-in one, or the system's `ssh`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SshClient {
    #[default]
    BuiltIn,
    /// The built-in client, over the standard input and output of this command.
    BuiltInThrough(Vec<String>),
    System(SystemSsh),
}

/// How to call the system's `ssh` for a machine, and what its configuration says about it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SystemSsh {
    /// The last arguments, which end with the machine's name as the user has written it.
    pub arguments: Vec<String>,
    /// `ssh` would look for its files in another folder than $HOME.
    pub has_other_home: bool,
    /// `ProxyJump` or `ProxyCommand` is set.
    pub has_proxy: bool,
    pub has_known_hosts_command: bool,
}

/// The keys with which to log in.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    /// If given, only this private key is used, from the file or from the agent.
    pub file: Option<PathBuf>,
    /// The socket of an SSH agent.
    pub agent: Option<PathBuf>,
    /// Private keys that are tried after those of the agent. Missing files are skipped.
    pub usual: Vec<PathBuf>,
    /// If true, an agent's key is tried only if it matches a file in `usual`.
    pub only_files: bool,
    /// Certificates for these keys, apart from the `KEY-cert.pub` beside each file.
    pub certificates: Vec<PathBuf>,
}

impl Keys {
    /// The keys that `ssh` would use: those of the agent at SSH_AUTH_SOCK, then `~/.ssh/id_rsa`,
    /// `id_ecdsa` and `id_ed25519`.
    pub fn of_this_user(file: Option<PathBuf>) -> Keys {
        Keys {
            file,
            agent: Keys::agent_of_environment(),
            usual: Keys::usual_files(),
            ..Keys::default()
        }
    }

    /// The files with the private keys to try.
    pub(super) fn files(&self) -> Vec<&PathBuf> {
        match &self.file {
            Some(file) => vec![file],
            None => self.usual.iter().filter(|path| path.exists()).collect(),
        }
    }

    pub fn agent_of_environment() -> Option<PathBuf> {
        std::env::var_os("SSH_AUTH_SOCK").filter(|v| !v.is_empty()).map(PathBuf::from)
    }

    pub fn usual_files() -> Vec<PathBuf> {
        let home = std::env::home_dir().map(|home| home.join(".ssh"));
        home.into_iter()
            .flat_map(|ssh| ["id_rsa", "id_ecdsa", "id_ed25519"].map(|name| ssh.join(name)))
            .collect()
    }
}

impl SshTarget {
    pub(super) fn expected_keys(&self) -> Result<ExpectedHostKeys, SshError> {
        self.trust.expected(&self.shown(), &self.host, self.port)
    }

    /// Whether the SSH port accepts a direct connection in time.
    pub async fn accepts_within(&self, limit: Duration) -> bool {
        self.probe(limit).await.is_ok()
    }

    /// Makes a direct connection to the SSH port, and closes it.
    ///
    /// # Errors
    /// The port refuses the connection, or does not answer in time.
    pub async fn probe(&self, limit: Duration) -> Result<(), proto::ConnectionFailure> {
        let SshTarget { host, port, .. } = self;
        let address =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let dialed = proto::with_timeout(limit, proto::dial(&address)).await;
        dialed.unwrap_or_else(|| Err("no answer".to_owned().into())).map(drop)
    }

    /// `admin@10.0.0.1`, with the port if it is not 22.
    pub fn shown(&self) -> String {
        match self.port {
            22 => format!("{}@{}", self.user, self.host),
            port => format!("{}@{} port {port}", self.user, self.host),
        }
    }
}
