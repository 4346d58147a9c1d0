//! `disco pull`: looks up the tags of services, and lets the cluster remember them. As with Compose,
//! nothing restarts before the next `up`.

use super::{images, prepare};
use crate::{
    args::GlobalFlags,
    cluster::taken_over,
    commands::{projects::selection, session::ClusterSession},
    folder::{
        context::Context,
        modules::{Draft, ENTRY, Modules},
    },
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        names::shown,
        out::Out,
        text::plain,
    },
};
use disco_model::{projects::scope::PullPolicy, services::image::full_name};
use proto::{
    Spawner,
    v1::{self, project_write::Change},
};
use serde_json::json;
use std::collections::BTreeMap;

pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    typed: &[String],
    is_quiet: bool,
) -> Result<Exit, Failure> {
    let mut global = global.clone();
    global.compose.adjustments.named.extend_from_slice(typed);
    let context = Context::new(&global)?;
    if context.is_for_machine() && context.node.is_none() && context.call.directory.is_some() {
        prepare::cluster(&global, out, spawner, Default::default(), false).await?;
    }

    let mut session = ClusterSession::open(&global, out, spawner)?;
    let project = session.project()?;
    let has_files = Modules::are_there(&session.context) || session.context.call.project.is_some();
    let mut declared = if has_files && session.is_about_folder() {
        Draft::new(Modules::collect(&session.context)?)
    } else {
        Draft::default()
    };
    declared.scope.only =
        typed.iter().map(|name| declared.modules.service(name)).collect::<Result<_, _>>()?;
    if !is_quiet {
        images::warn_of_builds(&declared, out);
    }

    let status = selection::status(&mut session, &[], false).await?;
    let mut services = status.services.clone();
    services.retain(|service| declared.concerns(&project.short_name(&service.name)));
    // Only a service of the Compose files may be absent.
    let others = Vec::from_iter(
        declared.scope.only.iter().filter(|it| !declared.modules.needs.contains_key(*it)).cloned(),
    );
    if !others.is_empty() {
        services.extend(selection::status(&mut session, &others, false).await?.services);
    }
    let (found, exit) = look_up_all(&mut session, &status.cluster, &declared, &services).await?;

    // A deploy certificate may not release the images of `disco from-docker`. Try that first, so
    // that the refusal changes nothing.
    taken_over::release_images(&mut session.client, &project, &found).await?;

    let is_pushed = |name: &str| status.images.iter().any(|image| image.name == full_name(name));
    let pulled =
        found.iter().filter(|(service, image)| project.owns(service) && !is_pushed(&image.name));
    let pulled = v1::PulledImages {
        images: pulled.map(|(_, image)| (image.name.clone(), image.digest.clone())).collect(),
    };
    if !pulled.images.is_empty() && selection::must_know(&status, "pull").is_ok() {
        let written = session.client.change(&project, Change::ImagesPulled(pulled)).await;
        written.context("cannot keep the images for the next `disco up`")?;
    }

    let mut document = Vec::new();
    for (name, newest) in found {
        let words = match newest.is_new {
            false => "is unchanged",
            true if services.iter().any(|service| service.name == name) => {
                "has a newer version, which `disco up` fetches and runs"
            }
            true => "is found; `disco up` fetches and runs it",
        };
        if !is_quiet {
            out.say(format!("{}: {} {words}", shown(&name), plain(&newest.name)));
        }
        document.push(json!({ "service": name, "image": newest.name, "digest": newest.digest, "newer": newest.is_new }));
    }

    if out.json {
        out.document(&document.into())?;
    } else if document.is_empty() && exit == Exit::Done && !is_quiet {
        out.say("no service has an image to pull");
    }
    Ok(exit)
}

/// Looks up the newest image of each service, keyed by the service's full name. This includes tags
/// in the Compose file that are not deployed yet. If such a tag is not found, the other lookups
/// continue and the exit code reports the failure.
async fn look_up_all(
    session: &mut ClusterSession,
    cluster: &str,
    declared: &Draft,
    services: &[v1::Service],
) -> Result<(BTreeMap<String, v1::NewestImageReply>, Exit), Failure> {
    let project = session.project()?;
    let is_pulled = |name: &str| {
        !name.is_empty() && declared.scope.pull_policy(name) != Some(PullPolicy::Never)
    };
    let mut failed = Vec::new();
    let mut found = BTreeMap::new();

    // First look up the tags in the Compose files that differ from the deployed ones.
    for image in declared.concerned_images().filter(|image| !declared.is_built(&image.service)) {
        let full = project.full_name(&image.service);
        let runs = services.iter().find(|service| service.name == full).map(|it| &it.image_name);
        let Some(name) = image.name.as_ref().filter(|name| is_pulled(name) && runs != Some(name))
        else {
            continue;
        };
        match look_up(session, cluster, &image.service, name).await {
            Ok(digest) => {
                _ = found
                    .insert(full, v1::NewestImageReply { name: name.clone(), digest, is_new: true })
            }
            // A build can stand in.
            Err(failure) if declared.modules.needs[&image.service].builds => {
                session.out.say(format!("warning: {}", failure.in_one_line()));
            }
            Err(_) if is_replaced(session, declared, name).await? => {}
            Err(failure) => {
                session.out.say(format!("error: {}", failure.in_one_line()));
                session.out.say(
                    "hint: if the image is in no registry, set `pull_policy: never` to skip it",
                );
                failed.push(full);
            }
        }
    }

    // Then look up the deployed tags of the remaining services.
    for v1::Service { name, image_name, .. } in services {
        if is_pulled(image_name) && !found.contains_key(name) && !failed.contains(name) {
            let cannot = format!("cannot check for a newer image of `{name}`");
            let newest = session.client.newest_image(name).await.context(&cannot)?;
            found.insert(name.clone(), newest);
        }
    }
    Ok((found, if failed.is_empty() { Exit::Done } else { Exit::No }))
}

/// Whether cluster.js gives another image to the services that have this one in their Compose file.
async fn is_replaced(
    session: &mut ClusterSession,
    declared: &Draft,
    name: &str,
) -> Result<bool, Failure> {
    let request = declared.request(&session.project()?);
    let planned = session.client.plan(request).await.context("cannot pull")?;
    Ok(planned.error.is_empty() && !planned.images.contains_key(name))
}

/// Returns the digest of a tag that no service runs. It requests a plan for this image alone, so
/// the lookup uses the project's registry login and is unaffected by other errors in the folder.
async fn look_up(
    session: &mut ClusterSession,
    cluster: &str,
    service: &str,
    name: &str,
) -> Result<String, Failure> {
    let project = session.project()?;
    let call = format!(
        "cluster.service({}, {})",
        json!(service),
        json!({ "image": name, "image_volumes": false })
    );
    let mut script = format!("export function configure(cluster) {{ {call} }}\n");
    if project.is_first() {
        // The first project needs an init() that returns this cluster. Any provider will do,
        // because the plan is never applied.
        script += &format!(
            "export async function init() {{
               const provider = await LocalProvider.init({{ name: 'local' }});
               return new Cluster({{ name: {}, provider }});
             }}\n",
            json!(cluster)
        );
    } else {
        script += &format!("export const project = \"{project}\";\n");
    }

    let mut draft = Draft::default();
    draft.modules.texts.insert(ENTRY.into(), script);
    draft.scope.pull_policies.insert(name.into(), PullPolicy::Always);
    let cannot = format!("cannot pull {name}");
    let planned = session.client.plan(draft.request(&project)).await;
    let mut planned = planned.context(&cannot)?;
    planned.images.remove(name).ok_or_else(|| Failure::negative(cannot).because(planned.error))
}
