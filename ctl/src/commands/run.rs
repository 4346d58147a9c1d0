//! `disco run SERVICE [COMMAND…]`: runs a program in a new task of a service, and removes the task afterwards.
//!
//! The cluster chooses a node for the task, as it does for any other task. The program itself runs in the environment of this task, as with
//! `disco exec`. The task ends when the program has ended, when the connection from `disco` closes, or if no program is started within a
//! minute.

use super::{exec, service::find, session::ClusterSession};
use crate::{
    cluster::status_watch::StatusWatch,
    terminal::{
        message::{Exit, Failure},
        meter::Meter,
        progress::Progress,
        text::plain,
    },
};
use disco_model::service::single_name;
use proto::v1::{self, write_request::Op};

pub async fn run(mut session: ClusterSession, service: &str, command: Vec<String>, terminal: bool) -> Result<Exit, Failure> {
    let service = session.service_name(service).await?;
    let cannot = format!("cannot run a program with service `{service}`");
    let status = session.client.status(false).await.map_err(|e| e.failure(cannot.as_str()))?;
    session.remember(&status).await;
    find(&status.services, &service)?;
    let op = Op::ServiceRun(v1::ServiceName { name: service.clone() });
    let reply = session.client.write(op).await.map_err(|e| e.failure(cannot.as_str()))?;
    let name = single_name(&service, reply.index);
    if let Err(failure) = until_started(&mut session, &name, &cannot).await {
        // Best effort: the cluster also removes the task by itself, but later.
        let _ = session.client.write(Op::ServiceRemove(v1::ServiceName { name })).await;
        return Err(failure);
    }
    exec::attach(session, name, command, terminal, None, &cannot).await
}

async fn until_started(session: &mut ClusterSession, name: &str, cannot: &str) -> Result<(), Failure> {
    let (progress, mut told) = (Progress::new(session.out), String::new());
    let mut watch = StatusWatch::default();
    let meter = Meter::default();
    loop {
        let status = watch.next(&mut session.client).await.map_err(|e| e.failure(cannot))?;
        let Some(service) = status.services.iter().find(|service| service.name == name) else {
            return Err(Failure::negative(cannot).because(if told.is_empty() { "its task has ended".to_owned() } else { told }));
        };
        let task = service.tasks.iter().find(|task| task.wanted);
        if task.is_some_and(|task| task.pid != 0) {
            return Ok(());
        }
        if let Some(why) = service.unplaced.first() {
            return Err(Failure::negative(cannot).because(plain(why)));
        }
        let news = match task {
            Some(v1::Task { fetched: Some(percent), .. }) => format!("the node fetches the image: {percent} %"),
            Some(task) => plain(&task.last_error),
            None => String::new(),
        };
        if !news.is_empty() && news != told {
            progress.line(&news);
            told = news;
        }
        if let Some(percent) = task.and_then(|task| task.fetched) {
            meter.show(&format!("fetching {}", service.image_name), Some((percent.into(), 100)));
        }
    }
}
