//! Completes an upload with the deployed files that the checkout lacks, and that nobody has
//! deleted. `disco_model::projects::uploads` has the rule.
//!
//! A manager lists the deployed upload. The content of kept files is downloaded only if the upload
//! changes something else, because only then is a new layer needed.

use super::as_mounted;
use crate::{
    cluster::{
        archive::temporary_file,
        client::{CallError, Client},
        identity,
        local_images::listings,
        version::is_commit,
    },
    folder::{
        context::Context,
        modules::Draft,
        upload::{DeployedFiles, PackedFiles, UploadCache, Uploader, digest_of_content},
        upload_history::UploadHistory,
    },
    terminal::{
        message::Failure,
        out::Out,
        text::{plain, size},
    },
};
use disco_model::{
    base::{codec, digest::Digest, limits::LOCAL_FILES_BYTES_MAX, shell},
    projects::{
        plan_line::PlannedChange,
        project::ProjectName,
        uploads::{Deletion, Merge, UploadRecord},
    },
    services::container::{LocalFiles, contains, image_name},
    volumes::{local_files::EarlierUpload, local_volumes::below},
};
use proto::v1;
use std::{
    fs::File,
    io::{self, Read as _, Seek as _, Write},
};
use tonic::Code;

/// How many files one request asks for, so that it stays below the size limit of a message.
const FILES_PER_REQUEST: usize = 16 * 1024;
/// A node asks before it deletes most files of a volume's upload, if they are more than this.
const DELETIONS_WITHOUT_CONSENT_MAX: usize = 10;
/// The cache's slot for the content of the kept files.
const CONTENTS_SLOT: &str = "kept";

/// Reads the deployed uploads of a project.
pub struct UploadReader<'a> {
    client: &'a mut Client,
    context: &'a Context,
    project: &'a ProjectName,
    pub uploader: Uploader,
}

/// Completes the uploads of one deploy.
pub struct FileKeeper<'a> {
    pub reader: UploadReader<'a>,
    out: Out,
    is_restart: bool,
    /// The start of a command that deploys the same project from the same files.
    command: String,
    /// The plan's lines about deleted and kept files.
    pub notes: Vec<PlannedChange>,
}

/// What the cluster has of a mounted path.
pub enum Earlier {
    Nothing,
    Listed(EarlierUpload, Box<DeployedFiles>),
    /// There may be deployed files, but the cluster cannot list them.
    Unknown,
}

/// Why a deployed upload cannot be read.
enum ReadError {
    /// The manager runs release 0.4.0.
    TooOld,
    /// No reachable node has the upload.
    Lost(Failure),
    Other(Failure),
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Failure {
        match error {
            ReadError::TooOld => Failure::negative("a manager is too old to read deployed files")
                .hint("run `disco upgrade`, and repeat the command"),
            ReadError::Lost(failure) | ReadError::Other(failure) => failure,
        }
    }
}

/// Returns the paths that the user has passed with `--delete-files`, in the form `./data`.
pub fn emptied_paths(context: &Context) -> Vec<String> {
    context.call.flags.deleted_files.iter().map(|typed| as_mounted(typed)).collect()
}

/// Returns the cache's slot for the listing of the newest upload of the image `name`.
pub fn listing_slot(name: &str) -> String {
    format!("listing {name}")
}

fn unreadable(path: &str) -> Failure {
    Failure::negative(format!("cannot read the deployed files of {path}"))
}

impl<'a> UploadReader<'a> {
    pub fn new(client: &'a mut Client, context: &'a Context, project: &'a ProjectName) -> Self {
        let login = if context.socket.is_none() { identity::deploy_login(context) } else { None };
        let uploader = Uploader::new(context, project, login, is_commit());
        UploadReader { client, context, project, uploader }
    }

    /// Whether `packed` differs from what the service has in `mount` only by lacking files that a
    /// deploy would keep. Returns `false` if that cannot be found out.
    pub async fn lacks_only_kept_files(
        &mut self,
        mut packed: PackedFiles,
        mount: &LocalFiles,
    ) -> bool {
        let (Some(content), Some(_)) = (mount.packed, mount.fingerprint) else { return false };
        let path = mount.declared_path();
        let earlier = EarlierUpload::new(path.into(), content.image, mount.fingerprint);
        let name = self.name_of(path);
        let slots = [listing_slot(&name), format!("mounted {name}")];
        let mut needs_digests = false;
        loop {
            let Ok(deployed) = self.listing(&earlier, &slots, needs_digests).await else {
                return false;
            };
            if packed.is_folder && packed.is_empty {
                let Ok(lacking) = PackedFiles::lacking(path, &deployed) else { return false };
                packed = lacking;
            }
            let merge = packed.merge(path, Some(&deployed), &self.uploader, Deletion::Deliberate);
            if merge.kept.is_empty() || !merge.obstructed.is_empty() {
                return false;
            }
            if deployed.has_digests() || needs_digests {
                return packed.changes_nothing(&deployed, &merge).unwrap_or(false);
            }
            needs_digests = true;
        }
    }

    fn name_of(&self, path: &str) -> String {
        self.project.image_name(&image_name(path))
    }

    fn cache_of(&self, path: &str) -> UploadCache {
        UploadCache::of(&listings(self.context), &self.context.folder, path)
    }

    /// Returns the listing of `earlier`, from one of the cache's `slots` or from a manager. If the
    /// upload has a record, the listing is then saved in the last slot.
    async fn listing(
        &mut self,
        earlier: &EarlierUpload,
        slots: &[String],
        needs_digests: bool,
    ) -> Result<DeployedFiles, ReadError> {
        let cache = self.cache_of(&earlier.path);
        let mut cached =
            slots.iter().filter_map(|it| DeployedFiles::cached(&cache, it, earlier.image));
        if !earlier.may_be_lost
            && let Some(files) = cached.find(|files| !needs_digests || files.has_digests())
        {
            return Ok(files);
        }

        let mut reply = Vec::new();
        self.read(earlier, Vec::new(), &mut reply).await?;
        // An upload without a record has exactly the files of its uploader.
        let mut is_assumed = false;
        let assume = |own_name: Option<String>| {
            is_assumed = true;
            let is_own_login =
                self.uploader.is_deploy_login && own_name.is_some() && own_name == earlier.author;
            let is_own = is_own_login || self.has_sent(earlier);
            let uploader = if is_own { self.uploader.ids().first() } else { None };
            UploadRecord::uniform(uploader, earlier.is_from_git)
        };
        let damaged =
            || ReadError::Lost(unreadable(&earlier.path).because("the upload is damaged"));
        let files = DeployedFiles::parse(earlier.image, &reply, assume).ok_or_else(damaged)?;
        // An assumed record names the folder's id, which is stored only when files are sent. So the
        // next command may have another id.
        if !is_assumed && let Some(slot) = slots.last() {
            files.save(&cache, slot);
        }
        Ok(files)
    }

    /// Whether this folder has had all files of `earlier`, and has deployed them.
    fn has_sent(&self, earlier: &EarlierUpload) -> bool {
        let history = UploadHistory::read(self.context, self.project);
        earlier.fingerprint.is_some_and(|it| history.has_had(&earlier.path, it))
    }

    /// Returns a file with the content of the `deployed` entries with these `indices`.
    async fn contents(
        &mut self,
        earlier: &EarlierUpload,
        deployed: &DeployedFiles,
        indices: &[usize],
    ) -> Result<File, Failure> {
        let files = deployed.contents(indices);
        let is_complete = |mut file: &File| {
            let has = |(_, bytes, digest): &(u64, u64, Option<Digest>)| {
                digest_of_content(file.take(*bytes)).ok() == *digest
            };
            let has_all = files.iter().all(has);
            file.rewind().is_ok() && has_all
        };
        let cache = self.cache_of(&earlier.path);
        if let Some(cached) = cache.open(CONTENTS_SLOT)
            && is_complete(&cached)
        {
            return Ok(cached);
        }

        let bytes = files.iter().map(|(_, bytes, _)| bytes).sum();
        let no_room = || unreadable(&earlier.path).because("there is no room for a temporary file");
        let file = cache.create(CONTENTS_SLOT).or_else(|| temporary_file(bytes));
        let mut file = file.ok_or_else(no_room)?;
        for batch in files.chunks(FILES_PER_REQUEST) {
            let ranges = batch.iter().flat_map(|(offset, bytes, _)| [*offset, *bytes]).collect();
            self.read(earlier, ranges, &mut file).await?;
        }
        if file.rewind().is_err() || !is_complete(&file) {
            return Err(unreadable(&earlier.path)
                .because("they have arrived damaged")
                .hint("repeat the command"));
        }
        Ok(file)
    }

    /// Writes a manager's reply to a request for these `ranges` of `earlier`.
    async fn read(
        &mut self,
        earlier: &EarlierUpload,
        ranges: Vec<u64>,
        to: &mut impl Write,
    ) -> Result<(), ReadError> {
        let name = self.name_of(&earlier.path);
        let request = v1::UploadRequest { name, image: earlier.image.bytes().to_vec(), ranges };
        let summary = || unreadable(&earlier.path);
        let mut pieces = match self.client.read_upload(&request).await {
            Ok(pieces) => pieces,
            Err(CallError::Refused { code: Code::Unimplemented, .. }) => {
                return Err(ReadError::TooOld);
            }
            Err(error) if error.is_not_found() => {
                return Err(ReadError::Lost(summary().because(error.to_string())));
            }
            Err(error) => return Err(ReadError::Other(error.failure(summary().what().to_owned()))),
        };
        let broken = |status: tonic::Status| ReadError::Other(summary().because_of(&status));
        while let Some(piece) = pieces.message().await.map_err(broken)? {
            to.write_all(&piece.data).map_err(|it| ReadError::Other(summary().caused_by(&it)))?;
        }
        Ok(())
    }
}

impl<'a> FileKeeper<'a> {
    pub fn new(reader: UploadReader<'a>, out: Out, draft: &Draft) -> Self {
        let context = reader.context;
        let mut words = vec!["disco".to_owned()];
        words.extend(context.project.iter().map(|it| format!("--project {}", shell::word(it))));
        words.extend(context.call.flags.name.iter().map(|it| format!("-p {}", shell::word(it))));
        words.extend(draft.modules.sources.flags.iter().cloned());
        let is_restart = draft.scope.keeps_containers;
        FileKeeper { reader, out, is_restart, command: words.join(" "), notes: Vec::new() }
    }

    /// Reads what the cluster has of the `wanted` path. `local` is what the folder has there.
    ///
    /// # Errors
    /// The deployed files cannot be listed, and the upload might delete some of them.
    pub async fn earlier(
        &mut self,
        wanted: &v1::WantedFiles,
        local: Option<&PackedFiles>,
    ) -> Result<Earlier, Failure> {
        let path = &wanted.path;
        let earlier: EarlierUpload = match wanted.earlier.as_deref() {
            Some([]) => return Ok(Earlier::Nothing),
            Some(bytes) => codec::decode(bytes).map_err(|_| unreadable(path))?,
            None => return Ok(self.of_old_cluster(wanted, local).await),
        };
        let slots = [listing_slot(&self.reader.name_of(&earlier.path))];
        let error = match self.reader.listing(&earlier, &slots, false).await {
            Ok(files) => {
                let part = if contains(&earlier.path, path) {
                    files.part(below(&earlier.path, path))
                } else {
                    None
                };
                return Ok(
                    part.map_or(Earlier::Nothing, |part| Earlier::Listed(earlier, part.into()))
                );
            }
            Err(ReadError::Other(failure)) => return Err(failure),
            Err(error) => error,
        };

        let is_harmless = local.is_some_and(|it| Some(it.fingerprint) == earlier.fingerprint)
            || self.reader.has_sent(&earlier)
            || self.deletes_all(path)
            || spares_volume(wanted, local);
        match error {
            _ if is_harmless => {}
            ReadError::TooOld => self.warn_of_old_cluster(path),
            // A restored cluster lacks the upload, so there is nothing to keep.
            _ if earlier.may_be_lost => {}
            error => {
                return Err(Failure::from(error).hint(format!(
                    "if a manager is down, start it; `{}` deploys only this folder's files, and \
                     deletes the others",
                    self.deleting_command(path, false)
                )));
            }
        }
        Ok(Earlier::Unknown)
    }

    /// Warns if a cluster of release 0.4.0 may have files of `wanted` that came from elsewhere.
    async fn of_old_cluster(
        &mut self,
        wanted: &v1::WantedFiles,
        local: Option<&PackedFiles>,
    ) -> Earlier {
        let UploadReader { client, context, project, .. } = &mut self.reader;
        let name = project.image_name(&image_name(&wanted.path));
        if !spares_volume(wanted, local)
            && local.is_none_or(|it| it.is_folder)
            && !UploadHistory::read(context, project).knows(&wanted.path)
            && client.status(false).await.is_ok_and(|it| it.images.iter().any(|it| it.name == name))
        {
            self.warn_of_old_cluster(&wanted.path);
        }
        Earlier::Unknown
    }

    fn warn_of_old_cluster(&self, path: &str) {
        self.out.say(format!(
            "warning: until `disco upgrade`, a deploy deletes the files of {path} that this folder \
             lacks"
        ));
    }

    /// Whether the user has named `path`, or a folder around it, with `--delete-files`.
    fn deletes_all(&self, path: &str) -> bool {
        emptied_paths(self.reader.context).iter().any(|named| contains(named, path))
    }

    /// Returns what to upload for the `wanted` path, which the folder lacks, if some of its
    /// `deployed` files stay or `--delete-files` empties it. `may_delete` says that the path may be
    /// missing although that deletes files.
    ///
    /// # Errors
    /// As [`PackedFiles::of`].
    pub fn in_place_of_missing(
        &self,
        wanted: &v1::WantedFiles,
        deployed: &DeployedFiles,
        may_delete: bool,
    ) -> Result<Option<PackedFiles>, Failure> {
        let lacking = PackedFiles::lacking(&wanted.path, deployed)?;
        let deletion = self.deletion(wanted, &lacking);
        let merge = lacking.merge(&wanted.path, Some(deployed), &self.reader.uploader, deletion);
        let keeps_files = !deployed.file_names(&merge.kept).is_empty();
        let is_emptied = deletion == Deletion::Everything && deployed.is_folder();
        let is_usable = is_emptied || (keeps_files && (may_delete || merge.deleted.is_empty()));
        Ok(is_usable.then_some(lacking))
    }

    fn deletion(&self, wanted: &v1::WantedFiles, packed: &PackedFiles) -> Deletion {
        let is_empty_folder = packed.is_folder && packed.is_empty;
        if self.deletes_all(&wanted.path) {
            Deletion::Everything
        } else if wanted.written && is_empty_folder {
            Deletion::Nothing
        } else if self.is_restart && !wanted.has_volume {
            // In a volume, the node leaves the files that a restart would delete, and reports them.
            Deletion::Nothing
        } else {
            Deletion::Deliberate
        }
    }

    /// Adds to `packed` the `earlier` files that stay, and the record. Returns `None` if the path's
    /// volume must stay as it is.
    ///
    /// # Errors
    /// The deployed files cannot be read, or cannot stay beside the packed ones.
    pub async fn complete(
        &mut self,
        wanted: &v1::WantedFiles,
        mut packed: PackedFiles,
        earlier: Earlier,
    ) -> Result<Option<PackedFiles>, Failure> {
        let path = &wanted.path;
        let deletion = self.deletion(wanted, &packed);
        let has_nothing_to_add =
            spares_volume(wanted, Some(&packed)) && deletion != Deletion::Everything;
        let (earlier, mut deployed) = match earlier {
            Earlier::Listed(earlier, deployed) => (earlier, *deployed),
            _ if has_nothing_to_add => return Ok(None),
            // A restored cluster expects the digests that these files have without a record.
            Earlier::Unknown => return Ok(Some(packed)),
            Earlier::Nothing => {
                packed.set_record(packed.merge(path, None, &self.reader.uploader, deletion).record);
                return Ok(Some(packed));
            }
        };

        let merge = packed.merge(path, Some(&deployed), &self.reader.uploader, deletion);
        self.check(path, &packed, &deployed, &merge)?;
        self.report(wanted, &packed, &deployed, &merge);
        if has_nothing_to_add && packed.is_empty {
            return Ok(None);
        }

        if !merge.kept.is_empty() {
            if !deployed.has_digests() {
                let slots = [listing_slot(&self.reader.name_of(&earlier.path))];
                let whole = self.reader.listing(&earlier, &slots, true).await?;
                deployed =
                    whole.part(below(&earlier.path, path)).ok_or_else(|| unreadable(path))?;
            }
            let failed = |error: io::Error| {
                Failure::negative(format!("cannot pack {path}")).caused_by(&error)
            };
            let is_unchanged = packed.changes_nothing(&deployed, &merge).map_err(failed)?;

            // Do not repeat an upload that a node has held back, for a checkout without its files.
            if is_unchanged && has_nothing_to_add && earlier.is_undelivered {
                return Ok(None);
            }
            let is_reused =
                is_unchanged && earlier.fingerprint.is_some_and(|it| packed.reuse(&deployed, it));
            if !is_reused {
                let contents = self.reader.contents(&earlier, &deployed, &merge.kept).await?;
                packed.keep(deployed, &merge, contents).map_err(failed)?;
            }
        }
        packed.set_record(merge.record);
        Ok(Some(packed))
    }

    /// Fails if the files that stay do not fit beside the packed ones.
    fn check(
        &self,
        path: &str,
        packed: &PackedFiles,
        deployed: &DeployedFiles,
        merge: &Merge,
    ) -> Result<(), Failure> {
        let kept_bytes: u64 =
            deployed.contents(&merge.kept).iter().map(|(_, bytes, _)| bytes).sum();
        let bytes = packed.content_bytes() + kept_bytes;
        let reason = if let Some(index) = merge.obstructed.first() {
            let name = as_mounted(&format!("{path}/{}", deployed.name(*index)));
            format!("{name} is no folder here, but is deployed as one, with files that you lack")
        } else if bytes > LOCAL_FILES_BYTES_MAX {
            let (bytes, max) = (size(bytes), size(LOCAL_FILES_BYTES_MAX));
            format!("with the deployed files that you lack it has {bytes}, and the limit is {max}")
        } else {
            return Ok(());
        };
        Err(Failure::negative(format!("cannot send {path}"))
            .because(plain(&reason))
            .hint(format!("`{}` deletes those files", self.deleting_command(path, false))))
    }

    /// Adds the plan's lines for `merge`.
    fn report(
        &mut self,
        wanted: &v1::WantedFiles,
        packed: &PackedFiles,
        deployed: &DeployedFiles,
        merge: &Merge,
    ) {
        let path = &wanted.path;
        let files = deployed.file_names(&merge.deleted);
        if !files.is_empty() {
            self.notes.push(PlannedChange::FilesDeleted { path: path.clone(), files });
        }
        let count = deployed.file_names(&merge.kept).len();
        if count == 0 {
            return;
        }
        if self.is_restart && !wanted.written {
            let by_up =
                packed.merge(path, Some(deployed), &self.reader.uploader, Deletion::Deliberate);
            let left = deployed.file_names(&by_up.deleted).join(", ");
            if !left.is_empty() {
                self.out.say(plain(&format!(
                    "warning: a restart deletes no files, so {path} still has {left}; `disco up` \
                     deletes them"
                )));
            }
        }
        // A single file cannot be deleted while it is mounted.
        let command = if deployed.is_folder() {
            let is_most = count > DELETIONS_WITHOUT_CONSENT_MAX.max(deployed.file_count() / 2);
            self.deleting_command(path, wanted.has_volume && is_most)
        } else {
            String::new()
        };
        self.notes.push(PlannedChange::FilesKept { path: path.clone(), count, command });
    }

    /// Returns the command that deletes the kept files of `path`. `needs_consent` says that a node
    /// would hold the deletion back without `--overwrite`.
    fn deleting_command(&self, path: &str, needs_consent: bool) -> String {
        let verb = if needs_consent { "apply --overwrite" } else { "up -d" };
        format!("{} {verb} --delete-files {}", self.command, shell::word(&path))
    }
}

/// Whether the `wanted` path has a volume, and the folder has no data for it.
fn spares_volume(wanted: &v1::WantedFiles, local: Option<&PackedFiles>) -> bool {
    wanted.written && wanted.has_volume && local.is_none_or(PackedFiles::has_only_placeholders)
}
