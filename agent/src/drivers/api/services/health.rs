//! Serves `grpc.health.v1` on `control.sock`. A request with an empty service name asks whether
//! this node reaches a leader. Any other request asks whether the named service is healthy.

use crate::drivers::api::{Api, tasks::logs::Replies};
use async_io::Timer;
use disco_model::query::Principal;
use futures_lite::stream;
use proto::{
    health::{
        HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
        health_server::Health,
    },
    v1::{self, forward_request::Request as Wire},
    wire::refusal::refuse,
    with_timeout,
};
use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};
use tonic::{Request, Response, Status};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// If the leader does not answer within this time, the node counts as having no leader.
const PATIENCE: Duration = Duration::from_secs(3);
/// A worker counts as reaching a leader for this long after a leader has answered its report.
const ORDERS_AGE_MAX: Duration = Duration::from_secs(5);

/// When a leader has last answered a report of this node.
#[derive(Default)]
pub(crate) struct LastOrders(Mutex<Option<Instant>>);

impl LastOrders {
    pub(crate) fn note(&self) {
        *self.at() = Some(Instant::now());
    }

    fn at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().expect("no code that holds this lock can panic")
    }
}

#[derive(Clone)]
pub(crate) struct NodeHealth(pub Arc<Api>);

impl NodeHealth {
    /// Returns the gRPC health status of the service `name`, which is serving if it has a healthy
    /// task and is not stopped. For the empty name, returns whether this node reaches a leader.
    async fn of(&self, name: &str) -> ServingStatus {
        let serving = |is_serving| {
            if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }
        };
        if name.is_empty() {
            return serving(with_timeout(PATIENCE, self.reaches_leader()).await == Some(true));
        }
        // Tasks keep running without a leader, so the service may still work.
        let Some(Ok(status)) =
            with_timeout(PATIENCE, self.0.leaders_status(Principal::Admin)).await
        else {
            return ServingStatus::Unknown;
        };
        let service = status.services.iter().find(|service| service.name == name);
        service.map_or(ServingStatus::ServiceUnknown, |service| {
            serving(service.healthy > 0 && !service.stopped)
        })
    }

    /// Returns whether this node is in contact with a leader of the cluster.
    async fn reaches_leader(&self) -> bool {
        let api = &self.0;
        if !api.authorizer.is_manager(api.node) {
            // A worker may not read the cluster's state, so check when a leader last answered its
            // report. A device rarely reports, but keeps a line to the leader.
            return api.peers.has_standby_line()
                || api.last_orders.at().is_some_and(|at| at.elapsed() < ORDERS_AGE_MAX);
        }
        // Send a read that is not `stale`, so that a majority of the managers must confirm the
        // leader. To keep it cheap, ask for events after the highest possible id, of which there
        // are none.
        let query =
            Some(v1::read_request::Query::Events(v1::EventsQuery { after: u64::MAX, limit: 1 }));
        api.route_to_leader(Principal::Admin, Wire::Read(v1::ReadRequest { stale: false, query }))
            .await
            .is_ok()
    }
}

#[tonic::async_trait]
impl Health for NodeHealth {
    type WatchStream = Replies<HealthCheckResponse>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        self.0.authorizer.admin_or_manager(&request, "check a node's health")?;
        match self.of(&request.get_ref().service).await {
            ServingStatus::ServiceUnknown => {
                Err(refuse("not_found", "the cluster has no such service"))
            }
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    /// Streams the health status of a service or of this node: once at the start, and then whenever
    /// it changes.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.0.authorizer.admin_or_manager(&request, "watch a node's health")?;

        // The subscription only counts this stream toward the limit on watchers. The stream polls
        // instead of waiting for state changes, because losing the leader changes no state.
        let permit =
            self.0.changes.subscribe().ok_or_else(|| {
                refuse("busy", "this node already serves as many watchers as it can")
            })?;
        let initial_state = (self.clone(), request.into_inner().service, permit, None);
        Ok(Response::new(Box::pin(stream::unfold(
            initial_state,
            |(health, name, permit, last_sent)| async move {
                loop {
                    let status = health.of(&name).await;
                    if last_sent != Some(status) {
                        return Some((
                            Ok(HealthCheckResponse { status: status.into() }),
                            (health, name, permit, Some(status)),
                        ));
                    }
                    Timer::after(LOOK_EVERY).await;
                }
            },
        ))))
    }
}
