//! `disco events [-f]`: prints what has happened in the cluster.

use crate::{
    cluster::{client::mismatched, watcher::Watcher},
    commands::session::ClusterSession,
    render::{json, status::event_line},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::now_ms,
    },
};
use disco_model::{base::limits, event, projects::project::ProjectName};
use proto::v1::{self, read_reply, read_request};

const CANNOT: &str = "cannot show the events";
/// All that a cluster keeps.
const PAGE: u32 = (limits::EVENTS_KEPT + limits::OLDER_EVENTS_KEPT) as u32;

fn question(after: u64) -> read_request::Query {
    read_request::Query::Events(v1::EventsQuery { after, limit: PAGE })
}

pub async fn run(
    mut session: ClusterSession,
    all: bool,
    follow: bool,
    stale: bool,
) -> Result<Exit, Failure> {
    let project = if all { None } else { Some(session.project()?) };
    let mut last = 0;
    let answer = session.client.read(stale, question(last)).await.context(CANNOT)?;
    print(&session, project.as_ref(), answer, &mut last)?;
    if !follow {
        return Ok(Exit::Done);
    }
    let mut watcher = Watcher::new(stale, question(last)).after_first_answer();
    loop {
        let answer = watcher.next(&mut session.client, session.out).await.context(CANNOT)?;
        let many = print(&session, project.as_ref(), answer, &mut last)?;
        // Each answer contains the events that follow the id in the request. Renew the request
        // with a later id before the answers grow long.
        if many >= limits::EVENTS_KEPT / 2 {
            watcher.ask(question(last));
        }
    }
}

/// Prints the events that are newer than `last` and concern `project` or the whole cluster. If
/// `project` is `None`, prints the events of all projects. Returns how many events the answer had.
fn print(
    session: &ClusterSession,
    project: Option<&ProjectName>,
    answer: read_reply::Result,
    last: &mut u64,
) -> Result<usize, Failure> {
    let read_reply::Result::Events(v1::Events { events }) = answer else {
        return Err(mismatched().failure(CANNOT));
    };
    let is_meant =
        |event: &v1::Event| match (project, event::project_of(&event.name, &event.subject)) {
            (Some(project), Some(of)) => {
                *project == of || project.is_first() && event::is_also_for_first(&event.name)
            }
            _ => true,
        };
    let newest = events.iter().map(|e| e.id).max().unwrap_or(0).max(*last);
    // Gaps are normal in the first answer. Later, they mean that this reader was too far behind.
    let new = events.iter().filter(|event| event.id > *last).count() as u64;
    let missed = (newest - *last).saturating_sub(new);
    if *last > 0 && missed > 0 {
        session.out.say(format!("warning: {missed} events were deleted before they were read"));
    }
    for event in events.iter().filter(|event| event.id > *last && is_meant(event)) {
        if session.out.json {
            session.out.line(&json::event(event))?;
        } else {
            session.out.data(event_line(event, now_ms(), session.out.paint) + "\n")?;
        }
    }
    *last = newest;
    Ok(events.len())
}
