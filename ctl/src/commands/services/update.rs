//! `disco service update`: makes each service run the image that its image name currently refers
//! to. From time to time, a registry points a name like `nginx:1` at a newer image.

use crate::{
    cluster::rollout,
    commands::session::ClusterSession,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        progress::Progress,
        text::plain,
    },
};
use proto::v1::{self, write_request::Op};
use serde_json::{Value, json};

/// Looks up the newest image of each service, and updates those that have a newer one. `services`
/// are full names, and each service must have an image.
pub async fn run(
    mut session: ClusterSession,
    services: Vec<String>,
    wait: bool,
) -> Result<Exit, Failure> {
    let mut updated = Vec::new();
    let mut writes = Vec::new();
    let mut document = Vec::new();
    for name in services {
        let cannot = format!("cannot update service `{name}`");
        let newest = session.client.newest_image(&name).await.context(&cannot)?;
        document.push(shown(&name, &newest));
        if !newest.is_new {
            session.out.say(format!("{name}: {} is unchanged", plain(&newest.name)));
            continue;
        }
        writes.push(Op::ServiceImage(v1::ServiceImage {
            service: name.clone(),
            name: newest.name.clone(),
            digest: newest.digest,
        }));
        session.out.say(format!("{name}: found a newer {}", plain(&newest.name)));
        updated.push(name);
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

fn shown(service: &str, newest: &v1::NewestImageReply) -> Value {
    json!({ "service": service, "image": newest.name, "digest": newest.digest, "updated": newest.is_new })
}
