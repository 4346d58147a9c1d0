//! Makes one attempt to deploy a git commit: fetches its files, and runs `disco apply` on them.
//!
//! A commit can make `disco apply` read any file or environment variable. To protect the git
//! credentials, it therefore runs as an unprivileged user, with a separate environment.
//!
//! A preview is the temporary deployment of a branch, beside the production deployment.

use super::programs::{self, Tail};
use crate::{
    args::GlobalFlags,
    cluster::{
        access::Access,
        version::{AUTHOR_VARIABLE, COMMIT_VARIABLE, SUBJECT_VARIABLE},
    },
    folder::{
        context::Context,
        guard::STATE_FOLDER,
        modules::staging::{BUILD_ARGS_VARIABLE, HOST_VARIABLE, SITE_VARIABLE, URL_VARIABLE},
        modules::{ENTRY, ENTRY_VARIABLE, ENV_FILE_VARIABLE, SECRETS_VARIABLE},
    },
    terminal::{message::Failure, out::Out},
};
use disco_compose::{
    DEFAULTS, DOCKERFILE_SERVICE, is_dockerfile,
    read_options::{ReadOptions, stack_name},
};
use disco_model::projects::deploy::{APPLY_PREFIX, DeploySource};
use disco_model::{network::public::is_wildcard, projects::site::SITE_SERVICE};
use proto::{v1::DeployFault, with_timeout};
use serde_json::{Value, json};
use std::{
    env, fs, io,
    os::unix::{fs::symlink, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

/// Holds the checkout and, beside it, the credentials for the cluster. They are outside of the
/// checkout, so that no image build can include them.
const WORK_DIR: &str = "/work";
const CHECKOUT_DIR: &str = "/work/commit";
/// The user and group id with which `disco apply` runs, and which owns the checkout. Mounted files
/// keep their owner, and many images expect 1000, the id of a typical developer's account.
const USER: u32 = 1000;
/// The exit code with which `disco-git` says that it can never fetch all of a commit's files, so a
/// retry is pointless.
const UNUSABLE: i32 = 3;
const FETCH_MAX: Duration = Duration::from_secs(30 * 60);
/// The codes of transient errors, which are not the commit's fault.
const PASSING: [&str; 6] =
    ["stale", "interrupted", "unanswered", "unavailable", "busy", "unlisted"];

/// Makes one attempt to deploy `commit`: checks it out, runs `disco apply` on it with the cluster
/// credentials in `access`, and deletes the files again. Returns what went wrong, or `None` if the
/// services run as the commit declares.
pub async fn run(
    source: &DeploySource,
    commit: &str,
    access: &Access,
    out: Out,
) -> Option<DeployFault> {
    let log = |line: &str| out.say(line);
    let steps = async {
        let author_and_subject = fetch(source, commit, log).await?;
        let folder =
            prepare(source, access).map_err(|failure| permanent_fault(failure.in_one_line()))?;
        apply(source, (commit, &author_and_subject), &folder, log).await
    };
    let fault = steps.await.err();
    if fault.is_some() && source.preview.is_some() {
        log("note: a preview gets its variables and secrets from `previews.env`, not production's");
    }
    remove_work_dir();
    fault
}

/// Describes a failed attempt that is not worth repeating with the same commit.
fn permanent_fault(reason: String) -> DeployFault {
    DeployFault { why: reason, is_cut_short: false, log: String::new() }
}

/// Describes a failed attempt for which the commit is not to blame, so that a retry may succeed.
fn transient_fault(reason: String) -> DeployFault {
    DeployFault { why: reason, is_cut_short: true, log: String::new() }
}

fn remove_work_dir() {
    // Ignore errors. If the folder remains, the next `fetch` fails to create it, and reports that.
    let _ = fs::remove_dir_all(WORK_DIR);
}

/// Checks the commit out into a fresh work folder, and returns its author and subject, each on a
/// line. Git's messages go to `log`.
async fn fetch(
    source: &DeploySource,
    commit: &str,
    mut log: impl FnMut(&str),
) -> Result<String, DeployFault> {
    remove_work_dir();
    fs::create_dir(WORK_DIR)
        .map_err(|e| transient_fault(format!("cannot make {WORK_DIR}: {e}")))?;

    // This runs our wrapper script `disco-git`, whose `checkout` prints the author and subject.
    let mut git_output = Tail::default();
    let git = programs::run(
        programs::git(source, &["checkout", commit, CHECKOUT_DIR]),
        Stdio::piped(),
        |line| {
            log(line);
            git_output.push(line);
        },
    );

    // A failure is worth another attempt, unless the exit code says that the commit itself is
    // unusable.
    let reason = match with_timeout(FETCH_MAX, git).await {
        Some(Ok(output)) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Some(Ok(output)) if output.status.code() == Some(UNUSABLE) => {
            return Err(permanent_fault(git_output.0.lines().last().unwrap_or_default().into()));
        }
        Some(Ok(_)) => git_output.in_one_line(),
        Some(Err(error)) => error.to_string(),
        None => format!("it took more than {} minutes", FETCH_MAX.as_secs() / 60),
    };
    Err(transient_fault(format!("cannot fetch it: {reason}")))
}

/// Turns the checked-out commit into a project folder in which `disco apply` can run as an
/// unprivileged user, and returns that folder. `access` holds the credentials for the cluster.
fn prepare(source: &DeploySource, access: &Access) -> Result<PathBuf, Failure> {
    let to_failure =
        |error: io::Error| Failure::error("cannot prepare its files").caused_by(&error);

    // Resolve symbolic links, so that the configured folder cannot lead out of the checkout.
    let folder = match Path::new(CHECKOUT_DIR).join(&source.folder).canonicalize() {
        Ok(resolved) if resolved.starts_with(CHECKOUT_DIR) && resolved.is_dir() => resolved,
        _ => return Err(Failure::negative(format!("it has no folder {}", source.folder))),
    };

    // `disco apply` expects its credentials in the project folder's `.disco` directory. Write them
    // outside of the checkout, so that no image build can include them, and link to them.
    let credentials_dir = write_credentials(access)?;
    symlink(credentials_dir, folder.join(STATE_FOLDER)).map_err(to_failure)?;

    // `WORK_DIR` contains both the checkout and the credentials.
    chown_to_apply_user(Path::new(WORK_DIR)).map_err(to_failure)?;
    Ok(folder)
}

/// Writes the cluster credentials to `WORK_DIR/.disco`, and returns that directory.
fn write_credentials(access: &Access) -> Result<PathBuf, Failure> {
    let work_dir =
        Context::new(&GlobalFlags { dir: Some(WORK_DIR.into()), ..GlobalFlags::default() })?;
    access.write(&work_dir)?;
    Ok(work_dir.disco())
}

/// Generates a cluster.js, the script that declares a project's services, for a commit that has a
/// Compose file or a Dockerfile in `folder`. Returns `None` if the commit's own cluster.js is used.
///
/// # Errors
/// The folder has nothing to deploy. Or it has its own cluster.js, which declares the public domain
/// names, and the deploy's settings also give one.
fn script_for(
    source: &DeploySource,
    commit: &str,
    folder: &Path,
) -> Result<Option<String>, String> {
    let Some(file) = file_to_import(source, folder)? else {
        // The commit has its own cluster.js (`ENTRY`), which declares the public domain names. The
        // option `public` of `cluster.deploy()`, the call that has set up this git deploy, would
        // conflict with it. Previews are exempt.
        let is_preview = source.preview.is_some();
        if source.public.is_some() && !is_preview {
            return Err(format!(
                "its {ENTRY} says what is public: take `public` out of cluster.deploy()"
            ));
        }
        return Ok(None);
    };

    let mut overrides = json!({});
    if is_dockerfile(&file) {
        overrides[DOCKERFILE_SERVICE] = dockerfile_service_options(source, commit);
    }

    // Build the `with { … }` attributes of the JavaScript import. They name the Compose stack after
    // the project, so that no commit can rename its volumes. They also convert Traefik labels into
    // public routes.
    let project = &source.project;
    let attributes =
        ReadOptions { traefik: true, ..ReadOptions::default() }.attributes(&stack_name(project));
    let quoted_path = Value::from(file);
    Ok(Some(format!(
        "import stack from {quoted_path} {attributes};\nexport const project = \"{project}\";\nexport \
         function configure(cluster) {{\n  cluster.stack(stack, {overrides});\n}}\n"
    )))
}

/// Returns the path of the Compose file or Dockerfile to deploy from `folder`: the one that the
/// setting `compose` names, or else one with a standard name. Without that setting, returns `None`
/// if the folder has its own cluster.js.
///
/// # Errors
/// The folder has none of these files.
fn file_to_import(source: &DeploySource, folder: &Path) -> Result<Option<String>, String> {
    if !source.compose.is_empty() {
        return Ok(Some(source.compose.clone()));
    }
    let has_cluster_js = folder.join(ENTRY).symlink_metadata().is_ok();
    if has_cluster_js {
        return Ok(None);
    }
    match DEFAULTS.iter().find(|name| folder.join(name).exists()) {
        Some(name) => Ok(Some(format!("./{name}"))),
        None => Err(format!(
            "it has neither {ENTRY} nor compose.yaml nor Dockerfile in {}; set `folder` or \
             `compose` to use another path",
            source.folder
        )),
    }
}

/// Returns the options for the service of a commit that has only a Dockerfile: its public domain
/// name, and variables like `SOURCE_COMMIT` that tell the app its commit and address.
fn dockerfile_service_options(source: &DeploySource, commit: &str) -> Value {
    let mut options = json!({});
    for (name, value) in commit_and_address_variables(source, commit) {
        // Only the node may set `DISCO_*` in a container.
        let is_reserved = name.starts_with("DISCO_");
        // Variables from the deploy's setting `env` take precedence. This process has them in its
        // environment, with a prefix.
        let is_set_by_user = env::var_os(format!("{APPLY_PREFIX}{name}")).is_some();
        if !value.is_empty() && !is_reserved && !is_set_by_user {
            options["env"][name] = value.into();
        }
    }
    if let Some(domain) = &source.public {
        options["public"] = domain.as_str().into();
    }
    options
}

/// Returns the environment variables that tell the app which commit it runs, and at which public
/// address. A value is empty if it does not apply.
///
/// A preview is a temporary deployment beside production, such as that of a pull request. It has
/// its own address, and a label that identifies it.
fn commit_and_address_variables(
    source: &DeploySource,
    commit: &str,
) -> [(&'static str, String); 4] {
    let (label, name) = match &source.preview {
        // Use the host name of the preview's main service, which is `web` by convention.
        Some(preview) => (preview.label.clone(), preview.host_of(SITE_SERVICE)),
        // Production has no label. Its address may include a path, like `example.com/app`.
        None => (String::new(), source.public.clone().unwrap_or_default()),
    };
    let url = if name.is_empty() { String::new() } else { format!("https://{name}") };
    [
        ("SOURCE_COMMIT", commit.to_owned()),
        ("DISCO_PREVIEW", label),
        (HOST_VARIABLE, name.split('/').next().unwrap_or_default().to_owned()),
        (URL_VARIABLE, url),
    ]
}

/// Recursively hands `path` to the user that runs `disco apply`, without following symbolic links.
fn chown_to_apply_user(path: &Path) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| chown_to_apply_user(&entry?.path()))?;
    }
    std::os::unix::fs::lchown(path, Some(USER), Some(USER))
}

/// Runs `disco apply` on the checked-out commit in `folder`, and passes its messages to `log`.
///
/// A project can make `disco apply` read any file or variable. So it runs as an unprivileged user,
/// with only the deploy's configured variables and those that describe the commit.
///
/// # Errors
/// The apply has failed. The fault says whether the cause is transient or lies in the commit.
async fn apply(
    source: &DeploySource,
    (commit, author_and_subject): (&str, &str),
    folder: &Path,
    mut log: impl FnMut(&str),
) -> Result<(), DeployFault> {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("disco")
        .args(["apply", "--yes", "--json", "--project", &source.project])
        .current_dir(folder)
        .uid(USER)
        .gid(USER);

    // Build the environment from scratch, so that the project cannot read git's variables.
    let deploy_variables = || {
        env::vars()
            .filter_map(|(name, value)| Some((name.strip_prefix(APPLY_PREFIX)?.to_owned(), value)))
    };
    // Format a variable as a line of an env file. `disco apply` uses that text if `.env` is
    // missing.
    let line = |(name, value): (String, String)| {
        format!(
            "{name}=\"{}\"\n",
            value.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "\\$")
        )
    };
    let commit_variables = commit_and_address_variables(source, commit);
    let mut build_args = source.build_args.clone().unwrap_or_default();
    build_args.extend(commit_variables.iter().map(|(name, _)| (*name).to_owned()));

    // Pass on production's public name. If production has none, a preview's `public` holds the
    // wildcard of `previews.public`, which must be left out.
    let site = source.public.iter().filter(|name| source.preview.is_none() || !is_wildcard(name));
    command
        .env_clear()
        .envs(commit_variables)
        .env(BUILD_ARGS_VARIABLE, build_args.join(" "))
        .envs(site.map(|name| (SITE_VARIABLE, name)))
        .envs(deploy_variables())
        .envs(
            deploy_variables()
                .next()
                .map(|_| (ENV_FILE_VARIABLE, deploy_variables().map(line).collect::<String>())),
        );
    command.envs(
        script_for(source, commit, folder)
            .map_err(permanent_fault)?
            .map(|script| (ENTRY_VARIABLE, script)),
    );
    command.env("DISCO_BUILD_ON", "cluster").env(COMMIT_VARIABLE, commit);
    let names = deploy_variables().map(|(name, _)| name).collect::<Vec<_>>().join(" ");
    command.envs(source.preview.as_ref().map(|_| (SECRETS_VARIABLE, names)));
    command.envs([AUTHOR_VARIABLE, SUBJECT_VARIABLE].into_iter().zip(author_and_subject.lines()));

    // Run it, and separate its JSON error from the lines for the log.
    let mut error = Value::Null;
    let applying =
        programs::run(command, Stdio::null(), |line| match serde_json::from_str::<Value>(line) {
            Ok(mut document) if document["error"]["code"].is_string() => {
                error = document["error"].take()
            }
            _ => log(line),
        });
    let status = applying
        .await
        .map_err(|spawn_error| transient_fault(format!("cannot run `disco apply`: {spawn_error}")))?
        .status;
    match error["message"].as_str() {
        _ if status.success() => Ok(()),
        Some(reason) => {
            let is_transient = PASSING.iter().any(|code| error["code"] == *code);
            Err(if is_transient {
                transient_fault(reason.into())
            } else {
                permanent_fault(reason.into())
            })
        }
        None => Err(transient_fault(format!("`disco apply` failed with {status}"))),
    }
}
