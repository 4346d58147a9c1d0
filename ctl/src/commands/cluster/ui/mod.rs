//! `disco ui`: shows the cluster in the user's browser.
//!
//! This process reads the cluster's state and serves one page, so the nodes need no web server. The
//! page's URL contains a random part, because other users of this machine can connect to the port,
//! too. The browser runs only the page's own script: the Content Security Policy identifies that
//! script by a nonce, which changes with each start.

mod browser;
mod history;

use crate::{
    cluster::client::{Client, random},
    commands::{network::link, projects::history as versions, session::ClusterSession},
    folder::context::Context,
    render::{json, public::PublicSection, volumes},
    terminal::{
        message::{Exit, Failure},
        out::now_ms,
    },
    web::{self, Answer, Handler, answer, text},
};
use browser::Redirect;
use disco_model::projects::project::ProjectName;
use history::History;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{
    body::{Bytes, Frame},
    http::{HeaderValue, StatusCode, header},
};
use proto::{Spawner, v1, wire::usage};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

const PAGE: &str = include_str!("page.html");
const CANNOT: &str = "cannot show the cluster";
const EVERY: Duration = Duration::from_secs(2);
/// How many past log lines the page gets when it opens a log.
const LOG_LINES: u32 = 200;
/// How many log lines may be queued for the browser.
const LINES_AHEAD: usize = 64;

pub async fn run(
    mut session: ClusterSession,
    spawner: &Spawner,
    port: u16,
    opens: bool,
) -> Result<Exit, Failure> {
    let listener =
        web::listen(([127, 0, 0, 1], port).into()).map_err(|failure| failure.inside(CANNOT))?;
    let address = listener
        .get_ref()
        .local_addr()
        .map_err(|error| Failure::error(CANNOT).because(error.to_string()))?;
    let mut cluster = Cluster::default();
    let (status, usage) = session.look().await.map_err(|error| error.failure(CANNOT))?;
    cluster.learn(status, usage, now_ms());
    let site = Arc::new(Ui {
        secret: format!("{:016x}{:016x}", random(), random()),
        nonce: format!("{:016x}", random()),
        context: session.context.clone(),
        spawner: spawner.clone(),
        cluster: Mutex::new(cluster),
        redirect: Mutex::default(),
    });
    let url = format!("http://{address}/{}/", site.secret);
    if session.out.json {
        session.out.line(&json!({ "url": url }))?;
    } else {
        session.out.data(format!("{url}\n"))?;
        session.out.say("this page shows the cluster until you press Ctrl-C");
    }
    if opens && !session.out.json {
        match browser::open(&url) {
            Ok(redirect) => {
                *site.redirect.lock().unwrap_or_else(PoisonError::into_inner) = redirect
            }
            Err(error) => session.out.say(format!(
                "warning: cannot open your browser ({error}); open the address yourself"
            )),
        }
    }
    let looking = async {
        loop {
            site.read_versions(&mut session).await;
            async_io::Timer::after(EVERY).await;
            site.look(&mut session).await;
        }
    };
    futures_lite::future::or(looking, web::serve(listener, spawner, site.clone())).await;
    Ok(Exit::Done)
}

/// What is known about the cluster.
#[derive(Default)]
struct Cluster {
    status: v1::Status,
    usage: v1::UsageReply,
    /// The processor times of the previous measurement and of the current measurement (`usage`).
    times: Option<(usage::UsageSample, usage::UsageSample)>,
    history: History,
    /// For each project, what the status said when its versions were read, and these versions.
    versions: BTreeMap<String, (v1::Project, Vec<v1::Version>)>,
    /// The error, if the last request to the cluster failed.
    error: Option<String>,
}

impl Cluster {
    fn learn(&mut self, status: v1::Status, usage: v1::UsageReply, now_ms: u64) {
        let now = usage::UsageSample::of(&usage);
        let before = self.times.take().map(|(_, last)| last);
        // A node's processor use is the difference between two measurements, so the first
        // measurement yields no value.
        self.history.add(now_ms, &usage, |node| now.percent(before.as_ref()?, node));
        let before = before.unwrap_or_else(|| usage::UsageSample::of(&usage));
        (self.status, self.usage, self.times, self.error) =
            (status, usage, Some((before, now)), None);
    }

    /// `since_ms`: the time of the newest chart point that the page already has.
    fn to_json(&self, since_ms: u64) -> Value {
        let usage =
            self.times.as_ref().map(|(before, now)| usage::to_json(&self.usage, now, before));
        let links = self
            .usage
            .nodes
            .iter()
            .flat_map(|node| node.links.iter().map(move |one| link::to_json(node, one)));
        let copied: BTreeMap<_, _> = self
            .status
            .volumes
            .iter()
            .map(|volume| (&volume.name, newest_copy(volume, &self.status)))
            .collect();
        let versions = self
            .versions
            .iter()
            .flat_map(|(project, (_, all))| all.iter().map(move |one| version(project, one)));
        json!({
            "now_ms": now_ms(), "error": self.error, "status": json::status(&self.status), "usage": usage,
            "links": links.collect::<Vec<_>>(), "points": self.history.after(since_ms),
            "public": PublicSection::new(&self.status, &self.usage).to_json(), "copied": copied, "versions": versions.collect::<Vec<_>>(),
        })
    }
}

fn newest_copy(volume: &v1::Volume, status: &v1::Status) -> Value {
    let newest = volumes::newest(volume);
    let damaged = newest.filter(|copies| copies.damaged).map(|_| "its backups are damaged");
    let problem =
        volumes::problem(volume).or(damaged).map(str::to_owned).or(volumes::doubt(volume));
    let place = newest.map(|copies| volumes::keeper_of(copies, status));
    json!({ "at_ms": newest.map(|copies| copies.at_ms), "place": place, "problem": problem, "off": volume.left_out })
}

fn version(project: &str, version: &v1::Version) -> Value {
    let v1::Version { number, applied_ms, state, commit, .. } = version;
    let changes = versions::changes(version);
    json!({ "project": project, "number": number, "at_ms": applied_ms, "state": state, "commit": commit, "changes": changes })
}

struct Ui {
    /// The random part of the URL, which other users of this machine do not know.
    secret: String,
    nonce: String,
    context: Context,
    spawner: Spawner,
    cluster: Mutex<Cluster>,
    /// Kept until the browser has followed it.
    redirect: Mutex<Option<Redirect>>,
}

impl Ui {
    async fn look(&self, session: &mut ClusterSession) {
        // Take the lock only after the answer has arrived, so that the page can read the previous
        // state meanwhile.
        let answered = session.look().await;
        let mut cluster = self.cluster.lock().unwrap_or_else(PoisonError::into_inner);
        match answered {
            Ok((status, usage)) => cluster.learn(status, usage, now_ms()),
            Err(error) => cluster.error = Some(error.failure(CANNOT).in_one_line()),
        }
    }

    /// Reads the versions of the projects that have changed. Earlier releases and some certificates
    /// give none.
    async fn read_versions(&self, session: &mut ClusterSession) {
        let cluster = || self.cluster.lock().unwrap_or_else(PoisonError::into_inner);
        let projects = cluster().status.projects.clone();
        cluster().versions.retain(|name, _| projects.iter().any(|project| project.name == *name));
        for now in projects {
            let is_known = cluster().versions.get(&now.name).is_some_and(|(then, _)| *then == now);
            let Some(project) = ProjectName::parse(&now.name).filter(|_| !is_known) else {
                continue;
            };
            let Ok(all) = versions::read(&mut session.client, &project, true).await else { return };
            cluster().versions.insert(now.name.clone(), (now, all));
        }
    }

    fn page(&self) -> Answer {
        self.redirect.lock().unwrap_or_else(PoisonError::into_inner).take();
        let mut page =
            answer(StatusCode::OK, "text/html; charset=utf-8", PAGE.replace("NONCE", &self.nonce));
        let policy = format!(
            "default-src 'none'; script-src 'nonce-{0}'; style-src 'nonce-{0}'; connect-src \
             'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
            self.nonce
        );
        if let Ok(policy) = HeaderValue::try_from(policy) {
            page.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
        }
        page
    }

    /// Streams the newest log lines of a service as JSON, followed by each new line. The stream
    /// ends if the node that sends the lines fails. The page then requests a new stream.
    async fn logs(&self, service: &str) -> Answer {
        let request = v1::LogsRequest {
            service: service.into(),
            follow: true,
            tail: LOG_LINES,
            ..Default::default()
        };
        let opened = async {
            Client::open(&self.context, &self.spawner)?
                .logs(&request)
                .await
                .map_err(|e| e.failure("cannot show the logs"))
        };
        let mut lines = match opened.await {
            Ok(lines) => lines,
            Err(failure) => return text(StatusCode::BAD_GATEWAY, &failure.in_one_line()),
        };
        let (to, pieces) = async_channel::bounded(LINES_AHEAD);
        let carry = async move {
            let send = async {
                while let Ok(Some(line)) = lines.message().await {
                    let piece = Bytes::from(format!("{}\n", json::log_line(&line)));
                    if to.send(Ok::<_, Infallible>(Frame::data(piece))).await.is_err() {
                        return;
                    }
                }
            };
            // End the request to the cluster as soon as the browser disconnects, even if the
            // service writes no more lines.
            futures_lite::future::or(send, to.closed()).await;
        };
        self.spawner.0.spawn(carry).detach();
        web::stream(StatusCode::OK, "application/x-ndjson", StreamBody::new(pieces).boxed_unsync())
    }
}

impl Handler for Ui {
    async fn answer(&self, path: &str, query: &str) -> Answer {
        let Some(path) =
            path.strip_prefix('/').and_then(|path| path.strip_prefix(self.secret.as_str()))
        else {
            return text(
                StatusCode::NOT_FOUND,
                "the page is at the address that `disco ui` has printed\n",
            );
        };
        match path {
            "/" => self.page(),
            "/state" => {
                let state = self
                    .cluster
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .to_json(query.parse().unwrap_or(0));
                answer(StatusCode::OK, "application/json", state.to_string())
            }
            "/logs" => self.logs(query).await,
            _ => text(StatusCode::NOT_FOUND, "there is no such page\n"),
        }
    }
}
