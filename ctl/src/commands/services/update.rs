//! `disco service update`: makes each service run the image that its image name currently refers
//! to. From time to time, a registry points a name like `nginx:1` at a newer image.

use crate::{
    cluster::rollout,
    commands::session::ClusterSession,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        progress::Progress,
        text::plain,
    },
};
use disco_model::projects::project::ProjectName;
use proto::v1::{self, write_request::Op};
use serde_json::{Value, json};

/// Looks up the newest image of each service, and updates those that have a newer one. Each service
/// must have an image.
///
/// `is_all` means that the user has named no service, as in a cron job. The images that a pull
/// policy keeps then stay, and an image that was rolled back is not installed again.
pub async fn run(
    mut session: ClusterSession,
    status: &v1::Status,
    services: &[&v1::Service],
    is_all: bool,
    wait: bool,
) -> Result<Exit, Failure> {
    let mut updated = Vec::new();
    let mut writes = Vec::new();
    let mut document = Vec::new();
    for service in services {
        let (name, tag) = (&service.name, plain(&service.image_name));
        let way_on = format!("`disco service update {name}` updates it anyway");
        if is_all && service.keeps_image {
            document.push(shown(service, &service.image_digest, false));
            session.out.say(format!("{name}: its `pull_policy` keeps {tag}; {way_on}"));
            continue;
        }

        let cannot = format!("cannot update service `{name}`");
        let newest = session.client.newest_image(name).await.context(&cannot)?;
        let was_rolled_back = is_all && newest.digest == service.rolled_back_digest;
        document.push(shown(service, &newest.digest, newest.is_new && !was_rolled_back));
        if !newest.is_new {
            session.out.say(format!("{name}: {tag} is unchanged"));
        } else if was_rolled_back {
            session.out.say(format!("{name}: the newest {tag} was rolled back; {way_on}"));
        } else {
            session.out.say(format!("{name}: found a newer {tag}"));
            if !is_all {
                mention_shared_tag(session.out, status, service);
            }
            let v1::NewestImageReply { name: image, digest, .. } = newest;
            let change = v1::ServiceImage { service: name.clone(), name: image, digest };
            writes.push(Op::ServiceImage(change));
            updated.push(name.clone());
        }
    }

    let cannot = format!("cannot update service `{}`", updated.join("`, `"));
    session.client.write_all(writes).await.context(&cannot)?;
    if wait && !updated.is_empty() {
        let progress = Progress::new(session.out);
        rollout::until_rolled(&mut session.client, &updated, |words| progress.line(words)).await?;
    }

    if session.out.json {
        session.out.document(&Value::Array(document))?;
    }
    Ok(Exit::Done)
}

/// Names the other services of the project that have the tag of `service`. They do not get its new
/// image now, but a deploy gives all services of a tag the same one.
fn mention_shared_tag(out: Out, status: &v1::Status, service: &v1::Service) {
    let project = ProjectName::from_full_name(&service.name);
    let others = rollout::scope::declared(status, &project)
        .filter(|other| other.name != service.name && other.image_name == service.image_name);
    let others = Vec::from_iter(others.map(|other| other.name.as_str()));
    if !others.is_empty() {
        out.say(format!(
            "{}: shares its tag with {}; the next deploy gives them all the same image",
            service.name,
            others.join(", ")
        ));
    }
}

fn shown(service: &v1::Service, digest: &str, is_updated: bool) -> Value {
    json!({ "service": service.name, "image": service.image_name, "digest": digest, "updated": is_updated })
}
