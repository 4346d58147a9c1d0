//! The commands that create, show, change and remove a project folder's cluster.

use super::{
    ADD_PROTECTION, Command, ComposeFiles, DELETE_FILES, PROJECT, REMOVE_VAR, RESET_OPTIONS,
    SEND_FILES, SEND_VAR, SHARE, STALE, Spec, VolumeCommand, YES,
};
use crate::args::{
    spec::{
        Repeated, Switch, Valued, command, many, may_have, needs, repeated, switch, unless, valued,
    },
    units::{Since, optional_time},
};
use crate::terminal::message::Failure;

/// What `disco init --image` writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeImage {
    pub volunteer: bool,
    pub oci: bool,
    /// The nodes' CPU architecture. `None` means that of this machine.
    pub architecture: Option<String>,
    /// `--provider` was given. It has no effect, but scripts may pass it.
    pub names_provider: bool,
}

/// The flags of `disco init` for servers, as they were typed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostArgs {
    pub provider: String,
    /// The server's SSH address. If `None`, the provider's example files describe the machines.
    pub host: Option<String>,
    pub host_key: Option<String>,
    pub public: Option<String>,
    pub files: ComposeFiles,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreArgs {
    /// A bucket, a folder, or a file of `disco backup`.
    pub source: String,
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// Selects the cluster to restore, by its name or the beginning of its id.
    pub cluster: Option<String>,
    /// Take the last daily cluster backup up to this time, and each volume's last backup up to it,
    /// instead of the newest ones.
    pub at: Option<Since>,
    /// With `at`: give the volumes their newest backups all the same.
    pub newest_data: bool,
    pub as_is: bool,
    pub drill: bool,
    pub yes: bool,
}

const ARCH: Valued = valued(
    "arch",
    "ARCH",
    "with --image: the processor of the nodes (default: that of this machine)",
)
.choices(&["x86_64", "aarch64"]);
const PROVIDER: Valued =
    valued("provider", "KIND", "which provider creates the machines (default: local)")
        .choices(&["local", "aws", "hetzner", "hosts"]);
const TAKE_OVER: Valued = valued(
    "take-over",
    "CLUSTER_ID",
    "take over a cluster that runs on your machines but has lost its project folder",
);
const EJECT: Switch =
    switch("eject", "write the services of the Compose file as JavaScript, which you can change");
pub const FILE: Repeated = repeated(
    "file",
    "FILE...",
    "a Compose file; later ones are merged into the first, and no override file is read",
)
.short('f');
pub const ENV_FILE: Repeated =
    repeated("env-file", "FILE...", "read variables from this file instead of .env");
pub(super) const NO_WAIT: Switch = unless("no-wait", "do not wait until the change is complete");

#[rustfmt::skip]
pub const SPECS: &[Spec] = &[
    command! {
        words: ["init"],
        operands: [file = may_have("COMPOSE_FILE")],
        flags: [
            host = valued("host", "USER@HOST", "set the folder up for this server, which SSH reaches"),
            public = valued(
                "public",
                "NAME",
                "on servers: the site's domain; web=NAME or web:8000=NAME also says what serves it",
            ),
            host_key = valued("host-key", "KEY", "with --host: the server's fingerprint, like SHA256:…"),
            provider = PROVIDER,
            files = FILE,
            env_files = ENV_FILE,
            eject = EJECT,
            image = switch(
                "image",
                "write the files for a machine image into image/ instead; machines booted from it \
                 form a cluster",
            ),
            oci = switch("oci", "with --image: also write an image for Docker or Podman"),
            volunteer = switch(
                "volunteer",
                "with --image: write an image without keys into volunteer/, whose nodes only run \
                 tasks",
            ),
            architecture = ARCH,
        ],
        global: [project = PROJECT],
        summary: "write the files of a new project, to run locally or on your servers",
        about: "The command writes two scripts: client.js creates the cluster, and cluster.js declares its services. It also writes a
.gitignore, type declarations for your editor (disco.d.ts), and the files that the scripts import. It leaves existing files alone,
with one exception: in a project that has run on your own machine, --host adapts the scripts for your server.

If you name a Compose file in the current folder, the new cluster.js declares that file's services (docs/reference/compose.md). If
the folder has a Dockerfile and no Compose file, cluster.js declares a service that is built from the Dockerfile.

With --host, the command checks that it can log in to your server over SSH. It then sets up the Compose file or Dockerfile in the
current folder, so that `disco up` runs it on that server (docs/start/server.md). --provider aws and --provider hetzner do the
same for machines in those clouds.

If you have run the project on your own machine with `disco up` before, --host adapts the existing cluster.js for the server. The
services on your own machine stay, and `disco --local` manages them from then on.

Use --image if you want to build a machine image, so that all machines that boot from it form a cluster. The command then writes
the files to put into that image: a new certificate authority, a join token, a disco.toml and a copy of the project. After you
change the project, run the command again to update the copy (docs/reference/node-images.md).",
        parse: {
            let files = ComposeFiles::named(file, files, env_files);

            // Set the project up for servers, and reject the flags of the command's other forms.
            if host.is_some() || public.is_some() || host_key.is_some() {
                let provider = provider_of_servers(provider, host.is_some(), host_key.is_some())?;
                let others = [
                    (eject, "--eject"),
                    (image, "--image"),
                    (oci, "--oci"),
                    (volunteer, "--volunteer"),
                    (architecture.is_some(), "--arch"),
                    (project.is_some(), "--project"),
                ];
                if let Some((_, other)) = others.iter().find(|(is_given, _)| *is_given) {
                    let given = if host.is_some() { "--host" } else { "--public" };
                    return Err(Failure::error(format!("{given} cannot be used with {other}")));
                }
                return Ok(Command::InitHost(HostArgs { provider, host, host_key, public, files }));
            }

            let names_provider = image && provider.is_some();
            let provider = provider.unwrap_or_else(|| "local".into());
            let args = NodeImage { volunteer, oci, architecture, names_provider };
            match if_any(files)? {
                None if eject => Err(Failure::error("--eject needs a Compose file")
                    .hint("name it: `disco init compose.yaml --eject`")),
                Some(_) if image => Err(Failure::error("--image takes no Compose file")),
                None if image => Ok(Command::InitImage(args)),
                _ if args != NodeImage::default() => {
                    Err(Failure::error("--oci, --volunteer and --arch need --image"))
                }
                compose => Ok(Command::Init { provider, compose, eject }),
            }
        },
    },
    command! {
        words: ["add"],
        operands: [file = may_have("COMPOSE_FILE"), arguments = many("ARGUMENT...")],
        flags: [files = FILE, env_files = ENV_FILE, eject = EJECT],
        summary: "add the services of a Compose file to cluster.js",
        about: "The command makes cluster.js import the Compose file, so later edits of that file take effect too. Run `disco apply`
afterwards to start the services.

You can also give a `docker run` command instead of a file, as in `disco add docker run -d -p 8080:80 nginx`. Disco then writes a
new Compose file for that container. This also works in an empty folder.",
        parse: {
            if super::is_docker_line(file.as_slice()) {
                if eject || !files.is_empty() || !env_files.is_empty() {
                    return Err(Failure::error("the flags of `disco add` are for Compose files"));
                }
                let docker_run = file.into_iter().chain(arguments).collect();
                return Ok(Command::Add { files: Default::default(), docker_run, eject: false });
            }
            if let Some(extra) = arguments.first() {
                return Err(Failure::error(format!("`disco add` does not take `{extra}`"))
                    .hint("name several files with -f"));
            }
            let files = if_any(ComposeFiles::named(file, files, env_files))?.ok_or_else(|| {
                Failure::error("`disco add` needs COMPOSE_FILE")
                    .hint("name it: `disco add compose.yaml`")
            })?;
            Ok(Command::Add { files, docker_run: Vec::new(), eject })
        },
    },
    command! {
        words: ["bootstrap"],
        flags: [yes = YES, take_over = TAKE_OVER],
        summary: "create the cluster that client.js describes",
        about: "The command runs the functions init() and bootstrap(cluster) of client.js. It then sends cluster.js and the modules that
it imports to the cluster, and waits until all declared services run.

You can run `disco bootstrap` again to continue after an interruption, to start instances that a reboot has stopped, or to apply
an edit of client.js.

If you have added nodes with `disco scale`, running `disco bootstrap` again returns to the number of nodes in client.js. If that
number is unchanged, the command asks before it removes the added nodes. If you have edited the number, it applies the new one
without that question.

If the cluster was already created from another project folder (on the same hosts, or with the same name in the AWS account),
`disco bootstrap` offers to manage it from the current folder. Without a terminal, --yes is not enough to agree: add --take-over
with the cluster's id.",
        parse: Ok(Command::Bootstrap { yes, take_over }),
    },
    command! {
        words: ["status"],
        flags: [watch = switch("watch", "update the display at every change"), stale = STALE],
        summary: "show problems, public addresses, nodes, services and last events",
        about: "The exit status is 1 if the cluster cannot be reached, has a problem, or is still \
                launching or terminating a machine.",
        parse: Ok(Command::Status { watch, stale }),
    },
    command! {
        words: ["doctor"],
        summary: "check the cluster's nodes, or what you need to create the cluster",
        about: "Run this command to find out why something does not work. It changes nothing, and gives a code and a remedy for each
finding (docs/reference/doctor.md). The output contains no secrets, so you can put it into a bug report.

If the cluster runs, the command checks its nodes. Before you create the cluster, it checks what client.js will use: this machine,
your servers over SSH, or your cloud account.

The exit status is 1 if a check finds an error. Warnings alone leave it at 0.",
        parse: Ok(Command::Doctor),
    },
    command! {
        words: ["plan"],
        flags: [_ = SHARE, _ = ADD_PROTECTION, _ = SEND_FILES, _ = DELETE_FILES, _ = SEND_VAR, _ = REMOVE_VAR],
        summary: "show what `disco apply` would change",
        about: "Use this command to review your edits before you deploy them. The cluster runs the function configure(cluster) of this
folder's cluster.js as a trial, which changes nothing.

If the cluster does not exist yet, the command shows what `disco bootstrap` would create from client.js. On AWS, that includes the
monthly price. For an existing cluster on AWS, the command also shows what others have changed in the cluster's AWS resources.

The exit status is 0 if nothing would change, 2 if something would, and 1 if the script fails or no node answers.",
        parse: Ok(Command::Plan),
    },
    command! {
        words: ["apply"],
        operands: [number = may_have("VERSION")],
        flags: [
            yes = YES,
            rollback = switch(
                "rollback",
                "bring back the version that was in force before, or VERSION of `disco history`",
            ),
            overwrite = switch("overwrite", "upload your edited files even if the service has changed them too; its versions are saved in the volume"),
            _ = SHARE,
            _ = ADD_PROTECTION,
            sent_files = SEND_FILES,
            deleted_files = DELETE_FILES,
            sent = SEND_VAR,
            removed = REMOVE_VAR,
            _ = RESET_OPTIONS,
            wait = NO_WAIT,
        ],
        summary: "send cluster.js and its modules to the cluster, and apply it",
        about: "Use this command to deploy your edits. It shows what will change, and asks for confirmation. It then waits until each
service of the project runs as declared or has failed. If you interrupt the wait, the cluster still completes the change.

The exit status is 1 if a service has failed, or if cluster.js fails. A cluster.js that fails changes nothing.",
        parse: {
            if rollback && !(sent.is_empty() && removed.is_empty()) {
                let what = "--send-var and --remove-var cannot be used with --rollback";
                return Err(Failure::error(what)
                    .hint("leave them out: a rollback uses the variables of its version"));
            }
            if rollback && !sent_files.is_empty() {
                return Err(Failure::error("--send-files cannot be used with --rollback")
                    .hint("leave it out: a rollback uses the files of its version"));
            }
            if rollback && !deleted_files.is_empty() {
                return Err(Failure::error("--delete-files cannot be used with --rollback")
                    .hint("leave it out: a rollback uses the files of its version"));
            }
            if !rollback && let Some(text) = number {
                return Err(Failure::error(format!("`{text}` needs `--rollback`"))
                    .hint("`disco apply` takes cluster.js from this folder, or from `--dir`"));
            }
            Ok(Command::Apply { version: version(number)?, yes, rollback, wait, overwrite })
        },
    },
    command! {
        words: ["history"],
        flags: [stale = STALE],
        summary: "list the versions that were applied",
        about: "A version records what one `disco apply` deployed: cluster.js and its modules, the uploaded files, the images and the
Compose secrets. To return to a version, run `disco apply --rollback VERSION`.",
        parse: Ok(Command::History { stale }),
    },
    command! {
        words: ["backup"],
        operands: [file = may_have("FILE")],
        summary: "set up encrypted backups of the cluster's services and secrets",
        about: "The command asks for a passphrase, or reads it from standard input. From then on, the cluster keeps a current backup of
itself, protected by that passphrase, in each bucket or folder that cluster.js names in `cluster.backups()`
(docs/reference/backups.md). If you give a FILE, a backup is also written to that file.

To change the backup passphrase, run `disco backup` again; on a terminal, it asks you to confirm. The cluster also keeps a backup
of each earlier day, and those keep their old passphrase.

`disco backup list` is a different command, which lists the backups of volumes. To write a backup to a file that is called `list`,
give it as `./list`.",
        parse: Ok(backup(file)),
    },
    command! {
        words: ["restore"],
        operands: [source = needs("DESTINATION")],
        flags: [
            endpoint = valued("endpoint", "URL", "the address of a bucket that is not at AWS"),
            region = valued("region", "REGION", "the bucket's region"),
            cluster = valued("cluster", "ID", "which cluster, if the destination has several"),
            at = valued(
                "at",
                "TIME",
                "restore the services, secrets and data of the last backups up to TIME, like 3d; \
                 needs the passphrase of that time",
            ),
            newest_data = switch("newest-data", "with --at: give the volumes their newest backups instead"),
            drill = switch("drill", "only try it, in a cluster that is cut off from the world (docs/guides/drill.md)"),
            as_is = switch("as-is", "if DESTINATION is a file: restore its services, even if its bucket or folder has a newer backup"),
            yes = YES,
        ],
        summary: "create a new cluster from its backups",
        about: "DESTINATION is where the backups are: s3://BUCKET/FOLDER, a folder on the new server, or a file that `disco backup` wrote.
The command shows what it finds there, and asks for confirmation. It then creates the cluster, fills the volumes, and waits until
the services run.

Run `disco restore` in a project folder that is not connected to a cluster yet. If that folder has a client.js, the script that
describes the machines, the command creates the cluster on them. If it has only a Compose file, the command starts a node on this
machine.

`disco restore` asks for the backup's passphrase, or reads it from standard input. For a bucket, it also asks for the access key,
or takes it from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.

If a restore is interrupted, run the command again to continue. The exit status is 1 if something could not be restored, or if a
service does not run.",
        parse: {
            if newest_data && at.is_none() {
                return Err(Failure::error("--newest-data needs --at").hint(
                    "without both flags, `disco restore` takes the newest services and data",
                ));
            }
            Ok(Command::Restore(RestoreArgs {
                source,
                endpoint,
                region,
                cluster,
                at: optional_time(at)?,
                newest_data,
                as_is,
                drill,
                yes,
            }))
        },
    },
    command! {
        words: ["destroy"],
        flags: [yes = YES],
        summary: "shut down the cluster, and delete every instance and all data",
        about: "Your own files are not deleted. If client.js, the script that creates the cluster, exports a function destroy(cluster),
that function runs first.

When you run Compose files on your own machine, all their project folders share one local node. In such a folder, `disco destroy`
removes only that folder's project, and deletes the node only with the last project.",
        parse: Ok(Command::Destroy { yes }),
    },
];

/// Returns the provider of a `disco init` that has `--host`, `--host-key` or `--public`.
fn provider_of_servers(
    named: Option<String>,
    has_host: bool,
    has_host_key: bool,
) -> Result<String, Failure> {
    // `--host-key` always needs `--host`. `--public` needs either `--host` or a provider of remote
    // machines.
    let has_remote_provider = named.as_ref().is_some_and(|provider| provider != "local");
    if !has_host && (has_host_key || !has_remote_provider) {
        return Err(Failure::error("--public and --host-key need --host").hint(
            "name the server: `disco init --host admin@203.0.113.10`; --public also works with \
             the --provider of a cloud",
        ));
    }

    // `--host` implies the provider `hosts`, which uses existing servers over SSH.
    let provider = named.unwrap_or_else(|| "hosts".into());
    if has_host && provider != "hosts" {
        return Err(Failure::error("--host cannot be used with --provider"));
    }
    Ok(provider)
}

/// Returns `files`, or `None` if the command line names no file.
fn if_any(files: ComposeFiles) -> Result<Option<ComposeFiles>, Failure> {
    match files {
        files if !files.first.is_empty() => Ok(Some(files)),
        files if files.env_files.is_empty() => Ok(None),
        _ => Err(Failure::error("--env-file needs a Compose file")),
    }
}

pub(super) fn version(text: Option<String>) -> Result<Option<u32>, Failure> {
    let Some(text) = text else { return Ok(None) };
    text.parse().map(Some).map_err(|_| {
        Failure::error(format!("`{text}` is no version")).hint("`disco history` lists the versions")
    })
}

/// Words that make `disco backup WORD` list the backups of volumes. Otherwise the word would be
/// taken as a file name, and `disco backup show` would set the backup passphrase.
const LISTING_WORDS: [&str; 10] =
    ["list", "ls", "ps", "show", "status", "info", "history", "log", "copies", "snapshots"];

fn backup(operand: Option<String>) -> Command {
    match operand.as_deref().map(str::to_ascii_lowercase).as_deref() {
        Some("help") => Command::Help(vec!["backup".into()]),
        Some(word) if LISTING_WORDS.contains(&word) => {
            Command::Volume(VolumeCommand::Copies { name: None })
        }
        _ => Command::Backup(operand),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::each_line_means;

    fn files(first: &str) -> ComposeFiles {
        ComposeFiles {
            first: first.into(),
            merge: None,
            env_files: Vec::new(),
            at_localhost: false,
            is_of_env_file: false,
        }
    }

    #[test]
    fn each_line_means_its_command() {
        each_line_means([
            ("bootstrap --yes", Command::Bootstrap { yes: true, take_over: None }),
            (
                "bootstrap --take-over 00ff",
                Command::Bootstrap { yes: false, take_over: Some("00ff".into()) },
            ),
            ("status", Command::Status { watch: false, stale: false }),
            ("status --watch --stale", Command::Status { watch: true, stale: true }),
            ("plan", Command::Plan),
            ("doctor", Command::Doctor),
            (
                "apply",
                Command::Apply {
                    version: None,
                    yes: false,
                    rollback: false,
                    wait: true,
                    overwrite: false,
                },
            ),
            (
                "apply --yes --rollback --no-wait",
                Command::Apply {
                    version: None,
                    yes: true,
                    rollback: true,
                    wait: false,
                    overwrite: false,
                },
            ),
            (
                "apply --rollback 3",
                Command::Apply {
                    version: Some(3),
                    yes: false,
                    rollback: true,
                    wait: true,
                    overwrite: false,
                },
            ),
            ("history", Command::History { stale: false }),
            (
                "apply --overwrite",
                Command::Apply {
                    version: None,
                    yes: false,
                    rollback: false,
                    wait: true,
                    overwrite: true,
                },
            ),
            ("init --image", Command::InitImage(NodeImage::default())),
            (
                "init compose.yaml --eject",
                Command::Init {
                    provider: "local".into(),
                    compose: Some(files("compose.yaml")),
                    eject: true,
                },
            ),
            (
                "add web/compose.yaml",
                Command::Add {
                    files: files("web/compose.yaml"),
                    docker_run: Vec::new(),
                    eject: false,
                },
            ),
            (
                "add -f a.yaml -f b.yaml --env-file c",
                Command::Add {
                    files: ComposeFiles {
                        merge: Some(vec!["b.yaml".into()]),
                        env_files: vec!["c".into()],
                        ..files("a.yaml")
                    },
                    docker_run: Vec::new(),
                    eject: false,
                },
            ),
            (
                "add docker run -h a --json b",
                Command::Add {
                    files: ComposeFiles::default(),
                    docker_run: ["docker", "run", "-h", "a", "--json", "b"].map(Into::into).into(),
                    eject: false,
                },
            ),
            ("backup list", Command::Volume(VolumeCommand::Copies { name: None })),
            ("backup LS", Command::Volume(VolumeCommand::Copies { name: None })),
            ("backup help", Command::Help(vec!["backup".into()])),
            ("backup ./list", Command::Backup(Some("./list".into()))),
            ("backup lab.age", Command::Backup(Some("lab.age".into()))),
            (
                "restore lab.age --yes",
                Command::Restore(RestoreArgs {
                    source: "lab.age".into(),
                    yes: true,
                    ..Default::default()
                }),
            ),
            ("destroy", Command::Destroy { yes: false }),
        ]);
    }
}
