//! Packs a project into a machine image (such as a VM image), so that the cluster which boots from
//! it deploys the project by itself. The pack holds the scripts, the mounted files and the locally
//! made container images.

use super::unwritable;
use crate::{
    cluster::{local_files::LocalFiles, local_images},
    folder::{
        context::Context,
        modules::{self, Draft, Modules},
    },
    review::guards,
    terminal::{message::Failure, out::Out, text::plain},
};
use disco_core::logic::plan::check_first_project;
use disco_model::{
    cluster::settings::BelowMin,
    machines::node_image::CONTENTS,
    projects::{project::ProjectName, script::Declaration},
    volumes::{local_files, local_volumes::VolumeRoots},
};
use disco_script::{Declarations, HostOps, ProjectContext, ScriptHost, ScriptOptions};
use proto::{Message as _, v1};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::Path,
    pin::Pin,
};

/// The project's scripts, and what they declare when they run against a new, empty cluster.
pub struct EvaluatedProject {
    /// The cluster's name.
    pub name: String,
    draft: Draft,
    declared: Declarations,
}

impl EvaluatedProject {
    /// Runs cluster.js against an empty cluster. `cluster` is the cluster's name, unless cluster.js
    /// sets one.
    ///
    /// Normally the leader evaluates that script, but this cluster does not exist yet. So this is a
    /// dry run, which may neither start programs nor make HTTP requests.
    pub async fn of(
        context: &Context,
        out: Out,
        cluster: &str,
    ) -> Result<EvaluatedProject, Failure> {
        let draft = Draft::new(Modules::collect(context)?);
        // A new cluster starts with its unnamed default project, called its first project, so the
        // script must not declare a project name.
        if !modules::project(context)?.is_first() {
            return Err(Failure::negative("an image carries the first project of its cluster")
                .hint("remove `export const project` from cluster.js"));
        }
        draft.modules.warn(out);
        // Fail if a service asks for a security restriction that Disco would not enforce.
        guards::check_protections(&draft)?;

        let cluster_and_project =
            ProjectContext { cluster: cluster.to_owned(), project: String::new() };
        let mut host = ScriptHost::for_cluster(ScriptOptions {
            // Only collect the declarations, and refuse calls with real effects.
            dry_run: true,
            environment: Some(Default::default()),
            project_context: Some(cluster_and_project),
            ..ScriptOptions::new(disco_script::Modules::Memory(draft.modules.texts.clone()))
        });
        let (name, declared) = host
            .plan(&EmptyCluster)
            .await
            .map_err(|e| Failure::negative("the script failed").caused_by(&e))?;
        let dry_run = EvaluatedProject { name, draft, declared };
        dry_run
            .warnings()
            .iter()
            .for_each(|warning| out.say(format!("warning: {}", plain(warning))));
        Ok(dry_run)
    }

    /// Returns the address at which new machines look for the cluster, if cluster.js sets `seeds`.
    pub fn seeds(&self) -> Option<String> {
        self.declared
            .declaration
            .settings
            .seeds
            .as_ref()
            .map(|seeds| seeds.at.clone())
            .filter(|at| !at.is_empty())
    }

    /// Returns the script's warnings, and adds those that only matter for a machine image.
    fn warnings(&self) -> Vec<String> {
        let declaration = &self.declared.declaration;
        let mut messages = self.declared.warnings.clone();
        // The machine image includes only container images that come from the project folder, as
        // tar files or builds. The nodes must pull all others from a registry.
        let container_images = declaration
            .services
            .values()
            .filter_map(|spec| Some(&spec.container.as_ref()?.image.name));
        let container_images: BTreeSet<String> = container_images.cloned().collect();
        for name in container_images.difference(&declaration.local_images()) {
            messages.push(format!(
                "the nodes must fetch {name}: an image carries only archives and builds of this \
                 folder"
            ));
        }
        // Machines boot one by one, and by default, services do not wait for `min_nodes` of them.
        let needs_several_nodes = declaration.settings.min_nodes > Some(1);
        // `Keep`, the default, keeps services running while there are too few nodes.
        let runs_with_fewer = matches!(declaration.settings.below_min, None | Some(BelowMin::Keep));
        if needs_several_nodes && runs_with_fewer {
            messages.push(
                "the services start on the first node; with `below_min: \"stop\"` they wait for \
                 `min_nodes`"
                    .into(),
            );
        }
        messages
    }

    /// Packs the project's scripts, mounted files and container images into `folder`, which is
    /// replaced only once everything is written.
    ///
    /// Container images are built for `architecture`. `admin` is the request that registers the
    /// user as an administrator of the cluster that will boot from the machine image.
    pub async fn pack(
        self,
        context: &Context,
        out: Out,
        folder: &Path,
        architecture: &str,
        admin: Option<v1::IssueAdminRequest>,
    ) -> Result<(), Failure> {
        let EvaluatedProject {
            mut draft, declared: Declarations { declaration, builds, .. }, ..
        } = self;
        let default_project = ProjectName::FIRST;
        let staging = folder.with_extension("new");
        let clear = |path: &Path| if path.exists() { fs::remove_dir_all(path) } else { Ok(()) };
        clear(&staging).and_then(|()| fs::create_dir(&staging)).map_err(unwritable(&staging))?;

        // The archive files are called 0, 1, 2 and so on. `archives` lists their real names.
        let mut archives = Vec::new();
        let mut create_archive = |name: &str| {
            let path = staging.join(archives.len().to_string());
            archives.push(default_project.image_name(name));
            File::create(&path).map_err(unwritable(&path))
        };

        // Pack the mounted files.
        let files =
            LocalFiles::pack(context, out, None, &plan_file_uploads(&declaration), &mut draft)
                .await?;
        validate_project(out, declaration.clone(), &draft)?;
        for (name, packed) in files.archives() {
            packed.write(create_archive(&name)?).map_err(unwritable(&staging))?;
        }

        // Build and save the container images that come from the project folder.
        let plan = v1::PlanReply {
            local_images: declaration.local_images().into_iter().collect(),
            builds: builds.into_iter().collect(),
            architecture: architecture.to_owned(),
            ..Default::default()
        };
        local_images::save(context, out, &draft, &plan, create_archive).await?;

        // Write the index file, with the scripts and secrets, and move everything into place.
        let v1::PlanRequest { files, secrets, .. } = draft.request(&default_project);
        let contents = v1::CarriedProject {
            version: Some(v1::Apply { files, secrets, ..Default::default() }),
            archives,
            admin,
        };
        fs::write(staging.join(CONTENTS), contents.encode_to_vec())
            .map_err(unwritable(&staging))?;
        clear(folder).and_then(|()| fs::rename(&staging, folder)).map_err(unwritable(folder))
    }
}

/// Validates the project as the cluster would. The first machine that boots deploys it unattended,
/// so an error would go unnoticed there.
///
/// `declaration` is what the project's script has declared. `draft` is the upload, and must already
/// list the packed files.
fn validate_project(out: Out, mut declaration: Declaration, draft: &Draft) -> Result<(), Failure> {
    let refused = |reason: String| {
        Failure::negative("the cluster would refuse this project").because(plain(&reason))
    };
    let default_project = ProjectName::FIRST;
    let file_list = draft.files.clone();
    let packed_secrets = draft.request(&default_project).secrets;

    // Check that each mount like `./site:/srv` has its packed files. The new cluster has no volumes
    // yet, and no service that fails over.
    let existing_volumes = Default::default();
    let services_with_failover = BTreeSet::new();
    file_list
        .resolve(&mut declaration.services, Some(&existing_volumes), &services_with_failover)
        .map_err(|reason| refused(reason.into()))?;

    // Warn of the secrets that are neither packed nor generated by the cluster.
    let needed: BTreeSet<&str> = declaration
        .services
        .values()
        .flat_map(|spec| spec.secrets())
        .filter(|name| !declaration.generates(name))
        .collect();
    for name in needed {
        if packed_secrets.iter().all(|secret| secret.name != name) {
            out.say(format!(
                "warning: the image lacks the secret `{name}`, so its services wait for `disco \
                 secret set {name}`"
            ));
        }
    }

    // Run the checks that the leader of a new cluster would run.
    let warnings = check_first_project(declaration).map_err(|error| refused(error.to_string()))?;
    for warning in &warnings {
        out.say(format!("warning: {}", plain(warning)));
    }
    Ok(())
}

/// Lists the paths in the project folder that services mount, like `./site`, and says for each
/// whether services may write there. The list has the form of a leader's reply (`PlanReply`), so
/// that the ordinary upload code can use it.
fn plan_file_uploads(declaration: &Declaration) -> v1::PlanReply {
    let specs = || declaration.services.values();

    let writable_paths = local_files::written(specs());
    // A folder that is mounted writable becomes a volume. So a path also counts as writable if it
    // lies in such a folder: `./data/media` is part of the volume for `./data`.
    let existing_volumes = Default::default();
    let volume_folders = VolumeRoots::new(specs(), &existing_volumes);
    let request_for = |path: String| {
        // `locate` returns `Some` if the path lies in one of those folders, whatever `is_file` is.
        let is_file = false;
        let is_writable =
            writable_paths.contains(&path) || volume_folders.locate(&path, is_file).is_some();
        // `written` means that services may write there. A new cluster has no volumes yet.
        v1::WantedFiles { written: is_writable, has_volume: false, path, earlier: None }
    };

    // Nothing has been uploaded yet, so `missing_files` returns all mounted paths.
    v1::PlanReply {
        local_files: declaration.missing_files().into_iter().map(request_for).collect(),
        ..Default::default()
    }
}

/// Answers the script's queries as a cluster without nodes and services would.
struct EmptyCluster;

impl HostOps for EmptyCluster {
    fn call<'a>(
        &'a self,
        op: &'a str,
        _: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>> {
        Box::pin(std::future::ready(Ok(if matches!(op, "cluster.nodes" | "cluster.services") {
            json!([])
        } else {
            Value::Null
        })))
    }

    fn console(&self, _: &str, _: &str) {}
}
