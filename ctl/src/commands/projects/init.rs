//! `disco init`: writes the files of a new project folder. The files are copies of the examples in
//! `scripts/examples/`. The tests run those examples.

use crate::{
    args::GlobalFlags,
    folder::{context::Context, files::read_whole, sources::literal_pattern},
    provider::aws::type_with_program,
    terminal::{
        compact,
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        text::plain,
    },
};
use disco_compose::plain_path;
use disco_model::projects::project::ProjectName;
use disco_provider::aws::site::INSTANCE_TYPE;
use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

type Files = &'static [(&'static str, &'static str)];

const LOCAL: Files = &[
    ("client.js", include_str!("../../../../scripts/examples/local/client.js")),
    ("cluster.js", include_str!("../../../../scripts/examples/local/cluster.js")),
    ("server.js", include_str!("../../../../scripts/examples/local/server.js")),
];
const AWS: Files = &[
    ("client.js", include_str!("../../../../scripts/examples/aws/client.js")),
    ("cluster.js", include_str!("../../../../scripts/examples/aws/cluster.js")),
];
const HETZNER: Files = &[
    ("client.js", include_str!("../../../../scripts/examples/hetzner/client.js")),
    ("cluster.js", include_str!("../../../../scripts/examples/hetzner/cluster.js")),
    ("hetzner.js", include_str!("../../../../scripts/examples/hetzner/hetzner.js")),
];
const HOSTS: Files = &[
    ("client.js", include_str!("../../../../scripts/examples/hosts/client.js")),
    ("cluster.js", include_str!("../../../../scripts/examples/hosts/cluster.js")),
    ("hosts.js", include_str!("../../../../scripts/examples/hosts/hosts.js")),
];
/// The cluster.js for an additional project in an existing cluster. The project's name replaces
/// `PROJECT_NAME` in this text.
const PROJECT: &str = include_str!("../../../../scripts/examples/project/cluster.js");
const PROJECT_NAME: &str = "\"blog\"";
/// The files that `disco init` writes for every provider.
const COMMON: [(&str, &str); 2] = [
    ("disco.d.ts", include_str!("../../../../docs/reference/disco.d.ts")),
    (GITIGNORE, ".disco/\n.env\n"),
];
const GITIGNORE: &str = ".gitignore";
/// The SSH key that the examples of client.js use without `SSH_KEY`.
const DEFAULT_KEY: &str = "~/.ssh/id_ed25519";
const KEY_BYTES_MAX: u64 = 16 * 1024;
/// Editors read these lines only at the top of a file.
pub(super) const TYPES_HEADER: &str = "// @ts-check\n/// <reference path=\"./disco.d.ts\" />\n";

pub fn run(global: &GlobalFlags, out: Out, provider: &str) -> Result<Exit, Failure> {
    let (example_files, next_step) = files(global, provider)?;
    write(global, out, &example_files, next_step)
}

/// The names and texts of files, and a sentence that says what to do next.
type Prepared = (Vec<(&'static str, String)>, &'static str);

/// Returns the names and texts of the example files for a new project folder, and a sentence that
/// says what to do next. With `--project`, that is only a cluster.js for an existing cluster.
/// Otherwise it is the scripts that create a cluster at `provider`.
///
/// # Errors
/// The project's name is not valid, or there are no examples for the provider.
pub fn files(global: &GlobalFlags, provider: &str) -> Result<Prepared, Failure> {
    if let Some(name) = &global.project {
        // The name `/` parses as the cluster's default project (`is_first`). That project always
        // exists, so a new one cannot use the name.
        let project = ProjectName::parse(name).filter(|project| !project.is_first());
        let project = project.ok_or_else(|| {
            Failure::error(format!("`{}` is not a valid project name", plain(name)))
        })?;

        // Put the name into the example script, in place of its sample name.
        let text = PROJECT.replace(PROJECT_NAME, &format!("\"{project}\""));
        return Ok((
            vec![("cluster.js", text)],
            "ask an administrator of the cluster for the line that `disco ca issue -` prints, and \
             save it outside of this folder; run `disco connect FILE`, then `disco apply`",
        ));
    }

    let (examples, next_step) = match provider {
        "aws" => (
            AWS,
            "`disco plan` shows account and region; then `disco bootstrap` creates the cluster, \
             which costs money",
        ),
        "hetzner" => (
            HETZNER,
            "set HCLOUD_TOKEN; then `disco plan` shows the price, and `disco bootstrap` creates \
             the cluster",
        ),
        "hosts" => {
            (HOSTS, "list your machines in hosts.js; then `disco bootstrap` creates the cluster")
        }
        "local" => (LOCAL, "`disco bootstrap` creates the cluster"),
        unknown => {
            return Err(Failure::error(format!(
                "there are no example files for the provider `{}`",
                plain(unknown)
            )));
        }
    };
    Ok((examples.iter().map(|(name, text)| (*name, (*text).to_owned())).collect(), next_step))
}

/// Writes `scripts`, the type definitions and a .gitignore into the project folder, and prints
/// `next_step` as advice.
///
/// # Errors
/// One of the scripts already exists, in which case nothing is written, or a write fails.
pub fn write(
    global: &GlobalFlags,
    out: Out,
    scripts: &[(&str, String)],
    next_step: &str,
) -> Result<Exit, Failure> {
    if let Some(folder) = &global.dir {
        fs::create_dir_all(folder)
            .with_context(|| format!("cannot make the folder {}", folder.display()))?;
    }

    let context = Context::new(global)?;
    let scripts: Vec<(&str, String)> = scripts
        .iter()
        .map(|(name, text)| (*name, with_types(name, for_own_programs(&context, name, text))))
        .collect();
    let common = COMMON.map(|(name, text)| match name {
        GITIGNORE => (name, text.to_owned() + &ignored_keys(&context)),
        _ => (name, text.to_owned()),
    });
    let files: Vec<(&str, &str)> =
        scripts.iter().chain(&common).map(|(name, text)| (*name, text.as_str())).collect();
    // If the folder has a .gitignore or the types already, these files stay as they are.
    let is_retained = |name: &str| {
        COMMON.iter().any(|(common, _)| *common == name) && context.folder.join(name).is_file()
    };
    let files: Vec<(&str, &str)> =
        files.into_iter().filter(|(name, _)| !is_retained(name)).collect();
    let paths: Vec<PathBuf> = files.iter().map(|(name, _)| context.folder.join(name)).collect();

    // Check all files before writing the first one, so that a folder in use stays unchanged.
    if let Some(existing) = paths.iter().find(|candidate| candidate.symlink_metadata().is_ok()) {
        if context.node.is_some() {
            return Err(Failure::negative(format!("{} exists already", existing.display()))
                .because("this folder's project already runs on this machine")
                .hint("`disco init --host USER@HOST` adds a server, and keeps the local project"));
        }
        let existing_names: Vec<&str> = files
            .iter()
            .map(|(name, _)| *name)
            .filter(|name| context.folder.join(name).symlink_metadata().is_ok())
            .collect();
        return Err(Failure::negative(format!("{} exists already", existing.display())).hint(
            format!(
                "`disco init` never overwrites a file; choose another folder with --dir, or move \
                 away {}",
                existing_names.join(", ")
            ),
        ));
    }

    for ((_, text), path) in files.iter().zip(&paths) {
        let write = || -> io::Result<()> {
            OpenOptions::new().write(true).create_new(true).open(path)?.write_all(text.as_bytes())
        };
        write().with_context(|| format!("cannot write {}", path.display()))?;
    }

    out.say(format!(
        "wrote {} in {}",
        files.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", "),
        context.folder.display()
    ));
    compact::step(&format!("next: {next_step}"), |message| out.say(message));
    Ok(Exit::Done)
}

/// Returns a line of .gitignore for each SSH key in the project folder that client.js names: that
/// of `SSH_KEY`, which the examples read, the examples' default, and any in an existing client.js.
fn ignored_keys(context: &Context) -> String {
    let client = fs::read_to_string(context.folder.join("client.js")).unwrap_or_default();
    let is_key = |name: &&str| {
        let bytes = read_whole(&context.folder.join(name), KEY_BYTES_MAX).unwrap_or_default();
        bytes.starts_with(b"-----BEGIN") && String::from_utf8_lossy(&bytes).contains("PRIVATE KEY")
    };
    let texts = client.split(['"', '\'', '`']).filter(|it| context.folder.join(it).is_file());
    let variable = std::env::var("SSH_KEY").ok();
    let names = texts.filter(is_key).chain(variable.as_deref()).chain([DEFAULT_KEY]);

    let mut lines = BTreeSet::new();
    for name in names {
        let path = plain_path(&context.place(name));
        let resolved = path.canonicalize().unwrap_or(path);
        if let Ok(inside) = resolved.strip_prefix(&context.folder)
            && inside != Path::new("")
        {
            lines.insert(literal_pattern(inside) + "\n");
        }
    }
    lines.into_iter().collect()
}

/// Adds type annotations to client.js or cluster.js, so that an editor checks it against
/// disco.d.ts. Other files are returned unchanged. A jsconfig.json would do the same, but would
/// also change the settings of an app in the same folder.
fn with_types(name: &str, text: String) -> String {
    if !["client.js", "cluster.js"].contains(&name) {
        return text;
    }
    let mut annotated = String::from(TYPES_HEADER);
    for line in text.lines() {
        if line.starts_with("export ") && line.contains("(cluster)") {
            annotated += "/** @param {Cluster} cluster */\n";
        }
        annotated += &format!("{line}\n");
    }
    annotated
}

/// Changes the AWS example's instance type if the user has no `discod` for it. The example uses ARM
/// machines, which cost least.
fn for_own_programs(context: &Context, name: &str, text: &str) -> String {
    let option = |kind: &str| format!("instance_type: \"{kind}\"");
    match type_with_program(context) {
        Some(kind) if name == "client.js" => text.replace(&option(INSTANCE_TYPE), &option(kind)),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn init_writes_once_and_overwrites_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let global = GlobalFlags { dir: Some(dir.path().join("new")), ..GlobalFlags::default() };
        let out = Out { json: false, paint: crate::terminal::text::Paint::off() };
        run(&global, out, "local").unwrap();
        let client = dir.path().join("new/client.js");
        let text = fs::read_to_string(&client).unwrap();
        assert!(
            text.starts_with(TYPES_HEADER) && text.contains("cluster */\nexport async"),
            "{text}"
        );
        fs::write(&client, "mine").unwrap();
        fs::remove_file(dir.path().join("new/cluster.js")).unwrap();
        let refused = run(&global, out, "hosts").expect_err("client.js is there");
        assert_eq!(refused.exit(), Exit::No);
        assert_eq!(fs::read_to_string(client).unwrap(), "mine");
        assert!(!dir.path().join("new/cluster.js").exists());
    }
}
