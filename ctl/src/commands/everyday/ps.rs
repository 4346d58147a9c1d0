//! `disco ps`: lists tasks.

use super::chosen;
use crate::{
    commands::{session::ClusterSession, status::public},
    render::{json, services::task_list},
    terminal::{
        message::{Exit, Failure},
        text::plain,
    },
};

pub async fn run(session: &mut ClusterSession, typed: &[String], quiet: bool, stale: bool) -> Result<Exit, Failure> {
    let (status, out) = (chosen::status(session, typed, stale).await?, session.out);
    if out.json {
        out.document(&status.services.iter().map(json::service).collect())?;
    } else if quiet {
        out.data(status.services.iter().flat_map(|service| &service.tasks).map(|task| plain(&task.id) + "\n").collect::<String>())?;
    } else {
        // An address depends on which other services are public.
        let whole = session.client.status(stale).await.map_err(|e| e.failure("cannot list the services"))?;
        let addresses = public(session, &whole).await.only(&chosen::names(&status)).screen(None, out.paint);
        out.data(task_list(&status.services, &status.nodes, &session.project()?, out.paint) + &addresses)?;
    }
    Ok(Exit::Done)
}
