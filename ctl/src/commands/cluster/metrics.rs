//! `disco metrics`: prints the cluster's metrics once in the Prometheus format, or serves them at
//! an address.

use crate::{
    commands::session::ClusterSession,
    render::metrics,
    terminal::message::{Exit, Failure, FailureContext as _},
    web::{self, Answer, Handler, answer, text},
};
use hyper::http::StatusCode;
use proto::Spawner;
use smol::lock::Mutex;
use std::{net::SocketAddr, sync::Arc};

const CANNOT: &str = "cannot read the metrics";
const KIND: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Runs `disco metrics`. Serves the Prometheus metrics at the address `listen` and gRPC health
/// checks at the address `health`, until interrupted. If neither is given, prints the metrics once.
pub async fn run(
    mut session: ClusterSession,
    spawner: &Spawner,
    listen: Option<SocketAddr>,
    health: Option<SocketAddr>,
) -> Result<Exit, Failure> {
    if session.out.json {
        let failure = Failure::error("`disco metrics` prints Prometheus text, not JSON");
        return Err(
            failure.hint("`disco status --json` and `disco top --json` have the same numbers")
        );
    }

    let (status, usage) = session.look().await.context(CANNOT)?;
    if listen.is_none() && health.is_none() {
        session.out.data(metrics::text(&status, &usage))?;
        return Ok(Exit::Done);
    }

    let listen_at = |address, describe: fn(SocketAddr) -> String| {
        let listener = web::listen(address)?;
        session.out.say(format!(
            "{}; press Ctrl-C to stop",
            describe(listener.get_ref().local_addr().unwrap_or(address))
        ));
        Ok::<_, Failure>(listener)
    };
    let listen = listen
        .map(|address| {
            listen_at(address, |bound| format!("the metrics are at http://{bound}/metrics"))
        })
        .transpose()?;
    let health = health
        .map(|address| listen_at(address, |bound| format!("grpc.health.v1 is at {bound}")))
        .transpose()?;

    let site = Arc::new(Metrics(Mutex::new(session)));
    let metrics = async {
        if let Some(listener) = listen {
            web::serve(listener, spawner, site.clone()).await;
        }
    };
    let health = async {
        if let Some(listener) = health {
            super::health::serve(listener, spawner, &site.0).await;
        }
    };
    futures_lite::future::zip(metrics, health).await;
    Ok(Exit::Done)
}

/// The HTTP handler for Prometheus. The mutex makes it answer one request at a time, because each
/// answer makes the cluster query all its nodes.
struct Metrics(Mutex<ClusterSession>);

impl Handler for Metrics {
    /// Answers a Prometheus scrape. If the cluster cannot be read, the scrape still succeeds, with
    /// a metric that reports the cluster as down.
    async fn answer(&self, path: &str, _: &str) -> Answer {
        if path != "/metrics" {
            return text(StatusCode::NOT_FOUND, "the metrics are at /metrics\n");
        }
        let mut session = self.0.lock().await;
        match session.look().await {
            Ok((status, usage)) => answer(StatusCode::OK, KIND, metrics::text(&status, &usage)),
            Err(error) => {
                session.out.say(format!("warning: {}", error.failure(CANNOT).in_one_line()));
                answer(StatusCode::OK, KIND, metrics::DOWN)
            }
        }
    }
}
