//! `disco pull`: says which services have a newer image. As with Compose, nothing restarts before
//! the next `up`.

use crate::commands::projects::selection;
use crate::{
    commands::session::ClusterSession,
    terminal::{
        message::{Exit, Failure},
        text::plain,
    },
};
use serde_json::json;

pub async fn run(mut session: ClusterSession, typed: &[String]) -> Result<Exit, Failure> {
    let status = selection::status(&mut session, typed, false).await?;
    let mut document = Vec::new();
    for name in status
        .services
        .iter()
        .filter(|service| !service.image_name.is_empty())
        .map(|service| &service.name)
    {
        let newest = session
            .client
            .newest_image(name)
            .await
            .map_err(|e| e.failure(format!("cannot look for a newer image of `{name}`")))?;
        let found = if newest.is_new {
            "has a newer version, which `disco up` fetches and runs"
        } else {
            "is unchanged"
        };
        session.out.say(format!("{name}: {} {found}", plain(&newest.name)));
        document.push(json!({ "service": name, "image": newest.name, "digest": newest.digest, "newer": newest.is_new }));
    }
    if session.out.json {
        session.out.document(&document.into())?;
    } else if document.is_empty() {
        session
            .out
            .say("no service runs an image; `disco up` fetches the newest images for new services");
    }
    Ok(Exit::Done)
}
