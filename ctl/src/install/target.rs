//! Which machine to connect to over SSH, and with which keys.

use super::trust::HostKeySource;
use std::path::PathBuf;

/// A machine, and how to log in to it.
#[derive(Clone, Debug)]
pub struct SshTarget {
    /// A host name or an IP address.
    pub host: String,
    pub port: u16,
    pub user: String,
    pub trust: HostKeySource,
    pub keys: Keys,
    /// A command whose standard input and output carry the connection to the machine. `None`:
    /// connect directly.
    pub through: Option<Vec<String>>,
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
    /// `admin@10.0.0.1`, with the port if it is not 22.
    pub fn shown(&self) -> String {
        match self.port {
            22 => format!("{}@{}", self.user, self.host),
            port => format!("{}@{} port {port}", self.user, self.host),
        }
    }
}
