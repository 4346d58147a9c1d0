//! A machine that `disco` reaches over SSH, and the steps that turn it into a node. Each step first
//! checks what was done already, so it can be repeated.

use super::{
    binary_choice::{self, BinaryChoice},
    error::SshError,
    input::Input,
    root::{self, Root},
    session::Session,
    socket_forward::SocketForward,
    target::SshTarget,
};
use crate::{
    folder::{context::Context, programs::Program, setup},
    terminal::message::{Failure, FailureContext as _},
};
use disco_model::base::shell::quoted;
use disco_os::digest::Digest;
use disco_provider::unit;
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

/// The time limit for commands that only read something or move a file.
pub(super) const QUICK: Duration = Duration::from_secs(60);
/// The time limit for an upload. It is enough for 10 MB over a slow connection.
const UPLOAD_MAX: Duration = Duration::from_secs(600);
const SETUP_MAX: Duration = Duration::from_secs(120);
/// The time limit for the user's `setup` script, which may install packages.
const OWN_SETUP_MAX: Duration = Duration::from_millis(disco_model::base::limits::SETUP_MS_MAX);
/// The pause between two attempts to connect.
const TRY_AGAIN: Duration = Duration::from_millis(500);
/// The pause after a refused login. It is long because sshd blocks an address whose logins fail too
/// often (sshd_config(5), PerSourcePenalties).
const LOG_IN_AGAIN: Duration = Duration::from_secs(5);
/// How many lines of the daemon's log an error contains.
const LOG_LINES_SHOWN: usize = 5;

/// A machine with an open SSH connection.
#[derive(Clone)]
pub struct Machine {
    session: Session,
    root: Root,
    /// The architecture, as `uname -m` prints it.
    pub arch: String,
}

/// What is already installed on the machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExistingInstall {
    /// The SHA-256 of the installed program, in hex.
    pub program: Option<String>,
    /// The SHA-256 of a program that was uploaded and is not installed yet.
    pub waiting: Option<String>,
    pub configured: bool,
    /// The id of the cluster that the machine's node belongs to.
    pub cluster: Option<String>,
    /// The name of that cluster, from the node's configuration.
    pub cluster_name: Option<String>,
    pub node: Option<String>,
    /// The `host:port` of the machine's node, from its configuration.
    pub advertised: Option<String>,
    /// If the machine has a user named `disco` that was not created for the node, this is that
    /// user's home folder.
    pub stranger: Option<String>,
}

/// Which of the cluster's keys and certificates a node holds.
pub struct ClusterKeys {
    /// The certificates of the CAs that the node trusts, as PEM.
    pub trusted: String,
    /// Whether the node has the keyring, which marks it as a manager.
    pub is_manager: bool,
}

/// What an installation changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallResult {
    /// The path and the size in bytes of the program that was uploaded.
    pub sent: Option<(PathBuf, usize)>,
    pub configured: bool,
}

/// The shell script that reports what is installed. It reads `identity.toml` as the node's user.
/// Reading as root would be unsafe, because the node's user could replace the file with a link to a
/// file that only root may read.
const LOOK: &str = "\
sum() { [ ! -f \"$2\" ] || echo \"$1=$(sha256sum \"$2\" | cut -d' ' -f1)\"; }
sum program /usr/local/bin/discod
sum waiting /usr/local/bin/.discod.new
[ ! -f /etc/disco/disco.toml ] || echo configured=yes
[ ! -f /etc/disco/disco.toml ] || sed -n 's/^\\(advertise\\|cluster_name\\) = \"\\(.*\\)\"$/\\1=\\2/p' /etc/disco/disco.toml
home=~disco
case $home in
    '~disco') exit 0 ;;
    /var/lib/disco) [ -d /var/lib/disco ] || exit 0 ;;
    *) echo \"stranger=$home\"; exit 0 ;;
esac
identity=$(@AS_NODE@ sh -c 'cd /var/lib/disco && if [ -f identity.toml ]; then timeout 5 head -c 4096 identity.toml; fi') || exit 1
echo \"$identity\" | sed -n 's/^\\(cluster\\|node\\) = \"\\([0-9a-f]*\\)\"$/\\1=\\2/p'";

impl Machine {
    /// Connects, and finds out the architecture and how to become root. After an error that a
    /// machine can cause while it is still booting, this function retries for up to `time_limit`.
    /// It returns other errors at once.
    ///
    /// # Errors
    /// As [`Session::connect`], or the machine does not run Linux, or there is no way to become
    /// root.
    pub async fn connect(target: SshTarget, time_limit: Duration) -> Result<Machine, SshError> {
        Machine::connect_while(target, time_limit, SshError::may_pass).await
    }

    /// Like [`Machine::connect`], for the first login to a newly launched machine. Its SSH server
    /// may answer before the user's key is installed, so a refused or timed-out login is retried
    /// too. `on_refused_login` is called for the first refusal.
    pub async fn connect_to_new(
        target: SshTarget,
        time_limit: Duration,
        on_refused_login: impl FnOnce(&SshError),
    ) -> Result<Machine, SshError> {
        let mut on_refused_login = Some(on_refused_login);
        let may_pass = |error: &SshError| {
            if let Some(notify) = on_refused_login.take_if(|_| error.is_turned_away()) {
                notify(error);
            }
            error.may_pass() || error.is_turned_away() || matches!(error, SshError::Slow { .. })
        };
        Machine::connect_while(target, time_limit, may_pass).await
    }

    /// Connects to the machine, and retries for up to `time_limit` after errors that `is_temporary`
    /// accepts. The pause after a refused login is longer, because sshd blocks addresses that fail
    /// often.
    async fn connect_while(
        target: SshTarget,
        time_limit: Duration,
        mut is_temporary: impl FnMut(&SshError) -> bool,
    ) -> Result<Machine, SshError> {
        let started = Instant::now();
        loop {
            let pause = match Machine::greet(target.clone()).await {
                Err(error) if started.elapsed() < time_limit && is_temporary(&error) => {
                    if error.is_turned_away() { LOG_IN_AGAIN } else { TRY_AGAIN }
                }
                connected => return connected,
            };
            async_io::Timer::after(pause).await;
        }
    }

    async fn greet(target: SshTarget) -> Result<Machine, SshError> {
        Machine::through(Session::connect(target).await?).await
    }

    /// Creates a `Machine` from an open SSH session: checks that it runs Linux, and finds out its
    /// architecture and how to become root.
    pub async fn through(session: Session) -> Result<Machine, SshError> {
        let output = session
            .run(
                "find out the machine's type",
                &format!("uname -s; uname -m; id -u; {}", root::PROBE),
                Vec::new(),
                QUICK,
            )
            .await?;
        let mut lines = output.stdout.lines();
        let mut next_line = || lines.next().unwrap_or_default().trim().to_owned();
        let system = next_line();
        let arch = next_line();
        let uid = next_line();
        let root_method = next_line();
        let refuse = |reason: String| SshError::Command {
            machine: session.machine.clone(),
            what: "install".into(),
            why: reason,
        };
        if system != "Linux" {
            return Err(refuse(format!(
                "it runs {}, but a node needs Linux",
                if system.is_empty() { "an unknown system" } else { &system }
            )));
        }
        let root = Root::find(&session, &uid, &root_method).await?;
        Ok(Machine { session, root, arch })
    }

    /// The name of the machine in messages.
    pub fn shown(&self) -> &str {
        &self.session.machine
    }

    /// Runs a script as root, with `path` in `$path`. Returns up to `bytes_max` of its output.
    pub async fn with_path(
        &self,
        path: &str,
        script: &str,
        bytes_max: usize,
    ) -> Result<String, SshError> {
        let mut machine = self.clone();
        machine.session.output_bytes_max = bytes_max;
        let script = format!("path={}; {script}", quoted(path));
        machine.as_root(&format!("use {path}"), &script, Vec::new(), OWN_SETUP_MAX).await
    }

    /// Finds out what is already installed on the machine.
    pub async fn look(&self) -> Result<ExistingInstall, SshError> {
        let output = self
            .as_root(
                "check what is installed",
                &LOOK.replace("@AS_NODE@", unit::AS_NODE),
                Vec::new(),
                QUICK,
            )
            .await?;
        Ok(found(&output))
    }

    /// Installs or replaces what is missing or out of date according to `existing`, and starts the
    /// node, without waiting until it is up. `config` is a new configuration to write. On a machine
    /// without a configuration, the user's `setup` script runs first. A node that belongs to a
    /// cluster never gets an older `discod` than it has.
    ///
    /// # Errors
    /// There is no program for the architecture of this machine, or a step fails.
    pub async fn install(
        &self,
        context: &Context,
        existing: &ExistingInstall,
        config: Option<String>,
    ) -> Result<InstallResult, Failure> {
        let error_summary = format!("cannot install the node on {}", self.shown());
        // Find the `discod` binary for the machine's architecture, on the user's computer.
        let program = context.places().find(&self.arch)?;
        // Load the user's `setup` script, if the project folder has saved one.
        let user_setup = setup::kept(context)?;
        let mut installed = InstallResult { sent: None, configured: config.is_some() };

        let steps = async {
            if !existing.configured
                && let Some(script) = user_setup
            {
                self.as_root_by_stdin("run `setup`", unit::once(&script), OWN_SETUP_MAX).await?;
            }
            let mut choice = BinaryChoice::Keep;
            let is_other_program = existing.program.as_ref() != Some(&program.sha256);
            if is_other_program {
                program.warn_if_debug_build();
                // An interrupted run may have uploaded this binary already, without installing it
                // (`waiting`).
                if existing.waiting.as_ref() != Some(&program.sha256) {
                    installed.sent = Some((program.path, program.bytes.len()));
                    self.upload_program(program.bytes, &program.sha256, unit::PROGRAM_NEW).await?;
                }
                // A program that does not run on this machine must not replace a working one.
                let test_command = format!("chmod 700 {0} && {0} --version", unit::PROGRAM_NEW);
                self.as_root("run the new discod", &test_command, Vec::new(), QUICK).await?;

                let is_repair = existing.cluster.is_some() && config.is_none();
                choice =
                    if is_repair { self.choose_binary().await? } else { BinaryChoice::Replace };
            }
            if choice != BinaryChoice::Replace && (is_other_program || existing.waiting.is_some()) {
                installed.sent = None;
                self.as_root("tidy up", &format!("rm -f {}", unit::PROGRAM_NEW), Vec::new(), QUICK)
                    .await?;
            }
            if choice == BinaryChoice::TooOld {
                return Err(SshError::Command {
                    machine: self.session.machine.clone(),
                    what: format!("repair {}", unit::PROGRAM),
                    why: "your discod is older than the node; use the cluster's release".into(),
                });
            }
            // Write the configuration, switch to the uploaded binary, and start the service.
            self.set_up(config).await
        };

        let done: Result<(), SshError> = steps.await;
        done.context(&error_summary)?;
        Ok(installed)
    }

    /// Asks the `discod` binaries on the machine for their releases, and decides whether the
    /// uploaded one may replace the installed one.
    async fn choose_binary(&self) -> Result<BinaryChoice, SshError> {
        let script = binary_choice::script();
        let releases = self.as_root("compare the releases", &script, Vec::new(), QUICK).await?;
        Ok(BinaryChoice::of(&releases))
    }

    /// If `config` is given, writes it as the node's new configuration. Then starts the node. If a
    /// program was uploaded, that program replaces the installed one before the node starts.
    pub async fn set_up(&self, config: Option<String>) -> Result<(), SshError> {
        if let Some(text) = config {
            self.as_root("make /etc/disco", "mkdir -p -m 750 /etc/disco", Vec::new(), QUICK)
                .await?;
            let sum = hex::encode(disco_pki::sha256(text.as_bytes()));
            self.upload("cat", text.into_bytes(), &sum, unit::CONFIG_NEW).await?;
        }
        self.as_root_by_stdin("set up the service", unit::setup(), SETUP_MAX).await.map(drop)
    }

    /// Like `upload`, but compresses the program if the machine has `gzip`.
    async fn upload_program(
        &self,
        bytes: Vec<u8>,
        sha256: &str,
        path: &str,
    ) -> Result<(), SshError> {
        let (unpack_command, packed) = self.packed(bytes).await?;
        self.upload(unpack_command, packed, sha256, path).await
    }

    /// Compresses `bytes` if the machine has `gzip`. Returns the command that restores the original
    /// bytes there, and the input for that command.
    async fn packed(&self, bytes: Vec<u8>) -> Result<(&'static str, Input), SshError> {
        let gzip = self.as_root("look for gzip", "command -v gzip || true", Vec::new(), QUICK);
        if gzip.await?.trim().is_empty() {
            return Ok(("cat", bytes.into()));
        }
        Ok(("gzip -dc", Input::compressed(bytes)))
    }

    /// Runs the command `source` with `bytes` as its input, and writes its output to a file that
    /// only root can read. The file gets its name only if it has the right checksum. Each upload
    /// uses its own temporary file, because the upload command of a killed `disco` may still be
    /// running on the machine.
    async fn upload(
        &self,
        source: &str,
        bytes: impl Into<Input>,
        sha256: &str,
        path: &str,
    ) -> Result<(), SshError> {
        let command = format!(
            "umask 077; part={path}.part.$$; {source} >$part && [ \"$(sha256sum $part | cut \
             -d' ' -f1)\" = {sha256} ] && mv -f $part {path} || {{ rm -f $part; echo 'what \
             arrived is not what was sent' >&2; exit 1; }}"
        );
        self.as_root(&format!("upload {path}"), &command, bytes, UPLOAD_MAX).await.map(drop)
    }

    /// Stores `program`, a `discod` binary for another CPU architecture, on the node. New machines
    /// of that architecture download it from there. Does nothing if an intact copy exists.
    pub async fn store_binary(&self, program: &Program) -> Result<(), SshError> {
        let sha256 = &program.sha256;
        let check_command = format!(
            "cd {} && [ ! -L artifacts ] && [ -f artifacts/{sha256} ] && echo \"{sha256}  \
             artifacts/{sha256}\" | timeout 10 sha256sum -c >/dev/null 2>&1 && echo there || true",
            unit::DATA_DIR
        );
        // `as_node` runs a command as the node's user, not as root. It takes a description for
        // errors, the command, the command's `$1`, its standard input, and a timeout.
        let check =
            self.as_node("check for a stored discod binary", &check_command, "", Vec::new(), QUICK);
        if check.await?.trim() == "there" {
            return Ok(());
        }

        // Send the compressed binary on standard input. The machine unpacks it, and pipes it into
        // the shell script `KEEP_PROGRAM`, which stores it under the digest in `$1`.
        let (unpack_command, stdin) = self.packed(program.bytes.clone()).await?;
        let command = format!("{unpack_command} | (\n{})", unit::KEEP_PROGRAM);
        self.as_node("store a discod binary", &command, sha256, stdin, UPLOAD_MAX).await?;
        Ok(())
    }

    /// Switches the runner, the root process that runs the node's tasks, to the `discod` binary
    /// with this `digest`. The tasks keep running.
    ///
    /// The runner executes only a binary that root owns. If the machine has none with that digest,
    /// `program` is installed first.
    ///
    /// # Errors
    /// The binary is missing and `program` is `None`, or the new binary cannot take over the
    /// running tasks.
    pub async fn renew_runner(
        &self,
        digest: &Digest,
        program: Option<&Program>,
    ) -> Result<(), Failure> {
        let error_summary =
            format!("cannot replace the discod binary that runs the tasks on {}", self.shown());
        // This shell script switches the runner, or prints `unit::MISSING` if root lacks the
        // binary.
        let run_switch_script =
            || self.as_root_by_stdin("replace the discod binary", unit::renewal(digest), SETUP_MAX);
        let steps = async {
            if run_switch_script().await?.trim() != unit::MISSING {
                return Ok(true);
            }
            let Some(program) = program else { return Ok(false) };
            self.install_runner_binary(program).await?;
            Ok(run_switch_script().await?.trim() != unit::MISSING)
        };
        let has_switched: Result<bool, SshError> = steps.await;
        if has_switched.context(&error_summary)? {
            Ok(())
        } else {
            Err(Failure::negative(error_summary)
                .because("that machine has no root-owned copy of that binary"))
        }
    }

    /// Installs a root-owned copy of `program`, a new `discod` binary, for the runner: the root
    /// process that runs the node's tasks.
    ///
    /// The node's unprivileged daemon is upgraded first, so this tries to copy the daemon's file on
    /// the machine. Only if that fails is the binary sent over SSH.
    async fn install_runner_binary(&self, program: &Program) -> Result<(), SshError> {
        let mkdir = format!("mkdir -p -m 755 {}", unit::RUNNER_NEW);
        self.as_root("make a folder", &mkdir, Vec::new(), QUICK).await?;

        // Root must not trust the daemon's file, so read it with the rights of the node's user.
        let (sha256, path) = (&program.sha256, format!("{}/discod", unit::RUNNER_NEW));
        let print_daemons_file = unit::print_daemons_program(sha256, program.bytes.len() as u64);
        let empty_stdin = Vec::new();
        // `upload` runs the command on the machine, and saves its output at `path` only if that has
        // the expected checksum.
        if self.upload(&print_daemons_file, empty_stdin, sha256, &path).await.is_err() {
            self.upload_program(program.bytes.clone(), sha256, &path).await?;
        }
        Ok(())
    }

    /// The last lines of the daemon's log, for an error message.
    pub async fn last_words(&self) -> String {
        let command = format!(
            "journalctl -u {} -n {LOG_LINES_SHOWN} -o cat --no-pager 2>/dev/null",
            unit::UNIT
        );
        self.as_root("read the log", &command, Vec::new(), QUICK)
            .await
            .unwrap_or_default()
            .trim()
            .to_owned()
    }

    /// Starts a node with the program that is already installed. Returns `false` if the program or
    /// the runner's systemd unit is missing.
    pub async fn start(&self) -> Result<bool, SshError> {
        let command = format!(
            "[ -x {} ] && [ -f {}/{} ] && systemctl --no-block start {} {} && echo started || true",
            unit::PROGRAM,
            unit::UNIT_FOLDER,
            unit::RUNNER_UNIT,
            unit::RUNNER_UNIT,
            unit::UNIT
        );
        Ok(self.as_root("start the node", &command, Vec::new(), QUICK).await?.trim() == "started")
    }

    /// Reads which CAs the node trusts, and whether it is a manager.
    pub async fn cluster_keys(&self) -> Result<ClusterKeys, SshError> {
        let command = format!(
            "cd {} && if [ -f keyring ]; then echo manager; fi && head -c 16384 ca.crt",
            unit::DATA_DIR
        );
        let text =
            self.as_node("read the cluster's certificate", &command, "", Vec::new(), QUICK).await?;
        Ok(ClusterKeys {
            is_manager: text.starts_with("manager\n"),
            trusted: text.trim_start_matches("manager\n").to_owned(),
        })
    }

    /// The text of the node's configuration.
    pub async fn config(&self) -> Result<String, SshError> {
        self.as_root(
            "read the node's configuration",
            &format!("cat {}", unit::CONFIG),
            Vec::new(),
            QUICK,
        )
        .await
    }

    /// Stops the daemon if it is running. The node's tasks keep running.
    pub async fn halt(&self) -> Result<(), SshError> {
        let command = format!("systemctl stop {0} || [ ! -e /etc/systemd/system/{0} ]", unit::UNIT);
        self.as_root("stop the node", &command, Vec::new(), SETUP_MAX).await.map(drop)
    }

    /// Deletes the data of a stopped daemon that has never joined a cluster. This includes the key
    /// that the daemon presented together with its join token.
    pub async fn delete_data_of_unjoined_node(&self) -> Result<(), SshError> {
        let command = format!("cd {} && find . -mindepth 1 -delete", unit::DATA_DIR);
        self.as_node("remove the data", &command, "", Vec::new(), QUICK).await.map(drop)
    }

    /// Stops the node and its tasks, and removes everything that was installed, including the data.
    /// Parts that are already missing do not cause an error.
    pub async fn uninstall(&self) -> Result<(), SshError> {
        self.as_root_by_stdin("uninstall", unit::REMOVAL.to_owned(), SETUP_MAX).await.map(drop)
    }

    /// Forwards a local socket to the node's control socket.
    ///
    /// # Errors
    /// The socket cannot be created.
    pub async fn forward_socket(&self) -> Result<SocketForward, Failure> {
        let command = self.wrapped(&format!(
            "exec {} {} __door {}/control.sock",
            unit::AS_NODE,
            unit::PROGRAM,
            unit::DATA_DIR
        ));
        SocketForward::open(self.session.clone(), command, self.root.input().to_vec()).await
    }

    /// Runs a short script as the login user. Returns the script's standard output.
    pub async fn as_user(&self, what: &str, script: &str) -> Result<String, SshError> {
        self.done(what, self.session.run(what, "sh -s", Vec::from(script), QUICK).await?)
    }

    /// Runs a command as root without a time limit, and returns up to 256 MiB of its output. `what`
    /// describes the command in error messages.
    pub async fn work_as_root(&self, what: &str, command: &str) -> Result<String, SshError> {
        let mut machine = self.clone();
        machine.session.output_bytes_max = 256 << 20;
        machine.as_root_by_stdin(what, format!("{command} </dev/null"), Duration::MAX).await
    }

    /// Runs a command as root, and sends its standard output to `sink` as it arrives. This works
    /// only with the built-in client, and with a login shell that prints no greeting, as in cloud
    /// images.
    pub async fn stream_as_root(
        &self,
        what: &str,
        command: &str,
        sink: smol::channel::Sender<Vec<u8>>,
    ) -> Result<(), SshError> {
        let mut session = self.session.clone();
        session.stdout_sink = Some(sink);
        let input = self.root.input().to_vec();
        let output = session.exec(what, self.wrapped(command), None, input, Duration::MAX).await?;
        self.done(what, output).map(drop)
    }

    /// Runs a script as root, and returns its standard output. Sends the script on standard input,
    /// which avoids the length limit of a command line.
    async fn as_root_by_stdin(
        &self,
        what: &str,
        script: String,
        limit: Duration,
    ) -> Result<String, SshError> {
        let shell = format!("{}sh -s", self.root.prefix());
        let input = [self.root.input(), script.as_bytes()].concat();
        self.done(what, self.session.run(what, &shell, input, limit).await?)
    }

    /// Runs a shell command as root, and returns its standard output. `action` describes the
    /// command in error messages.
    pub(super) async fn as_root(
        &self,
        action: &str,
        command: &str,
        stdin: impl Into<Input>,
        limit: Duration,
    ) -> Result<String, SshError> {
        let input = stdin.into().after(self.root.input());
        self.done(action, self.session.run(action, &self.wrapped(command), input, limit).await?)
    }

    /// Runs a command as the node's user rather than as root, because root could be tricked into
    /// following links in that user's folder (see the module `unit`). The command must not contain
    /// single quotes. `argument` is its `$1`.
    async fn as_node(
        &self,
        what: &str,
        command: &str,
        argument: &str,
        stdin: impl Into<Input>,
        limit: Duration,
    ) -> Result<String, SshError> {
        assert!(!command.contains('\''), "the command is put between single quotes");
        self.as_root(
            what,
            &format!("{} sh -c '{command}' sh {argument}", unit::AS_NODE),
            stdin,
            limit,
        )
        .await
    }

    /// Returns a command line that runs the shell `command` as root.
    fn wrapped(&self, command: &str) -> String {
        format!("{}sh -c {}", self.root.prefix(), quoted(command))
    }

    /// Returns a command's standard output if it exited with code 0. Otherwise returns an error for
    /// `action` with the last lines that it printed, or with its exit status if it printed nothing.
    fn done(&self, action: &str, output: super::session::Output) -> Result<String, SshError> {
        if output.code == Some(0) {
            return Ok(output.stdout);
        }
        let printed = if output.stderr.trim().is_empty() { output.stdout } else { output.stderr };
        let reason = match (printed.trim(), output.code) {
            ("", Some(code)) => format!("the command exited with code {code}"),
            ("", None) => "the command was killed".into(),
            (printed, _) => printed
                .lines()
                .rev()
                .take(LOG_LINES_SHOWN)
                .collect::<Vec<_>>()
                .into_iter()
                .rev()
                .collect::<Vec<_>>()
                .join("\n"),
        };
        Err(SshError::Command {
            machine: self.session.machine.clone(),
            what: action.into(),
            why: reason,
        })
    }
}

/// Parses the `key=value` lines of the script `LOOK`, which reports what is installed.
fn found(text: &str) -> ExistingInstall {
    let mut existing = ExistingInstall::default();
    for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
        let value = value.trim().to_owned();
        match key {
            "program" => existing.program = Some(value),
            // The checksum of a binary that was uploaded, but is not installed yet.
            "waiting" => existing.waiting = Some(value),
            "configured" => existing.configured = true,
            "cluster" => existing.cluster = Some(value),
            "node" => existing.node = Some(value),
            "advertise" => existing.advertised = Some(value),
            "cluster_name" => existing.cluster_name = Some(value),
            // The home folder of an existing user named `disco` that was not created for the node.
            "stranger" => existing.stranger = Some(value),
            _ => {}
        }
    }
    existing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_of_a_machine_is_parsed() {
        assert_eq!(found(""), ExistingInstall::default());
        let parsed = found(
            "program=ab\nconfigured=yes\ncluster=0000000000000007\ncluster_name=my \
             lab\nnode=12\nadvertise=[::1]:5080\nstranger=/home/disco\nnonsense\n",
        );
        let expected = ExistingInstall {
            program: Some("ab".into()),
            configured: true,
            cluster: Some("0000000000000007".into()),
            node: Some("12".into()),
            cluster_name: Some("my lab".into()),
            advertised: Some("[::1]:5080".into()),
            stranger: Some("/home/disco".into()),
            ..ExistingInstall::default()
        };
        assert_eq!(parsed, expected);
    }
}
