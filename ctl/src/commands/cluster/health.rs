//! Serves `grpc.health.v1` for `disco metrics --health`. A health check with an empty service name
//! asks about the whole cluster. A check with any other name asks about the service that has this
//! name.

use super::status::healthy;
use crate::{commands::session::ClusterSession, web};
use async_io::{Async, Timer};
use futures_lite::{StreamExt as _, future, stream};
use hyper::{server::conn::http2, service::service_fn};
use proto::{
    HyperIo, SmolTimer, Spawner,
    health::{
        HealthCheckRequest, HealthCheckResponse,
        health_check_response::ServingStatus,
        health_server::{Health, HealthServer},
    },
    v1, with_timeout,
};
use smol::lock::Mutex;
use std::{
    net::TcpListener,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tonic::{Request, Response, Status, codegen::Service as _};

/// How often to read the cluster's status. Callers get the newest result at once, so more callers
/// do not put more load on the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CONNECTIONS_MAX: usize = 64;
const STREAMS_MAX: u32 = 64;
const REQUEST_BYTES_MAX: usize = 1024;
/// How long a new connection may take to send its first request. This is also the interval between
/// keep-alive pings.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The newest status. `None`: no leader has answered.
#[derive(Clone)]
struct LatestStatus(Arc<Mutex<Option<v1::Status>>>);

/// Answers gRPC health checks on `listener` until the process ends. The answers come from a copy of
/// the cluster's status that is refreshed every second.
pub async fn serve(
    listener: Async<TcpListener>,
    spawner: &Spawner,
    session: &Mutex<ClusterSession>,
) {
    let newest = LatestStatus(Arc::new(Mutex::new(read_status(session).await)));
    let server = HealthServer::new(newest.clone()).max_decoding_message_size(REQUEST_BYTES_MAX);
    let mut http = http2::Builder::new(spawner.clone());
    http.timer(SmolTimer).max_concurrent_streams(STREAMS_MAX).keep_alive_interval(SILENCE_MAX);

    // Close a connection that sends no request within `SILENCE_MAX`.
    let serve_connection = |socket| {
        let has_request = Arc::new(AtomicBool::new(false));
        let server = server.clone();
        let request_flag = has_request.clone();
        let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            request_flag.store(true, Relaxed);
            server.clone().call(request)
        });
        let mut connection: future::Boxed<_> =
            Box::pin(http.serve_connection(HyperIo::new(socket), service));
        async move {
            if with_timeout(SILENCE_MAX, &mut connection).await.is_none()
                && has_request.load(Relaxed)
            {
                // An error ends only this connection.
                let _ = connection.await;
            }
        }
    };

    let polling = async {
        loop {
            Timer::after(POLL_INTERVAL).await;
            let status = read_status(session).await;
            *newest.0.lock().await = status;
        }
    };
    future::or(web::accept_each(listener, spawner, CONNECTIONS_MAX, serve_connection), polling)
        .await
}

/// Reads the cluster's status from the leader. Returns `None` if that fails.
async fn read_status(session: &Mutex<ClusterSession>) -> Option<v1::Status> {
    let mut session = session.lock().await;
    let status = session.client.status(false).await.ok()?;
    session.remember(&status).await;
    Some(status)
}

impl LatestStatus {
    /// Returns the health of the service `name`, which is serving if it has a healthy task. An
    /// empty name stands for the whole cluster.
    async fn of(&self, name: &str) -> ServingStatus {
        let serving = |is_serving| {
            if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }
        };
        let status_from_leader = self.0.lock().await;
        if name.is_empty() {
            return serving(status_from_leader.as_ref().is_some_and(healthy));
        }
        let Some(status) = &*status_from_leader else {
            // No leader has answered. Tasks keep running without one, so the service may still
            // work.
            return ServingStatus::Unknown;
        };
        match status.services.iter().find(|service| service.name == name) {
            Some(service) => serving(service.healthy > 0),
            None => ServingStatus::ServiceUnknown,
        }
    }
}

#[tonic::async_trait]
impl Health for LatestStatus {
    type WatchStream = stream::Boxed<Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match self.of(&request.get_ref().service).await {
            ServingStatus::ServiceUnknown => {
                Err(Status::not_found("the cluster has no such service"))
            }
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    /// Streams the health of the requested service: once at the start, and again after each change.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let changes = stream::unfold(
            (self.clone(), request.into_inner().service, None),
            |(newest, name, last_sent)| async move {
                loop {
                    let status = newest.of(&name).await;
                    if last_sent != Some(status) {
                        return Some((
                            Ok(HealthCheckResponse { status: status.into() }),
                            (newest, name, Some(status)),
                        ));
                    }
                    Timer::after(POLL_INTERVAL).await;
                }
            },
        );
        Ok(Response::new(changes.boxed()))
    }
}
