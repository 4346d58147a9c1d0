//! Runs shell scripts on the machine that has both Docker and a node of the cluster, to move a
//! Compose stack's data between them. On a remote server, they run as root, through the user's own
//! SSH login. On the user's machine, they run as that user.

use crate::{
    folder::context::Context,
    install::{machine::Machine, ssh_config::HostConfig, target::SshTarget},
    provider,
    terminal::{
        message::{Failure, FailureContext as _},
        text::host_of,
    },
};
use disco_model::base::shell::quoted;
use disco_provider::unit;
use proto::v1;
use std::{
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

/// Root's copy of the binary on a server, which `disco upgrade` replaces.
const INSTALLED: &str = "/usr/local/lib/disco/discod";
const INSTALLED_VOLUMES: &str = "/var/lib/disco-runner/volumes";

const LOG_IN_AGAIN_WITHIN: Duration = Duration::from_secs(120);
/// The folders to try, in order, for a named pipe that Docker must mount. /tmp is not enough:
/// Docker's snap package has a /tmp of its own, but sees the home folders.
pub const PIPES: [&str; 3] = ["\"${TMPDIR:-/tmp}\"", "\"$HOME\"", "/run"];

/// The folder for named pipes that is tried first.
const DEFAULT_PIPE_FOLDER: &str = PIPES[0];

/// Returns where the data folder of `node` would be if it ran on this machine.
fn local_data_dir(context: &Context, node: &v1::Node) -> Option<PathBuf> {
    // `--socket` names the control socket of a node, which is in its data folder.
    if let Some(socket) = &context.socket
        && let Ok(socket) = socket.canonicalize()
        && let Some(data_dir) = socket.parent()
    {
        return Some(data_dir.to_owned());
    }

    // The nodes of a local cluster keep their files in `.disco/instances/`.
    let instance_id = node.instance.as_ref()?;
    Some(context.file("instances").join(instance_id).join("data"))
}

/// The machine that has both Docker and the cluster's node `node`.
pub struct Host {
    pub node: v1::Node,
    /// The SSH connection and its login, or `None` if the host is this machine.
    server: Option<(Machine, SshTarget)>,
    /// The folder for named pipes that Docker can mount, already quoted for `sh`.
    /// `docker::rehearse` chooses it from `PIPES`.
    pub pipes: &'static str,
    discod: PathBuf,
    data_dir: PathBuf,
}

impl Host {
    /// Prepares to run scripts on the machine of `node`: directly if it is this machine, or else
    /// over SSH. `login` is the value of `--ssh`, and forces SSH.
    ///
    /// # Errors
    /// The node is not a manager, the login fails, or the server does not have this node.
    pub async fn open(
        context: &Context,
        node: &v1::Node,
        login: Option<&str>,
    ) -> Result<Host, Failure> {
        if !node.is_manager() {
            return Err(Failure::negative(format!("node {} is not a manager", node.name))
                .because("only a manager can import data from its own machine")
                .hint(format!("run `disco node promote {}` for the move", node.name)));
        }

        // If the node's data folder is on this machine, run scripts locally.
        let node = node.clone();
        if let Some(data_dir) = local_data_dir(context, &node)
            && data_dir.exists()
            && login.is_none()
        {
            return Ok(Host {
                node,
                server: None,
                pipes: DEFAULT_PIPE_FOLDER,
                discod: context.discod()?,
                data_dir,
            });
        }

        // Otherwise log in over SSH, and verify that the server has this node.
        let target = match (login, provider::login_of(context, &node)?) {
            (None, Some(login_from_provider)) => login_from_provider,
            _ => {
                let login = login.unwrap_or(host_of(&node.address));
                let (user, address) = match login.split_once('@') {
                    Some((user, address)) => (Some(user), address),
                    None => (None, login),
                };
                let config = HostConfig::of(address, user, /* port */ None)?;
                config.target(/* key */ None, /* host_key */ None)
            }
        };

        let error_context = format!("cannot log in to the machine of node {}", node.name);
        let advice = "name a login that can become root there: --ssh USER@HOST";
        let connected = Machine::connect(target.clone(), Duration::ZERO).await;
        let server = connected.map_err(|error| error.failure(&error_context).hint(advice))?;
        let installed_node = server.look().await.context(&error_context)?.node;
        if installed_node.as_ref() != Some(&node.id) {
            let reason = format!("this node is not installed on {}", server.shown());
            return Err(Failure::negative(error_context).because(reason).hint(advice));
        }

        let data_dir = unit::DATA_DIR.into();
        let server = Some((server, target));
        Ok(Host { node, server, pipes: DEFAULT_PIPE_FOLDER, discod: INSTALLED.into(), data_dir })
    }

    /// Reconnects over SSH, in case the connection was lost.
    pub async fn log_in_again(&mut self) -> Result<(), Failure> {
        if let Some((server, target)) = &mut self.server {
            let connected = Machine::connect(target.clone(), LOG_IN_AGAIN_WITHIN).await;
            *server = connected.context("cannot log in again")?;
        }
        Ok(())
    }

    pub fn is_here(&self) -> bool {
        self.server.is_none()
    }

    /// Returns the node's user id if it runs without root. Under `sudo`, that differs from this
    /// process's user.
    pub fn ordinary_user(&self) -> Option<u32> {
        if !self.is_here() || self.data_dir == Path::new(unit::DATA_DIR) {
            return None;
        }
        self.data_dir.metadata().ok().map(|about| about.uid()).filter(|uid| *uid != 0)
    }

    /// Runs a shell script on the machine under a lock, and returns its output. `action` completes
    /// the error message "cannot …".
    ///
    /// The lock makes it wait for the script of an interrupted command, which could otherwise
    /// replace a volume that is in use again.
    pub async fn run(&self, action: &str, script: &str) -> Result<String, Failure> {
        let locked = format!("flock {} sh -ec {}", path(&self.data_dir), quoted(script));
        self.run_at_once(action, locked).await
    }

    /// Runs a shell command on the machine, and returns its output. `action` completes the error
    /// message "cannot …".
    ///
    /// Unlike [`Self::run`], it does not take the file lock that keeps two scripts from changing
    /// the node's volumes at the same time, so it never waits for another script.
    pub async fn run_at_once(&self, action: &str, command: String) -> Result<String, Failure> {
        let error_context = format!("cannot {action}");
        if let Some((server, _)) = &self.server {
            return server.work_as_root(action, &command).await.context(&error_context);
        }
        let run = move || Command::new("sh").args(["-c", &command]).stdin(Stdio::null()).output();
        let output = smol::unblock(run)
            .await
            .map_err(|error| Failure::negative(&error_context).caused_by(&error))?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(stderr
                .lines()
                .take(5)
                .fold(Failure::negative(error_context), Failure::because));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs `discod __transfer` on the machine, which streams an image or a volume between the node
    /// and a shell command. `arguments` are the operation, the image's or volume's name, a detail
    /// that depends on the operation, and that command.
    pub async fn transfer(&self, action: &str, arguments: [&str; 4]) -> Result<String, Failure> {
        let socket = path(&self.data_dir.join("control.sock"));
        let arguments = arguments.map(quoted).join(" ");
        self.run(action, &format!("{} __transfer {socket} {arguments}", path(&self.discod))).await
    }

    /// The free bytes on the disk of the node's volumes.
    pub async fn room(&self) -> Result<u64, Failure> {
        let mut script = format!("df -Pk {}", path(&self.data_dir));
        if self.data_dir == Path::new(unit::DATA_DIR) {
            script = format!("df -Pk {INSTALLED_VOLUMES} 2>/dev/null || {script}");
        }
        free_bytes(&self.run("check the node's free disk space", &script).await?)
    }

    /// The free bytes on the disk of a path that need not exist yet.
    pub async fn room_at(&self, path: &str) -> Result<u64, Failure> {
        let script = format!(
            r#"at={}; while [ ! -e "$at" ]; do at=$(dirname "$at"); done; df -Pk "$at""#,
            quoted(path)
        );
        free_bytes(&self.run(&format!("check the free disk space at {path}"), &script).await?)
    }
}

/// Returns the available bytes from the last line of `table`, the output of `df -Pk`.
pub fn free_bytes(table: &str) -> Result<u64, Failure> {
    let free = table.lines().last().and_then(|line| line.split_whitespace().nth(3));
    let kib = free.and_then(|kib| kib.parse::<u64>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| {
        Failure::error("cannot read the free disk space from the output of `df`").because(table)
    })
}

fn path(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}
