//! Sends the local files and folders that cluster.js mounts into containers:
//! `volumes: ["./site:/usr/share/nginx/html:ro"]`.
//!
//! `disco` packs each path once per command, and first sends only its digests. So `disco plan` can
//! report a changed file without uploading it, and `disco apply` uploads only what the cluster
//! lacks. Nodes on this machine need no upload, because they mount the paths themselves.

mod kept;

pub use kept::UploadReader;

use super::{archive::Archive, client::Client, local_images::listings};
use crate::{
    folder::{
        context::Context,
        guard,
        local_run::{self, LocalRun},
        modules::{Draft, ENTRY},
        upload::{PackedFiles, UploadCache, Uploader, resolve_in_project},
    },
    terminal::{
        message::{Failure, FailureContext as _},
        out::Out,
    },
};
use disco_model::{
    base::{codec, digest::Digest, shell},
    projects::{builds::PlannedBuilds, plan_line::PlannedChange, project::ProjectName},
    services::container::{contains, image_name},
    volumes::local_files::{FileList, LocalPathContent, volume_name},
};
use kept::{Earlier, FileKeeper, emptied_paths, listing_slot};
use proto::v1;
use std::{
    collections::BTreeMap,
    fs,
    io::ErrorKind,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

/// If it is set, nodes on this machine get copies too, like those of a server.
const UPLOAD_VARIABLE: &str = "DISCO_UPLOAD";
/// The extensions of commonly mounted files. `is_named_like_a_file` uses them to guess whether a
/// missing path is a file, or a folder like `conf.d` or `example.org`.
const ENDINGS: &str = "alloy bak bash cer cfg cnf conf config crt css csv db der env gif gz hcl \
                       htaccess htm html htpasswd ico ini jar jks jpg js json jsonc key keystore \
                       log lua md mjs ovpn p12 pem pfx php pid png properties pub py rb rules \
                       secret sh sock sql sqlite sqlite3 svg tar template tmpl toml tpl \
                       truststore ts txt vcl xml yaml yml zip";
/// Well-known files without an extension. Other names that end in `file`, like `profile`, may be
/// folders.
const FILE_NAMES: &str = "Caddyfile Containerfile Corefile Dockerfile Gemfile Jenkinsfile Makefile \
                          Modelfile Pipfile Procfile Rakefile";

#[derive(Default)]
pub struct LocalFiles {
    /// The packed files and folders, each with its path as cluster.js writes it.
    packed: Vec<(String, Arc<PackedFiles>)>,
    /// The project paths that the containers of a local run (`disco --local up`) mount writable.
    lent: Vec<String>,
    /// `None`: there is no cluster yet.
    uploader: Option<Uploader>,
}

impl LocalFiles {
    /// Prepares the local files and folders that the services mount, as listed in `planned`. Packs
    /// each path for upload, and records its digests in `draft`, so that the next plan can tell
    /// what has changed. Sends nothing yet.
    ///
    /// If the nodes run on this machine, they normally mount the paths directly, and `draft` gets
    /// the absolute paths instead. On a server, a writable path becomes a volume that starts with
    /// the uploaded files. What a local run (the project running on this machine) has written into
    /// a path is uploaded only with `--send-files`. Deployed files that the folder lacks stay,
    /// unless somebody has deleted them. They are read from `cluster`, if there is one yet.
    ///
    /// # Errors
    /// A file is missing, cannot be read, or is too large.
    pub async fn pack(
        context: &Context,
        out: Out,
        cluster: Option<(&mut Client, &ProjectName)>,
        planned: &v1::PlanReply,
        draft: &mut Draft,
    ) -> Result<LocalFiles, Failure> {
        let modules = &draft.modules;
        let FileList { moved, backed_up, .. } = draft.files.clone();
        let mut list = FileList { moved, backed_up, ..FileList::default() };
        let mut archives = Vec::new();
        let nodes_are_local = are_nodes_here(context, planned)?;
        let mut writable_in_place = Vec::new();
        let mut unsent = Vec::new();
        let mut local_run = None;
        if !context.is_local_run {
            local_run = LocalRun::open(&context.folder)?;
        }
        let sent = sent_paths(context);
        check_are_mounted("--send-files", &sent, planned)?;
        check_are_mounted("--delete-files", &emptied_paths(context), planned)?;
        let mut keeper = cluster.map(|(client, project)| {
            FileKeeper::new(UploadReader::new(client, context, project), out, draft)
        });
        let mut own_fingerprints = BTreeMap::new();

        for requested in &planned.local_files {
            let v1::WantedFiles { path, written: is_writable, has_volume, .. } = requested.clone();
            let declared_in = modules.mounts.get(&path).map_or(ENTRY, String::as_str);
            let is_outside_project = path.starts_with("./..");

            // Local nodes mount the path directly, unless its data is already in a volume.
            if nodes_are_local && (!has_volume || is_outside_project) {
                add_direct_mount(context, &path, declared_in, &mut list)?;
                if context.is_local_run && is_writable && !is_outside_project {
                    writable_in_place.push(path);
                }
                continue;
            }
            if is_outside_project {
                return Err(outside_project(&path, declared_in));
            }
            if nodes_are_local {
                out.say(stays_a_volume(&path));
            }

            // Pack the path. Leave out what a local run wrote, unless the user asked to send it.
            let mut copies = Vec::new();
            if let Some(local_run) = &local_run
                && !sent.iter().any(|sent| contains(sent, &path))
            {
                copies = local_run.copies();
                if let Some(files) = local_run.written_in(&path) {
                    unsent.push(PlannedChange::FilesUnsent { path: path.clone(), files });
                }
            }
            // True if the entry just added is for this path, so that a local run has written to it.
            let is_unsent = matches!(unsent.last(), Some(PlannedChange::FilesUnsent { path: it, .. }) if *it == path);
            let declared_in = modules.mounts.get(&path).map(String::as_str);
            let mount = Mount { requested, is_unsent, declared_in };
            let Some((packed, own_fingerprint)) =
                Box::pin(mount.pack(context, out, copies, keeper.as_mut())).await?
            else {
                list.contents.insert(path, LocalPathContent::Folder(None));
                continue;
            };

            // Describe the path for the cluster.
            let content = match packed.is_folder {
                true => LocalPathContent::Folder(Some(packed.digests)),
                false => LocalPathContent::File(packed.digests),
            };
            if own_fingerprint != packed.fingerprint {
                own_fingerprints.insert(path.clone(), own_fingerprint);
            }
            list.fingerprints.insert(path.clone(), packed.fingerprint);
            archives.push((path.clone(), Arc::new(packed)));
            list.contents.insert(path, content);
        }

        let (uploader, notes) = keeper.map(|it| (it.reader.uploader, it.notes)).unzip();
        draft.files = list;
        draft.own_fingerprints = own_fingerprints;
        draft.file_notes = [unsent, notes.unwrap_or_default()].concat();
        Ok(LocalFiles { packed: archives, lent: writable_in_place, uploader })
    }

    /// Updates the folder's record of what local runs have written, which later uploads leave out.
    /// A local run registers the paths that it may write to; any other apply accepts the paths of
    /// `--send-files` as the project's own files. Call this before the services get the files.
    ///
    /// # Errors
    /// The folder's record of its local runs cannot be written.
    pub fn note_in_folder(&self, context: &Context) -> Result<(), Failure> {
        if context.is_local_run {
            return local_run::begin(&context.folder, &self.lent);
        }
        local_run::adopt(&context.folder, &sent_paths(context))
    }

    /// Each archive, with the name of its image in the project.
    pub fn archives(&self) -> impl Iterator<Item = (String, &PackedFiles)> {
        self.packed.iter().map(|(path, packed)| (image_name(path), &**packed))
    }

    /// Uploads each packed path as an image of `project`, unless the cluster already has that image
    /// with the same digest.
    ///
    /// # Errors
    /// The cluster refuses a file, or a file has changed since it was packed.
    pub async fn send(
        &self,
        client: &mut Client,
        context: &Context,
        out: Out,
        project: &ProjectName,
    ) -> Result<(), Failure> {
        if self.packed.is_empty() {
            return Ok(());
        }
        if let Some(uploader) = &self.uploader {
            uploader.save(context);
        }
        let cluster_images =
            client.status(false).await.context("cannot see which files the cluster has")?.images;
        for (path, packed) in self.packed.iter().cloned() {
            let name = project.image_name(&image_name(&path));
            let digest = packed.digests.image.to_string();
            if !cluster_images.iter().any(|image| image.name == name && image.digest == digest) {
                push(client, out, &name, &path, packed.clone()).await?;
                if !packed.is_reused() {
                    out.say(format!("sent {path}"));
                }
                if let Some(files) = packed.as_deployed() {
                    let cache = UploadCache::of(&listings(context), &context.folder, &path);
                    files.save(&cache, &listing_slot(&name));
                }
            }
            packed.note_sent(&name);
        }
        Ok(())
    }
}

/// Pushes the files of `path` as the image `name`. Sends only their changes if it can.
async fn push(
    client: &mut Client,
    out: Out,
    name: &str,
    path: &str,
    packed: Arc<PackedFiles>,
) -> Result<(), Failure> {
    let what = format!("cannot send {path}");
    if let Some(changes) = packed.changes(name) {
        let files = packed.clone();
        let write = move |to| files.write_changes(&changes, to);
        // The manager may lack the earlier upload. Any other failure happens again below.
        let result = Archive::send_written(client, out, name, &what, write).await;
        if result.is_ok() || packed.is_reused() {
            return result;
        }
    }
    Archive::send_written(client, out, name, &what, move |to| packed.write(to)).await
}

/// Returns the paths that the user has passed with `--send-files`, in the form `./data`.
pub fn sent_paths(context: &Context) -> Vec<String> {
    context.call.flags.sent_files.iter().map(|typed| as_mounted(typed)).collect()
}

/// Fails if one of the paths of this `flag` neither is nor contains a path that a service mounts.
fn check_are_mounted(flag: &str, sent: &[String], planned: &v1::PlanReply) -> Result<(), Failure> {
    let mounted = Vec::from_iter(planned.local_files.iter().map(|mount| mount.path.as_str()));
    match sent.iter().find(|sent| !mounted.iter().any(|path| contains(sent, path))) {
        Some(path) => Err(Failure::negative(format!("{flag}: no service mounts {path}"))
            .hint(format!("name one of: {}", mounted.join(", ")))),
        None => Ok(()),
    }
}

/// Normalizes a typed path to the form that mounts use: `data/` becomes `./data`.
pub fn as_mounted(typed: &str) -> String {
    let parts = typed.split('/').filter(|part| !["", "."].contains(part));
    format!("./{}", Vec::from_iter(parts).join("/"))
}

/// A mounted path that is uploaded.
struct Mount<'a> {
    requested: &'a v1::WantedFiles,
    /// Whether a local run (`disco --local up`) has written files there, which must not be sent.
    is_unsent: bool,
    /// The Compose file that declares the mount, if any.
    declared_in: Option<&'a str>,
}

impl Mount<'_> {
    /// Packs the path together with the deployed files that stay. Also returns the fingerprint of
    /// the folder's own files. Returns `None` for a writable folder that has nothing to upload.
    ///
    /// `copies` pairs paths with saved copies that lack what a local run has written, and those
    /// copies are packed instead.
    async fn pack(
        &self,
        context: &Context,
        out: Out,
        copies: Vec<(PathBuf, PathBuf)>,
        mut keeper: Option<&mut FileKeeper<'_>>,
    ) -> Result<Option<(PackedFiles, Digest)>, Failure> {
        let &Mount { requested, is_unsent, declared_in } = self;
        let &v1::WantedFiles { ref path, written: is_writable, has_volume, .. } = requested;
        let (folder, name) = (context.folder.clone(), path.clone());
        let cache = UploadCache::of(&listings(context), &folder, path);
        let packing = move || PackedFiles::with_copies(&folder, &name, &copies, cache);
        let mut local = match smol::unblock(packing).await {
            Ok(local) => local,
            // Packing can fail on large or unreadable files that a local run has left. That is only
            // a warning if the service already has its data in a volume.
            Err(failure)
                if is_writable
                    && has_volume
                    && resolve_in_project(&context.folder, path)?.is_dir() =>
            {
                out.say(format!(
                    "warning: changes in {path} do not reach its volume: {}",
                    failure.in_one_line()
                ));
                return Ok(None);
            }
            Err(failure) => return Err(failure),
        };
        if let Some(packed) = &local {
            warn_of_contents(out, path, packed);
        }

        let mut earlier = Earlier::Unknown;
        if let Some(keeper) = &mut keeper {
            earlier = keeper.earlier(requested, local.as_ref()).await?;
            // Docker makes an empty folder in place of a missing file.
            if let Earlier::Listed(_, deployed) = &earlier
                && local
                    .as_ref()
                    .is_none_or(|it| it.is_folder && it.is_empty && !deployed.is_folder())
            {
                let may_delete = declared_in.is_some() && !is_named_like_a_file(path);
                local = keeper.in_place_of_missing(requested, deployed, may_delete)?.or(local);
            }
        }
        if local.is_none() {
            local = pack_missing(out, requested, is_unsent, declared_in)?;
        }

        let Some(packed) = local else { return Ok(None) };
        let own_fingerprint = packed.fingerprint;
        let completed = match keeper {
            Some(keeper) => keeper.complete(requested, packed, earlier).await?,
            None => Some(packed),
        };
        Ok(completed.map(|packed| (packed, own_fingerprint)))
    }
}

/// Returns what to upload for a missing path of which no deployed files stay: an empty folder, or
/// `None` for a writable one. The other parameters are as in [`Mount`].
fn pack_missing(
    out: Out,
    requested: &v1::WantedFiles,
    is_unsent: bool,
    declared_in: Option<&str>,
) -> Result<Option<PackedFiles>, Failure> {
    let &v1::WantedFiles { ref path, written: is_writable, has_volume, .. } = requested;

    // A writable folder becomes an empty volume.
    let is_folder = !is_named_like_a_file(path);
    if is_writable && is_folder {
        if !has_volume && !is_unsent {
            out.say(format!("{path} does not exist, so the volume for it begins empty"));
        }
        return Ok(None);
    }
    if is_unsent {
        let what = format!("a local run has created {path}, so it is not sent");
        return Err(
            Failure::negative(what).hint(format!("add `--send-files {}`", shell::word(&path)))
        );
    }
    // A read-only folder is mounted as an empty one, as with Docker.
    if is_folder && let Some(file) = declared_in {
        out.say(format!(
            "warning: {file}: {path} does not exist, so the container gets an empty folder"
        ));
        return PackedFiles::empty(path).map(Some);
    }
    Err(missing(path, is_writable, declared_in.unwrap_or(ENTRY)))
}

/// Returns the error for a `path` like `./../data`, which the file `declared_in` mounts.
fn outside_project(path: &str, declared_in: &str) -> Failure {
    Failure::negative(format!("{declared_in}: `{}` is outside of the project folder", &path[2..]))
        .hint(
            "only files in the project folder are sent to the nodes: run `disco` in a folder that \
             contains both this path and the Compose file, and pass the file with -f",
        )
}

/// Returns the note for a path that local nodes do not mount directly, because it has a volume.
fn stays_a_volume(path: &str) -> String {
    // Only the cluster knows whether the volume of such a path has a hash in its name.
    let volume = if path.is_ascii() { volume_name(path) } else { path.to_owned() };
    let steps = "copy the data out with `disco cp`, run `disco down`, and put it into the folder";
    format!(
        "{path} stays a volume; to mount the folder itself, {steps}, after `disco volume rm \
         {}`",
        shell::word(&volume)
    )
}

/// Warns if the packed `path` has special files or secrets, or leads out of the project folder.
fn warn_of_contents(out: Out, path: &str, packed: &PackedFiles) {
    for file in &packed.left_out {
        out.say(format!(
            "warning: {} is not sent: it is neither a file, a folder nor a link",
            file.display()
        ));
    }
    for file in &packed.private {
        out.say(format!("warning: the nodes get {}, and store it unencrypted", file.display()));
    }
    if let Some(resolved) = &packed.outside {
        out.say(format!(
            "warning: {path} leads to {}, which is outside of the project folder",
            resolved.display()
        ));
    }
}

/// Whether the nodes can mount the project's files directly instead of getting an upload. The
/// cluster must use the `local` provider and only loopback addresses. The caller must be an
/// administrator, because a direct mount gives a container access to a path on the host.
/// `DISCO_UPLOAD` and `--socket` force an upload.
fn are_nodes_here(context: &Context, planned: &v1::PlanReply) -> Result<bool, Failure> {
    // The reply has no field of its own for the caller's role. The flag `is_admin` is a part of its
    // encoded information about builds.
    let is_admin =
        codec::decode::<PlannedBuilds>(&planned.node_builds).is_ok_and(|builds| builds.is_admin);
    let is_upload_forced = context.socket.is_some()
        || std::env::var_os(UPLOAD_VARIABLE).is_some_and(|value| !value.is_empty());
    if !is_admin || is_upload_forced {
        return Ok(false);
    }
    let is_loopback = |address: &String| {
        address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
    };
    Ok(context.cluster()?.is_some_and(|cluster| cluster.provider == "local")
        && context.addresses()?.iter().all(is_loopback))
}

/// Records in `list` the absolute form of `path`, so that nodes on this machine mount it directly.
/// They create a missing folder. `declared_in` is the file that declares the mount, for error
/// messages.
fn add_direct_mount(
    context: &Context,
    path: &str,
    declared_in: &str,
    list: &mut FileList,
) -> Result<(), Failure> {
    let absolute = disco_compose::plain_path(&context.folder.join(path));
    let refuse = || Failure::negative(format!("{declared_in}: cannot mount {path}"));

    // `guard::outside` fails if the path does not exist, or leads to a cluster's private keys. Only
    // these errors matter here. A missing folder is fine, but a missing `app.conf` is probably a
    // mistake.
    match guard::outside(&context.folder, &absolute) {
        Err(error) if error.kind() == ErrorKind::NotFound && is_named_like_a_file(path) => {
            // The name may mean a folder after all, so the hint also suggests creating one.
            let suggests_mkdir = true;
            return Err(missing(path, suggests_mkdir, declared_in));
        }
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(refuse().caused_by(&error)),
        _ => {}
    }
    // A subfolder like `.disco` may hold a cluster's keys. Hide it from the container.
    hide_key_folders(&context.folder, &absolute, list);

    let absolute = absolute
        .to_str()
        .filter(|text| !text.contains(char::is_control))
        .ok_or_else(|| refuse().because("its path is not UTF-8, or contains control characters"))?;
    list.on_node.insert(path.to_owned(), absolute.to_owned());
    Ok(())
}

/// Records in `list` the folders inside `mounted` that hold a cluster's private keys, so that they
/// are hidden from the container. Keys can be in a project's `.disco` (`guard::STATE_FOLDER`), and
/// in the output folder of `disco init --image` (`guard::IMAGE`).
fn hide_key_folders(project_folder: &Path, mounted: &Path, list: &mut FileList) {
    let mut hide_keys_in = |parent: &Path| {
        for folder in [parent.join(guard::STATE_FOLDER), parent.join(guard::IMAGE)] {
            if folder.is_dir() && guard::has_keys(&folder) && folder.starts_with(mounted) {
                list.hidden.extend([folder.display().to_string()]);
            }
        }
    };

    // If the mount contains the project folder, its other subfolders may be projects with keys too.
    if project_folder.starts_with(mounted)
        && let Ok(entries) = fs::read_dir(mounted)
    {
        for entry in entries.flatten() {
            hide_keys_in(&entry.path());
        }
    }
    hide_keys_in(mounted);
    hide_keys_in(project_folder);
}

/// Whether a missing path is probably a file, like `nginx.conf` or `Caddyfile`. For such a path,
/// `disco` reports an error. Docker, in contrast, would create a folder there, and the program in
/// the container would fail for no obvious reason.
fn is_named_like_a_file(path: &str) -> bool {
    let name = Path::new(path).file_name().and_then(|name| name.to_str()).unwrap_or_default();
    // `.env` counts as an extension, but `.config` and `.log` alone are taken for folders.
    let has_file_ending = ![".config", ".log"].contains(&name)
        && name
            .rsplit_once('.')
            .is_some_and(|(_, ending)| ENDINGS.split_whitespace().any(|it| it == ending));
    // A well-known name may have a prefix, as in `dev.Caddyfile`.
    let last_word = name.rsplit(['.', '-', '_']).next().unwrap_or(name);
    has_file_ending || FILE_NAMES.split_whitespace().any(|it| it.eq_ignore_ascii_case(last_word))
}

/// Returns the error for a missing mount source. `declared_in` is the file that declares the mount.
fn missing(path: &str, is_writable: bool, declared_in: &str) -> Failure {
    let failure = Failure::negative(format!(
        "{path} does not exist, but {declared_in} mounts it into a container"
    ));
    match is_writable {
        true => {
            failure.hint(format!("create this file; if you meant an empty folder: mkdir {path}"))
        }
        false => failure
            .hint("create this file or folder; its path is relative to the folder of cluster.js"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_is_recognized_by_its_name() {
        let table = [
            ("./Caddyfile", true),
            ("./conf/nginx.conf", true),
            ("./data", false),
            ("./blog/uploads", false),
        ];
        let table = [
            &table[..],
            &[
                ("./.env", true),
                ("./conf.d", false),
                ("./.config", false),
                ("./example.org", false),
                ("./v1.12", false),
                ("./dev.Caddyfile", true),
                ("./volumes/mosquitto/pwfile", false),
                ("./firefox/Profile", false),
                ("./file", false),
            ],
        ]
        .concat();
        assert!(table.iter().all(|(path, expected)| is_named_like_a_file(path) == *expected));
    }
}
