//! Sends the cluster the images that come from files or folders on this machine. cluster.js
//! declares such an image with `image: "./app.tar"` or `build`.
//!
//! The file `.disco/images` records the source of each image that was sent. So `disco apply` skips
//! an unchanged image, and `disco plan` can tell that an image has changed without building it.

use super::{
    archive::{Archive, layers_in_cluster},
    build_site::{self, BuildSite, has_usual_builder},
    builder::{
        BuildRecipe, Builder, BuiltImage,
        used_images::{ImageLookup, UsedImages},
    },
    builder_image,
    client::Client,
    node_builder::{self, NodeBuild},
    version::is_commit,
};
use crate::{
    folder::{context::Context, guard::outside, modules::Draft, sources::Listings},
    terminal::{
        message::{Failure, FailureContext as _},
        out::Out,
        text::plain,
    },
};
use disco_compose::plain_path;
use disco_model::{
    base::codec,
    projects::{
        builds::{BUILD_RISK, PlannedBuilds},
        plan_line::PlannedChange,
        project::ProjectName,
        scope::{ALL_IMAGES, PullPolicy},
    },
};
use disco_os::digest::Digest;
use disco_spec::BuildSpec;
use proto::{v1, wire::to_proto};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, ErrorKind},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    process::Stdio,
};

/// The name of that file in `.disco`.
const SENT: &str = "images";

/// The record of a sent image: its source and its digest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Sent {
    /// The SHA-256 of the archive, or the ids that the local builder gave to the image, one for
    /// each architecture. Empty if nodes have built the image.
    source: String,
    /// The digest in the cluster.
    digest: String,
    /// The hash of the build's inputs; see `BuildRecipe::fingerprint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fingerprint: Option<String>,
    /// The fingerprint without the paths that the image's services mount. `None` if they mount
    /// none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unmounted: Option<String>,
    /// Whether both fingerprints cover only the files that the Dockerfile copies; see
    /// [`BuildRecipe::narrowed`].
    #[serde(default)]
    is_narrow: bool,
    /// Whether Docker has exported the build as an OCI layout. The next build then assumes that it
    /// still can, which saves a slow `docker info`.
    #[serde(default)]
    is_from_layout: bool,
    /// The local images that the build has used. `None` for an archive, for a build on a node, and
    /// in a record of release 0.2.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    used_images: Option<UsedImages>,
}

impl Sent {
    /// Starts the record for a build of `recipe` with the fingerprints of its sources; the caller
    /// adds the result. Call this before the build, so that a file edited during the build counts
    /// as changed next time. Also prints warnings about the sources. `last` is the previous build's
    /// record.
    fn before_build(recipe: &BuildRecipe, last: Option<&Sent>, out: Out) -> Sent {
        recipe.warn_of_private_files(out);
        let fingerprint = recipe.fingerprint().ok().flatten();
        let unmounted = compare_unmounted(recipe, fingerprint.as_ref(), last, out);
        Sent { fingerprint, unmounted, is_narrow: recipe.is_narrow(), ..Sent::default() }
    }

    /// Whether the sent image was built from the recipe's current sources. `None` if only a build
    /// can tell.
    fn has_sources_of(&self, recipe: &BuildRecipe) -> Option<bool> {
        let recipe = if self.is_narrow { recipe.narrowed() } else { recipe.clone() };
        Some(*self.fingerprint.as_ref()? == recipe.fingerprint().ok()??)
    }

    /// Whether the local images that the recipe uses are those from which the sent image was built.
    /// `None` if only a build can tell.
    async fn has_images_of(
        &self,
        recipe: &BuildRecipe<'_>,
        lookup: &mut ImageLookup,
        out: Out,
    ) -> Option<bool> {
        // A node cannot use the images of this machine.
        if self.is_from_node() {
            return Some(true);
        }
        lookup.are_unchanged(recipe, self.used_images.as_ref(), out).await
    }

    fn is_from_node(&self) -> bool {
        self.source.is_empty()
    }

    /// Whether the recipe would only repeat the build that made this image.
    fn is_repeated_by(&self, recipe: &BuildRecipe) -> bool {
        !recipe.has_remote_inputs() && self.has_sources_of(recipe) == Some(true)
    }

    /// Whether this image is used again without a build, provided that [`Self::has_images_of`]
    /// finds no change.
    fn is_reused_for(&self, recipe: &BuildRecipe) -> bool {
        let has_same_site = build_site::is_wanted_on_node(recipe)
            .is_ok_and(|requested| requested.is_none_or(|on_node| on_node == self.is_from_node()));
        // `up --pull always` forces only a local build. On a node, the builder would just answer
        // from its cache.
        let pulls = recipe.draft.scope.pull_policies.get(ALL_IMAGES) == Some(&PullPolicy::Always);
        let is_forced = recipe.draft.forces_build(recipe.name) || pulls && !self.is_from_node();

        has_same_site && !is_forced && self.is_repeated_by(recipe)
    }
}

/// Where a command may build images.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BuildPolicy {
    Never,
    /// Stop before a node builds as root, unless `cluster.builds()` has allowed builds.
    AskForNodes,
    Anywhere,
}

/// The result of sending or comparing a project's local images.
#[derive(Default)]
pub struct Outcome {
    /// Whether the cluster has received a new image.
    pub is_any_new: bool,
    /// Whether a build on a node still needs the user's consent.
    pub awaits_build: bool,
    /// The lines of a plan for the images that were only compared.
    pub changes: Vec<v1::PlannedChange>,
}

/// Makes sure that the cluster has the current version of each image that comes from this machine.
/// Uploads changed archives, and builds changed sources here or on a node, as `policy` allows. The
/// folder's record of earlier uploads lets it skip unchanged images.
///
/// Returns early with `awaits_build` if the user must first agree to a build on a node.
///
/// # Errors
/// A file is missing, an image cannot be built, or the cluster rejects an image.
pub async fn send_changed(
    client: &mut Client,
    context: &Context,
    out: Out,
    project: &ProjectName,
    draft: &Draft,
    plan: &v1::PlanReply,
    policy: BuildPolicy,
) -> Result<Outcome, Failure> {
    let on_nodes = node_builds(plan);
    let mut is_any_new = false;

    // A deploy certificate may not push the builder image. So push it as soon as the modules
    // declare builds on nodes, or a service that runs in it.
    let needs_builder = |planned: &&PlannedBuilds| {
        planned.runs_builder
            || project.is_first() && planned.options.is_some() && has_usual_builder(planned)
    };
    let mut has_builder = false;
    if let Some(planned) = on_nodes.as_ref().filter(needs_builder) {
        (is_any_new, has_builder) =
            (builder_image::provide(client, context, out, project, planned).await?, true);
    }

    if plan.local_images.is_empty() {
        return Ok(Outcome { is_any_new, ..Outcome::default() });
    }
    let listings = listings(context);
    let sources = LocalImageSource::all(context, out, draft, &listings, plan)?;
    let records = context.json(SENT)?.unwrap_or_default();
    let pushed = pushed(client).await?;
    let has_mixed_architectures = on_nodes.as_ref().is_some_and(|planned| {
        planned.node_architectures.iter().any(|entry| *entry != plan.architecture)
    });
    let mut uploads =
        Uploads { records, lookup: ImageLookup::default(), has_mixed_architectures, out };

    for (name, source) in plan.local_images.iter().zip(sources) {
        let full_name = project.image_name(name);
        let previous_records = uploads.records.clone();

        // The record of the last upload counts only if the cluster still has that very image.
        let last = previous_records
            .get(&full_name)
            .filter(|last| pushed.get(&full_name) == Some(&last.digest));
        let has_same_images = match (&source, last) {
            (LocalImageSource::Built(recipe), Some(last)) if policy != BuildPolicy::Never => {
                last.has_images_of(recipe, &mut uploads.lookup, out).await == Some(true)
            }
            _ => false,
        };
        let record = match source {
            LocalImageSource::Archive(path) => {
                send_archive_if_changed(client, out, &full_name, &path, last).await?
            }
            LocalImageSource::Built(_) if policy == BuildPolicy::Never => {
                if pushed.contains_key(&full_name) {
                    continue;
                }
                let failure = Failure::negative(format!("the image {name} has not been built"));
                return Err(failure.hint("run `disco build`, or leave out --no-build"));
            }
            LocalImageSource::Built(recipe)
                if has_same_images && last.is_some_and(|it| it.is_reused_for(&recipe)) =>
            {
                continue;
            }
            LocalImageSource::Built(recipe) => match build_site::choose(&recipe, on_nodes.as_ref())
                .await?
            {
                BuildSite::Here(builder) => {
                    uploads
                        .build_and_send(client, &full_name, &recipe, builder, last, has_same_images)
                        .await?
                }
                BuildSite::Nodes(planned) => {
                    // A build as root needs no question if `cluster.builds()` allows it, or if the
                    // user has already let a node run these very steps.
                    let may_use_root = policy == BuildPolicy::Anywhere
                        || planned.options.is_some()
                        || last.is_some_and(|it| it.is_from_node() && it.is_repeated_by(&recipe));
                    let attempt = recipe.narrowed();
                    let new_record = Sent::before_build(&attempt, last, out);
                    out.say(built_on_node(&recipe, planned));
                    let needs_consent =
                        Outcome { is_any_new, awaits_build: true, changes: Vec::new() };
                    if !may_use_root && !is_isolated(planned) {
                        return Ok(needs_consent);
                    }
                    if !std::mem::replace(&mut has_builder, true) && has_usual_builder(planned) {
                        builder_image::provide(client, context, out, project, planned).await?;
                    }

                    let build = NodeJob { project, planned, may_use_root };
                    match build.run(client, out, attempt, new_record, last).await? {
                        Some(record) => record,
                        None => return Ok(needs_consent),
                    }
                }
            },
        };

        if pushed.get(&full_name) != Some(&record.digest) {
            let verb = if record.is_from_node() { "built" } else { "sent" };
            out.say(format!("{verb} image {}", plain(name)));
            is_any_new = true;
        }

        // Save the records after each image, so that a later failure does not make the next apply
        // send this image again.
        uploads.records.insert(full_name, record);
        if uploads.records != previous_records && context.socket.is_none() {
            uploads.save(context, project, plan, &pushed)?;
        }
    }
    Ok(Outcome { is_any_new, ..Outcome::default() })
}

/// Builds `recipe` on this machine, and returns one image for each of its architectures. If the
/// builder can, it omits the layers that the cluster already has for the image `full_name`. `last`
/// is the record of the previous build.
async fn build_here(
    client: &mut Client,
    full_name: &str,
    recipe: &BuildRecipe<'_>,
    builder: Builder,
    last: Option<&Sent>,
) -> Result<Vec<BuiltImage>, Failure> {
    // Layers can be omitted only if the builder can export the image as a folder in the OCI image
    // layout. Asking Docker is slow, so assume that it can if the last build did so.
    let last_build_used_layout = last.is_some_and(|last| last.is_from_layout);
    let mut known_layers = None;
    if builder.can_export_oci_layout(last_build_used_layout).await {
        known_layers = Some(layers_in_cluster(client, full_name).await);
    }
    let mut images = Vec::new();
    for architecture in &recipe.architectures {
        let mut built = recipe.run(builder, architecture, known_layers.as_deref()).await;

        // The assumption is wrong if Docker's image store has been switched since. So after a
        // failure, ask again with `false`, which makes the call really query Docker. If Docker
        // cannot export a layout, retry without omitting layers.
        let trusts_last_build = false;
        if built.is_err()
            && known_layers.is_some()
            && !builder.can_export_oci_layout(trusts_last_build).await
        {
            built = recipe.run(builder, architecture, None).await;
        }
        images.push(built?);
    }
    Ok(images)
}

/// Prints a hint if a rebuild may be unnecessary, because the only files edited since the `last`
/// build are also mounted into the container, as with `./src:/app/src`. It is only a hint, because
/// a step of the Dockerfile may need those files too. `fingerprint` is the hash of all current
/// sources.
///
/// Returns the hash of the sources that are not mounted, for the next comparison. Returns `None` if
/// nothing is mounted, or if that hash cannot be computed.
fn compare_unmounted(
    recipe: &BuildRecipe,
    fingerprint: Option<&String>,
    last: Option<&Sent>,
    out: Out,
) -> Option<String> {
    // A path counts only if every service that uses this image mounts it.
    let mounted = recipe.draft.paths_mounted_by_all_users(recipe.name);
    if mounted.is_empty() {
        return None;
    }
    let paths = Vec::from_iter(mounted.iter().map(|path| plain_path(&recipe.folder.join(path))));
    let Ok(Some(unmounted)) = recipe.fingerprint_without(&paths) else { return None };
    let only_mounts_changed = last.is_some_and(|last| {
        last.fingerprint.as_ref() != fingerprint && last.unmounted.as_ref() == Some(&unmounted)
    });
    // Give no hint if the user has explicitly asked for a build.
    if only_mounts_changed && recipe.draft.requested_build.is_none() {
        out.say(plain(&format!(
            "the edited files of the image {} are also mounted into its container; unless a step \
             of its Dockerfile needs them, `disco up --no-build` is enough",
            recipe.name
        )));
    }
    Some(unmounted)
}

/// Returns the cache of file listings. It is not stored on disk with `--socket`, or for a deploy
/// from git, which uses a new checkout each time.
pub fn listings(context: &Context) -> Listings {
    if context.socket.is_some() || is_commit() {
        Listings::default()
    } else {
        Listings::stored_in(&context.disco())
    }
}

/// Warns if an image's archive, build context or Dockerfile does not exist. That is no error,
/// because a script may still create the file between the plan and the apply.
fn warn_if_missing(out: Out, source: &LocalImageSource) {
    let path = match source {
        LocalImageSource::Archive(path) => Some(path.clone()),
        LocalImageSource::Built(recipe) => {
            recipe.context().filter(|folder| !folder.exists()).or_else(|| recipe.dockerfile())
        }
    };
    if let Some(path) = path.filter(|path| !path.exists()) {
        out.say(format!(
            "warning: `disco apply` needs {}, which does not exist",
            plain(&path.display().to_string())
        ));
    }
}

/// Returns a plan entry for each local image whose source differs from that of the cluster's image.
/// Builds nothing, and prints the names of images that cannot be compared.
///
/// # Errors
/// A build names a file that it must not get, or the cluster does not answer.
pub async fn changed(
    client: &mut Client,
    context: &Context,
    out: Out,
    project: &ProjectName,
    draft: &Draft,
    plan: &v1::PlanReply,
) -> Result<Outcome, Failure> {
    if plan.local_images.is_empty() {
        return Ok(Outcome::default());
    }

    let listings = listings(context);
    let sources = LocalImageSource::all(context, out, draft, &listings, plan)?;
    let records: BTreeMap<String, Sent> = context.json(SENT)?.unwrap_or_default();
    let pushed = pushed(client).await?;
    let mut lookup = ImageLookup::default();
    let mut changes = Vec::new();
    let mut not_compared = Vec::new();
    let mut needing_consent = Vec::new();

    for (name, source) in plan.local_images.iter().zip(sources) {
        warn_if_missing(out, &source);

        let full_name = project.image_name(name);
        let last =
            records.get(&full_name).filter(|last| pushed.get(&full_name) == Some(&last.digest));

        // Tell the user in advance if the apply would build on a node, or could not build at all.
        if let LocalImageSource::Built(recipe) = &source {
            match build_site::choose(recipe, node_builds(plan).as_ref()).await {
                Ok(BuildSite::Here(_)) => {}
                Ok(BuildSite::Nodes(planned)) => {
                    out.say(built_on_node(recipe, planned));
                    if planned.options.is_none() && !is_isolated(planned) {
                        needing_consent.push(name);
                    }
                }
                Err(_) if last.is_some_and(|last| last.is_reused_for(recipe)) => {}
                Err(failure) => out.say(format!("warning: {}", failure.in_one_line())),
            }
        }

        // A new image needs no entry: the plan already lists each service that gets it.
        if !pushed.contains_key(&full_name) {
            continue;
        }
        let is_same = match (last, &source) {
            (None, _) => None,
            (Some(last), LocalImageSource::Archive(path)) => {
                archive_id(path).ok().map(|id| id == last.source)
            }
            (Some(last), LocalImageSource::Built(recipe)) => match last.has_sources_of(recipe) {
                Some(true) => last.has_images_of(recipe, &mut lookup, out).await,
                changed_or_unknown => changed_or_unknown,
            },
        };
        match is_same {
            Some(true) => needing_consent.retain(|listed| *listed != name),
            Some(false) => changes
                .push(to_proto::planned(&PlannedChange::SourceChanged { image: name.clone() })),
            None => not_compared.push(plain(name)),
        }
    }

    if !not_compared.is_empty() {
        out.say(format!(
            "not compared: {}; `disco apply` first creates new images from them",
            not_compared.join(", ")
        ));
    }
    Ok(Outcome { is_any_new: false, awaits_build: !needing_consent.is_empty(), changes })
}

/// Saves the locally made images of a deployment as archive files, instead of sending them. `draft`
/// is the configuration to deploy, and `plan`, the result of its dry run, lists the images.
/// `create` opens the output file for an image's name.
///
/// # Errors
/// A file is missing, or an image cannot be built on this machine.
pub async fn save(
    context: &Context,
    out: Out,
    draft: &Draft,
    plan: &v1::PlanReply,
    mut create: impl FnMut(&str) -> Result<File, Failure>,
) -> Result<(), Failure> {
    // The cached file lists of the build contexts.
    let listings = listings(context);
    let sources = LocalImageSource::all(context, out, draft, &listings, plan)?;

    for (name, source) in plan.local_images.iter().zip(sources) {
        let mut output = create(name)?;
        match source {
            LocalImageSource::Archive(path) => {
                Archive::file(&path)
                    .and_then(|mut from| io::copy(&mut from, &mut output))
                    .map_err(|error| unreadable(&path, &error))?;
            }
            LocalImageSource::Built(recipe) => {
                recipe.warn_of_private_files(out);
                let builder = Builder::find().await?;
                // Add `.disco` to `.dockerignore`, so that the image gets no keys of the cluster.
                recipe.hide_keys(out)?;
                let image = recipe.run(builder, &plan.architecture, None).await?;
                let status = image
                    .save()
                    .stdin(Stdio::null())
                    .stdout(output)
                    .status()
                    .map_err(|e| recipe.build_failure().caused_by(&e))?;
                if !status.success() {
                    return Err(recipe
                        .build_failure()
                        .because(format!("the builder failed with {status}")));
                }
            }
        }
    }
    Ok(())
}

/// Decodes what the plan says about builds on nodes. Returns `None` if the cluster does not support
/// them yet.
fn node_builds(plan: &v1::PlanReply) -> Option<PlannedBuilds> {
    codec::decode(&plan.node_builds).ok()
}

fn is_isolated(planned: &PlannedBuilds) -> bool {
    planned.is_isolated == Some(true)
}

/// Returns the notice that an image is built on a node, with the risk of a build as root.
fn built_on_node(recipe: &BuildRecipe, planned: &PlannedBuilds) -> String {
    let architectures = recipe.architectures.join(" and ");
    let risk = if is_isolated(planned) { String::new() } else { format!(": {BUILD_RISK}") };
    plain(&format!("the image {} is built in the cluster, for {architectures}{risk}", recipe.name))
}

/// The digests of the cluster's images, by their full names.
async fn pushed(client: &mut Client) -> Result<BTreeMap<String, String>, Failure> {
    let status = client.status(false).await.context("cannot see which images the cluster has")?;
    Ok(status.images.into_iter().map(|image| (image.name, image.digest)).collect())
}

enum LocalImageSource<'a> {
    /// A file, or a folder with an OCI layout.
    Archive(PathBuf),
    Built(Box<BuildRecipe<'a>>),
}

impl<'a> LocalImageSource<'a> {
    /// Determines for each of the plan's local images, in order, whether it is built or read from
    /// an archive. Checks the paths involved, and prints what an image uses from outside the
    /// project folder.
    fn all(
        context: &'a Context,
        out: Out,
        draft: &'a Draft,
        listings: &'a Listings,
        plan: &'a v1::PlanReply,
    ) -> Result<Vec<LocalImageSource<'a>>, Failure> {
        let source = |name: &'a String| {
            let folder = context.folder.as_path();
            let path = context.folder.join(name.trim_start_matches("./"));
            let build = match plan.builds.get(name) {
                Some(json) => {
                    let parsed = serde_json::from_str(json)
                        .map_err(|error| error.to_string())
                        .and_then(|mut value| {
                            disco_compose::restore_private_texts(
                                &mut value,
                                &draft.modules.build_values,
                            );
                            Ok(BuildSpec::read(&value)?)
                        });
                    let build_failure = |reason| {
                        Failure::negative(format!("cannot build the image {name}")).because(reason)
                    };
                    Some(
                        parsed
                            .map_err(|reason| {
                                build_failure(reason)
                                    .hint("use a `disco` that is as new as the cluster")
                            })?
                            .1,
                    )
                }
                // Earlier releases send no options, and `image: "./web"` builds too.
                None => (path.is_dir() && !path.join("oci-layout").exists())
                    .then(|| BuildSpec { context: name.clone(), ..BuildSpec::default() }),
            };

            let (outside_uses, source) = match build {
                Some(build) => {
                    let node_architectures = node_builds(plan)
                        .and_then(|mut planned| planned.needed_architectures.remove(name))
                        .filter(|node_architectures| !node_architectures.is_empty());
                    let architectures = node_architectures
                        .map_or_else(|| vec![plan.architecture.clone()], Vec::from_iter);
                    let recipe = BuildRecipe {
                        name,
                        build,
                        folder,
                        draft,
                        listings,
                        flags: draft.requested_build.unwrap_or_default(),
                        architectures,
                        bases: Vec::new(),
                        tag: None,
                        context_patterns: Vec::new(),
                        withheld_files: Vec::new(),
                    };
                    let recipe = recipe.with_bases()?;
                    (recipe.check()?, LocalImageSource::Built(recipe.into()))
                }
                None => match outside(folder, &path) {
                    Err(error) if error.kind() != ErrorKind::NotFound => {
                        return Err(unreadable(&path, &error));
                    }
                    resolved => (
                        resolved
                            .iter()
                            .flatten()
                            .map(|resolved| resolved.display().to_string())
                            .collect(),
                        LocalImageSource::Archive(path),
                    ),
                },
            };

            if !outside_uses.is_empty() {
                out.say(plain(&format!(
                    "the image {name} uses, from outside of the project folder: {}",
                    outside_uses.join(", ")
                )));
            }
            Ok(source)
        };
        plan.local_images.iter().map(source).collect()
    }
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::negative(format!("cannot read the image {}", path.display())).caused_by(error)
}

/// Returns a digest that changes whenever the archive file or OCI layout folder at `path` changes.
fn archive_id(path: &Path) -> io::Result<String> {
    // The index of a layout has the digests of all its other files.
    let digest = if path.is_dir() {
        Digest::of_file(&path.join("index.json"))
    } else {
        Digest::of_file(path)
    };
    Ok(digest?.as_str().to_owned())
}

/// Pushes the archive file or OCI layout folder at `path` as the image `name`, and returns the
/// image's digest in the cluster.
async fn send_file(
    client: &mut Client,
    out: Out,
    name: &str,
    path: &Path,
) -> Result<String, Failure> {
    let file = Archive::file(path).map_err(|error| unreadable(path, &error))?;
    let archive = Archive::of(file)
        .await
        .and_then(|archive| archive.ok_or_else(|| io::Error::other("it is empty")));
    Ok(archive.map_err(|error| unreadable(path, &error))?.send(client, out, name).await?.digest)
}

/// What one apply keeps track of while it sends its images.
struct Uploads {
    /// The record of each image's last upload, by the image's full name.
    records: BTreeMap<String, Sent>,
    lookup: ImageLookup,
    /// Whether the cluster has nodes with different CPU architectures.
    has_mixed_architectures: bool,
    out: Out,
}

impl Uploads {
    /// Builds `recipe` on this machine, and pushes the result as `name` if it has changed. Returns
    /// the image's new record (`Sent`) for `.disco/images`.
    ///
    /// `last` is the previous record. `has_same_bases` says that the images which the Dockerfile
    /// uses have not changed since then.
    async fn build_and_send(
        &mut self,
        client: &mut Client,
        name: &str,
        recipe: &BuildRecipe<'_>,
        builder: Builder,
        last: Option<&Sent>,
        has_same_bases: bool,
    ) -> Result<Sent, Failure> {
        let out = self.out;
        // Add `.disco` to `.dockerignore`, so that the cluster's keys cannot end up in the image.
        recipe.hide_keys(out)?;
        // Hash the sources for the new record. This also compares them with the last record, and
        // may tell the user that `--no-build` would do. That would be wrong if a base image has
        // changed, so pass no record then.
        let comparable = if has_same_bases { last } else { None };
        let new_record = Sent::before_build(recipe, comparable, out);
        // Build, and record the ids of the local images that the Dockerfile uses.
        let images_before = self.lookup.current_ids(recipe, builder, out).await;
        let images = build_here(client, name, recipe, builder, last).await?;
        let used = self.lookup.after_build(recipe, builder, &images_before, out).await;
        // This build may have rebuilt a base image that other images share, and given it a new id.
        // Update their records, or these images would trigger each other's rebuild forever.
        for entry in self.records.values_mut().filter_map(|it| it.used_images.as_mut()) {
            entry.follow_bases(&images_before, &used);
        }

        // Upload only if the image ids differ from those of the last build (`last.source`).
        let ids: String = images.iter().map(|image| image.id.as_str()).collect();
        let digest = match last {
            Some(last) if last.source == ids && !last.digest.is_empty() => last.digest.clone(),
            _ => send_all_built(client, out, name, &images, self.has_mixed_architectures).await?,
        };
        // Remember whether Docker could export an OCI layout, so that the next build need not ask.
        let is_from_layout = images.iter().any(|image| image.layout.is_some());
        Ok(Sent { digest, source: ids, is_from_layout, used_images: Some(used), ..new_record })
    }

    /// Writes the records to the project folder. Drops those of images that are neither in the
    /// cluster (`pushed`) nor in the `plan`.
    fn save(
        &mut self,
        context: &Context,
        project: &ProjectName,
        plan: &v1::PlanReply,
        pushed: &BTreeMap<String, String>,
    ) -> Result<(), Failure> {
        let is_planned = |name: &str| {
            plan.local_images.iter().any(|local_name| project.image_name(local_name) == name)
        };
        self.records.retain(|name, _| pushed.contains_key(name) || is_planned(name));
        context.write_json(SENT, &self.records)
    }
}

/// Pushes the archive at `path` as the image `name`, unless the `last` record shows that it has
/// been sent already. Returns the image's record.
async fn send_archive_if_changed(
    client: &mut Client,
    out: Out,
    name: &str,
    path: &Path,
    last: Option<&Sent>,
) -> Result<Sent, Failure> {
    let id = archive_id(path).map_err(|error| unreadable(path, &error))?;
    if let Some(last) = last
        && last.source == id
    {
        return Ok(last.clone());
    }
    let digest = send_file(client, out, name, path).await?;
    Ok(Sent { digest, source: id, ..Sent::default() })
}

/// What a build on a node needs besides its recipe.
struct NodeJob<'a> {
    project: &'a ProjectName,
    /// The cluster's report on how it can build.
    planned: &'a PlannedBuilds,
    may_use_root: bool,
}

impl NodeJob<'_> {
    /// Builds `recipe`, and returns `record`, the image's entry for `.disco/images`, with the new
    /// digest. `last` is the entry of the previous build. Returns `None` if the node can build only
    /// as root, which is not allowed.
    ///
    /// The first attempt may send only the part of the context that the Dockerfile seems to need
    /// (`context_patterns`). If that is not enough, a second attempt sends the whole context.
    async fn run(
        self,
        client: &mut Client,
        out: Out,
        mut recipe: BuildRecipe<'_>,
        mut record: Sent,
        last: Option<&Sent>,
    ) -> Result<Option<Sent>, Failure> {
        let NodeJob { project, planned, may_use_root } = self;
        loop {
            match node_builder::build(client, out, project, &recipe, planned, may_use_root).await? {
                NodeBuild::Done(digest) => return Ok(Some(Sent { digest, ..record })),
                NodeBuild::NeedsRoot => return Ok(None),
                NodeBuild::NeedsWholeContext => {
                    // Drop the filter, and hash the sources again.
                    recipe.widen();
                    record = Sent::before_build(&recipe, last, out);
                }
            }
        }
    }
}

/// Pushes the `images` of one build under `name`, one for each architecture. Returns the digest
/// that the name has after the last push.
async fn send_all_built(
    client: &mut Client,
    out: Out,
    name: &str,
    images: &[BuiltImage],
    is_multi_architecture: bool,
) -> Result<String, Failure> {
    let mut digest = String::new();
    for image in images {
        let adds_to_image = is_multi_architecture.then_some(digest);
        digest = send_built(client, out, name, image, adds_to_image).await?;
    }
    Ok(digest)
}

/// Pushes a locally built image under `name`, and returns its digest in the cluster. The data comes
/// from the image's OCI layout if it has one, and otherwise from a command like `docker save`.
///
/// `adds_to_image` is `None` for an ordinary image. A multi-architecture image is pushed one
/// architecture at a time. The first push passes `Some("")` to start the image. Each later push
/// passes the digest that the previous push returned, to add to that image.
async fn send_built(
    client: &mut Client,
    out: Out,
    name: &str,
    image: &BuiltImage,
    adds_to_image: Option<String>,
) -> Result<String, Failure> {
    let read_failure =
        || Failure::negative(format!("cannot read the image {name} from its builder"));
    if let Some(layout) = &image.layout {
        let file = Archive::file(layout).map_err(|e| read_failure().caused_by(&e))?;
        let archive = Archive::of(file).await.map_err(|e| read_failure().caused_by(&e))?;
        let archive = archive.ok_or_else(read_failure)?.added_to_image(adds_to_image);
        return Ok(archive.send(client, out, name).await?.digest);
    }
    let mut save_process = image
        .save()
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|e| read_failure().caused_by(&e))?;
    let output =
        File::from(OwnedFd::from(save_process.stdout.take().expect("the stream is a pipe")));
    // `Archive::of` returns `None` if the output is empty, which means that the builder has failed.
    let sent = match Archive::of(output).await.map_err(|e| read_failure().caused_by(&e))? {
        Some(archive) => {
            archive.added_to_image(adds_to_image).send(client, out, name).await.map(Some)
        }
        None => Ok(None),
    };
    // If the archive was not read to its end, the program gets SIGPIPE and ends, too.
    let status = smol::unblock(move || save_process.wait())
        .await
        .map_err(|e| read_failure().caused_by(&e))?;
    sent?
        .map(|pushed| pushed.digest)
        .ok_or_else(|| read_failure().because(format!("the builder failed with {status}")))
}
