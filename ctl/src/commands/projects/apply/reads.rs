//! Lists the reads that each phase of a deploy makes, so that the client can send them in one round
//! trip (`Client::ensure_read_group`). A read that is missing here only costs a further round trip.

use crate::{
    cluster::{
        client::{Client, projects::query},
        taken_over,
    },
    commands::session::ClusterSession,
    folder::modules::Modules,
};
use disco_model::projects::project::ProjectName;
use proto::v1::{self, project_read::Query, read_request};

/// If a version's files are larger than this in total, they get a request of their own. On a slow
/// link, they would otherwise make the other reads of the group time out.
const GROUPED_FILES_BYTES_MAX: usize = 64 * 1024;

/// Groups the reads that a command makes until its plan is complete. Call this before the command
/// reads the folder's modules. If the project cannot be determined, that step reports the error.
pub fn group_planning_reads(session: &mut ClusterSession) {
    if let Ok(project) = session.project() {
        session.client.ensure_read_group(project_state(&project));
    }
}

/// Drops the client's cached replies, so that the project's state is fetched again.
pub(super) fn refresh_project_state(client: &mut Client, project: &ProjectName) {
    client.end_read_group();
    client.ensure_read_group(project_state(project));
}

/// Returns the queries that a deploy makes just before it stores a new version of the project, to
/// verify that nobody else has changed the project since the plan was made.
///
/// `modules` are the scripts and Compose files to be deployed. If they seem to be the same as those
/// of the running version, `repeated_version` is that version's number. The deploy will then
/// download its files to compare them, so that query is included too, unless the files are large.
pub(super) fn before_storing(
    project: &ProjectName,
    modules: &Modules,
    repeated_version: Option<u32>,
) -> Vec<read_request::Query> {
    let mut queries = project_state(project);
    if let Some(number) = repeated_version {
        let text_bytes: usize = modules.texts.values().map(String::len).sum();
        let source_bytes = modules.sources.packed().unwrap_or_default().len();
        if text_bytes + source_bytes <= GROUPED_FILES_BYTES_MAX {
            queries.push(query(project, Query::VersionFiles(number)));
        }
    }
    queries
}

/// Returns the queries that a deploy makes after it has stored a version, to update the records of
/// stacks that came from Docker and to mark the version as seen by this folder.
pub(super) fn after_storing(project: &ProjectName) -> Vec<read_request::Query> {
    vec![
        query(project, Query::KvList(taken_over::first_page())),
        query(project, Query::History(v1::HistoryQuery {})),
    ]
}

/// Returns the queries that planning needs: the cluster's status, and the project's Compose
/// variables, records of stacks that came from Docker, and version history.
pub(super) fn project_state(project: &ProjectName) -> Vec<read_request::Query> {
    vec![
        read_request::Query::Status(v1::StatusQuery {}),
        query(project, Query::Variables(v1::Done {})),
        query(project, Query::KvList(taken_over::first_page())),
        query(project, Query::History(v1::HistoryQuery {})),
    ]
}
