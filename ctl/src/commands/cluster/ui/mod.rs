//! `disco ui`: shows the projects and the cluster in the user's browser.
//!
//! This process reads the cluster's state and serves one page, so the nodes need no web server.

mod assets;
mod browser;
mod graphs;
mod history;
mod logs;
mod projects;

use super::losses;
use crate::{
    cluster::client::{CallError, Client, random},
    commands::{
        network::link,
        projects::{deploy, history as versions},
        session::ClusterSession,
    },
    folder::context::Context,
    render::{json, public::PublicSection, volumes},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::now_ms,
    },
    web::{self, Answer, Handler, answer, text},
};
use browser::Redirect;
use disco_model::projects::project::ProjectName;
use history::History;
use hyper::http::StatusCode;
use projects::Details;
use proto::{Spawner, v1, wire::usage};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

const CANNOT_SHOW: &str = "cannot show the cluster";
const EVERY: Duration = Duration::from_secs(2);

/// Runs `disco ui`: serves the page on `port` of localhost until interrupted, and refreshes its
/// data every two seconds. The URL has a random part, which keeps out this machine's other users.
pub async fn run(
    mut session: ClusterSession,
    spawner: &Spawner,
    port: u16,
    opens_browser: bool,
) -> Result<Exit, Failure> {
    let listener = web::listen(([127, 0, 0, 1], port).into()).context(CANNOT_SHOW)?;
    let address = listener
        .get_ref()
        .local_addr()
        .map_err(|error| Failure::error(CANNOT_SHOW).because(error.to_string()))?;

    let site = Arc::new(Ui {
        secret: format!("{:016x}{:016x}", random(), random()),
        context: session.context.clone(),
        spawner: spawner.clone(),
        command_prefix: projects::program(&session.context),
        cluster: Mutex::default(),
        logs: logs::LogViews::default(),
        redirect_file: Mutex::default(),
    });
    site.read_status(&mut session).await.context(CANNOT_SHOW)?;
    crate::cluster::client::feature_level::check(&site.cluster().status)?;
    site.read_details(&mut session.client).await;

    let url = format!("http://{address}/{}/", site.secret);
    if session.out.json {
        session.out.line(&json!({ "url": url }))?;
    } else {
        session.out.data(format!("{url}\n"))?;
        session.out.say("this page shows the cluster until you press Ctrl-C");
    }
    if opens_browser && !session.out.json {
        // The browser may be started with a temporary file that redirects it to the URL. Keep that
        // file until the page is requested.
        match browser::open(&url) {
            Ok(redirect) => {
                *site.redirect_file.lock().unwrap_or_else(PoisonError::into_inner) = redirect
            }
            Err(error) => session.out.say(format!(
                "warning: cannot open your browser ({error}); open the address yourself"
            )),
        }
    }

    // The details take a request for each project. They follow each status in a loop of their own,
    // because the page takes a late status for a silent cluster.
    let (announce, new_status) = smol::channel::bounded::<Client>(1);
    let statuses = async {
        let mut due = Instant::now() + EVERY;
        loop {
            async_io::Timer::at(due).await;
            due = Instant::now() + EVERY;
            match site.read_status(&mut session).await {
                // If the channel is full, the details are already due.
                Ok(()) => announce.try_send(session.client.fork()).unwrap_or(()),
                Err(error) => site.cluster().error = Some(error.failure(CANNOT_SHOW).in_one_line()),
            }
        }
    };
    let details = async {
        while let Ok(mut client) = new_status.recv().await {
            site.read_details(&mut client).await;
        }
    };
    let polling = futures_lite::future::or(statuses, details);
    futures_lite::future::or(polling, web::serve(listener, spawner, site.clone())).await;
    Ok(Exit::Done)
}

/// What is known about the cluster.
#[derive(Default)]
struct Cluster {
    status: v1::Status,
    usage: v1::UsageReply,
    /// When a status with a leader last arrived. Without a leader, a node only tells what it
    /// remembers, so its status is no newer than this.
    confirmed_ms: Option<u64>,
    /// When each node, by id, has last reported its usage.
    answered_ms: BTreeMap<String, u64>,
    /// The processor times of the previous measurement and of the current measurement (`usage`).
    last_two_samples: Option<(usage::UsageSample, usage::UsageSample)>,
    history: History,
    projects: BTreeMap<ProjectName, Details>,
    /// The notes on what the failure of each node would break. `losses_at` is when they were
    /// fetched.
    losses: Vec<String>,
    losses_at: Option<Instant>,
    /// The error, if the last request to the cluster failed.
    error: Option<String>,
}

impl Cluster {
    /// Stores a new status and usage report, adds a point to the charts, and clears the last error.
    /// `sample` holds the counters of `usage`.
    fn store_status_and_usage(
        &mut self,
        status: v1::Status,
        usage: v1::UsageReply,
        sample: usage::UsageSample,
        now_ms: u64,
    ) {
        if status.leader.is_some() {
            self.confirmed_ms = Some(now_ms);
        }
        let answered = usage.nodes.iter().filter(|node| node.answered);
        self.answered_ms.extend(answered.map(|node| (node.node.clone(), now_ms)));

        let previous = self.last_two_samples.take().map(|(_, last)| last);
        // Processor use is the difference between two measurements, so the first measurement
        // yields no value.
        self.history.add(now_ms, &usage, |name| sample.exact_percent(previous.as_ref()?, name));
        // The page needs a pair of samples, so the very first one is paired with itself.
        let previous = previous.unwrap_or_else(|| usage::UsageSample::of(&usage));
        (self.status, self.usage, self.last_two_samples, self.error) =
            (status, usage, Some((previous, sample)), None);
    }

    /// Builds the JSON that the page polls. It includes only the chart points after `since_ms`,
    /// because the page has the older ones. `program` is the start of the commands that the page
    /// offers for copying.
    fn to_json(&self, since_ms: u64, program: &str) -> Value {
        // Current rates, computed from the last two samples of the counters.
        let usage = self
            .last_two_samples
            .as_ref()
            .map(|(previous, current)| usage::to_json(&self.usage, current, previous));
        // Each node's statistics of the connections between services.
        let links = self
            .usage
            .nodes
            .iter()
            .flat_map(|node| node.links.iter().map(move |counts| link::to_json(node, counts)));
        // The newest backup of each volume.
        let newest_backups: BTreeMap<_, _> = self
            .status
            .volumes
            .iter()
            .map(|volume| (&volume.name, newest_backup(volume, &self.status)))
            .collect();
        let projects = self
            .projects
            .iter()
            .map(|(project, details)| projects::to_json(&self.status, project, details, program));
        json!({
            "now_ms": now_ms(), "error": self.error, "status": json::status(&self.status), "usage": usage,
            "links": links.collect::<Vec<_>>(), "points": self.history.after(since_ms),
            "public": PublicSection::new(&self.status, &self.usage).to_json(), "copied": newest_backups,
            "projects": projects.collect::<Vec<_>>(),
            "confirmed_ms": self.confirmed_ms, "answered_ms": self.answered_ms,
            // The forecast of what each node's failure would break.
            "losses": self.losses,
        })
    }
}

/// Describes a volume's newest backup for the page: its time, its location, and any problem.
fn newest_backup(volume: &v1::Volume, status: &v1::Status) -> Value {
    let newest = volumes::newest_off_node_backup(volume);
    let damaged = newest.filter(|backups| backups.damaged).map(|_| "its backups are damaged");
    let problem =
        volumes::problem(volume).or(damaged).map(str::to_owned).or(volumes::doubt(volume));
    let location = newest.map(|backups| volumes::keeper_of(backups, status));
    json!({ "at_ms": newest.map(|backups| backups.at_ms), "place": location, "problem": problem, "off": volume.left_out, "mirror": volumes::mirror(volume, status) })
}

struct Ui {
    /// The random part of the URL, which other users of this machine do not know.
    secret: String,
    /// The start of the commands that the page offers for copying, such as `disco --dir DIR`.
    command_prefix: String,
    context: Context,
    spawner: Spawner,
    cluster: Mutex<Cluster>,
    logs: logs::LogViews,
    /// The temporary file that redirects the browser to the page. It is deleted once the page has
    /// been requested.
    redirect_file: Mutex<Option<Redirect>>,
}

impl Ui {
    fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the cluster's status and its nodes' usage.
    async fn read_status(&self, session: &mut ClusterSession) -> Result<(), CallError> {
        let status = session.best_status().await?;
        // The nodes measure at once, even if the answer then waits for a silent one.
        let asked_at = Instant::now();
        let usage = session.client.usage().await?;
        let mut sample = usage::UsageSample::of(&usage);
        sample.at = asked_at;
        self.cluster().store_status_and_usage(status, usage, sample, now_ms());
        Ok(())
    }

    /// Reads what the newest status lacks: the details of each project and, from time to time, the
    /// notes on what the failure of each node would break.
    async fn read_details(&self, client: &mut Client) {
        let status = self.cluster().status.clone();
        let mut details_by_project = BTreeMap::new();
        for project in projects::names(&status) {
            let details = self.project_details(client, &status, &project).await;
            details_by_project.insert(project, details);
        }
        self.cluster().projects = details_by_project;

        let is_due = self.cluster().losses_at.is_none_or(|at| at.elapsed() >= losses::REFRESH);
        if is_due {
            let notes = losses::notes(client, &status).await;
            let mut cluster = self.cluster();
            cluster.losses = notes;
            cluster.losses_at = Some(Instant::now());
        }
    }

    /// Returns the versions that have been deployed of `project`, and the state of its deploys from
    /// git.
    async fn project_details(
        &self,
        client: &mut Client,
        status: &v1::Status,
        project: &ProjectName,
    ) -> Details {
        // Read from the leader if there is one. A lagging node could return an outdated list of
        // versions, which would then stay in the cache.
        let allow_stale = status.leader.is_none();
        let mut details = self.cluster().projects.get(project).cloned().unwrap_or_default();
        let key = Some(projects::versions_key(status, project));
        if details.versions_key != key {
            details.versions_error = match versions::read(client, project, allow_stale).await {
                Ok(versions) => {
                    details.versions_key = key;
                    details.versions = versions;
                    None
                }
                Err(failure) => Some(failure.in_one_line()),
            };
        }
        details.git = if projects::is_from_git(status, project) {
            // A stale answer (`true`) will do, because this is read again at each refresh.
            let read = deploy::requests::read(client, project, true).await;
            read.unwrap_or_default()
        } else {
            v1::Deploy::default()
        };
        details
    }

    fn logs(&self, query: &str) -> Answer {
        let connect = || Client::open(&self.context, &self.spawner);
        let status = &self.cluster().status;
        match self.logs.poll(query, status, &self.command_prefix, &self.spawner, connect) {
            Ok(reply) => answer(StatusCode::OK, "application/json", reply.to_string()),
            Err(failure) => text(StatusCode::BAD_GATEWAY, &failure.in_one_line()),
        }
    }
}

impl Handler for Ui {
    /// Routes a request of the browser. Only paths that begin with the URL's secret part are
    /// served.
    async fn answer(&self, path: &str, query: &str) -> Answer {
        let Some(path) =
            path.strip_prefix('/').and_then(|path| path.strip_prefix(self.secret.as_str()))
        else {
            return text(
                StatusCode::NOT_FOUND,
                "the page is at the address that `disco ui` has printed\n",
            );
        };
        let not_found = || text(StatusCode::NOT_FOUND, "there is no such page\n");
        match path {
            "/" => {
                // The browser may have come through a temporary file that redirects to this page.
                // Dropping the value deletes that file.
                self.redirect_file.lock().unwrap_or_else(PoisonError::into_inner).take();
                assets::file("index.html").unwrap_or_else(not_found)
            }
            "/state" => {
                // The query is a time in milliseconds: the page already has the chart points up to
                // then. `command_prefix` begins the commands that the page offers for copying.
                let state =
                    self.cluster().to_json(query.parse().unwrap_or(0), &self.command_prefix);
                answer(StatusCode::OK, "application/json", state.to_string())
            }
            "/logs" => self.logs(query),
            "/graphs" => match Client::open(&self.context, &self.spawner) {
                Ok(client) => graphs::of_service(client, query).await,
                Err(failure) => text(StatusCode::BAD_GATEWAY, &failure.in_one_line()),
            },
            _ => path.strip_prefix('/').and_then(assets::file).unwrap_or_else(not_found),
        }
    }
}
