//! Routes each request to the service named in its path.
//!
//! A gRPC path is `/package.Service/Method`. The methods below also set each service's limits on
//! message size, so that users of this crate cannot forget to set them.

use std::{
    convert::Infallible,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use disco_model::base::limits::LARGE_MESSAGE_BYTES_MAX;
use tonic::{Status, body::Body, server::NamedService};
use tower_service::Service;

use crate::{
    health::health_server,
    limits::ServerLimits,
    v1::{device_upgrade_server, disco_server, fleet_server, join_server, peer_server},
};

/// The largest join request: a certificate request of about 300 bytes, names, and up to 16 labels.
const JOIN_BYTES_MAX: usize = 16 * 1024;
/// The largest request of a returning device, which names its volumes.
const READMIT_BYTES_MAX: usize = 32 * 1024;
/// The methods whose requests may contain all script files of a project, and so may exceed the
/// usual size limit.
const DEPLOY_METHODS: [&str; 3] = ["Write", "Plan", "Forward"];

type Reply = Pin<Box<dyn Future<Output = Result<http::Response<Body>, Infallible>> + Send>>;
type Handler = Arc<dyn Fn(http::Request<Body>) -> Reply + Send + Sync>;

/// Several gRPC services behind one port. A request whose path names no known service gets the
/// reply UNIMPLEMENTED.
#[derive(Clone)]
pub struct Routes {
    message_bytes_max: usize,
    may_deploy: Arc<dyn Fn(&http::Extensions) -> bool + Send + Sync>,
    handlers: Arc<Vec<(&'static str, Handler)>>,
}

impl Routes {
    /// Creates routes without any services. `limits` sets the maximum message size.
    pub fn new(limits: &ServerLimits) -> Routes {
        Routes {
            message_bytes_max: limits.message_bytes_max,
            may_deploy: Arc::new(|_| false),
            handlers: Arc::new(Vec::new()),
        }
    }

    /// Raises the limit on request size for callers that may deploy, so that they can send all
    /// script files of a project (a *version*) in one request. `may_apply` gets a request's
    /// extensions, which identify the caller. Applies to the services that are added after this
    /// call.
    ///
    /// Other callers keep the smaller limit, because a request is read into memory before its
    /// service checks who has sent it.
    #[must_use]
    pub fn versions_from(
        self,
        may_apply: impl Fn(&http::Extensions) -> bool + Send + Sync + 'static,
    ) -> Routes {
        Routes { may_deploy: Arc::new(may_apply), ..self }
    }

    /// Adds the service for administrators.
    #[must_use]
    pub fn disco<T: disco_server::Disco>(self, service: Arc<T>) -> Routes {
        let bytes = self.message_bytes_max;
        let server = disco_server::DiscoServer::from_arc(service);
        let server = server.max_encoding_message_size(LARGE_MESSAGE_BYTES_MAX);
        self.add(
            server.clone().max_decoding_message_size(bytes),
            Some(server.max_decoding_message_size(LARGE_MESSAGE_BYTES_MAX)),
        )
    }

    /// Adds the service for joining. It accepts callers without a certificate, so its messages must
    /// be small.
    #[must_use]
    pub fn join<T: join_server::Join>(self, service: Arc<T>) -> Routes {
        let bytes = self.message_bytes_max;
        let server = join_server::JoinServer::from_arc(service);
        self.add(
            server
                .max_decoding_message_size(JOIN_BYTES_MAX.min(bytes))
                .max_encoding_message_size(bytes),
            None,
        )
    }

    /// Adds the service for returning devices, which also accepts callers without a certificate.
    #[must_use]
    pub fn fleet<T: fleet_server::Fleet>(self, service: Arc<T>) -> Routes {
        let server = fleet_server::FleetServer::from_arc(service);
        self.add(server.max_decoding_message_size(READMIT_BYTES_MAX), None)
    }

    /// Adds the service that nodes use to call each other.
    #[must_use]
    pub fn peer<T: peer_server::Peer>(self, service: Arc<T>) -> Routes {
        let bytes = self.message_bytes_max;
        let server = peer_server::PeerServer::from_arc(service);
        let server = server.max_encoding_message_size(LARGE_MESSAGE_BYTES_MAX);
        self.add(
            server.clone().max_decoding_message_size(bytes),
            Some(server.max_decoding_message_size(LARGE_MESSAGE_BYTES_MAX)),
        )
    }

    /// Adds the service through which devices get their program.
    #[must_use]
    pub fn device_upgrade<T: device_upgrade_server::DeviceUpgrade>(
        self,
        service: Arc<T>,
    ) -> Routes {
        let server = device_upgrade_server::DeviceUpgradeServer::from_arc(service);
        self.add(server.max_decoding_message_size(JOIN_BYTES_MAX), None)
    }

    /// Adds `grpc.health.v1`.
    #[must_use]
    pub fn health<T: health_server::Health>(self, service: T) -> Routes {
        let bytes = self.message_bytes_max;
        self.add(health_server::HealthServer::new(service).max_decoding_message_size(bytes), None)
    }

    /// Adds a service that is not gRPC. It gets all requests whose path begins with `/name/`, and
    /// must enforce its own limits.
    #[must_use]
    pub fn plain<F>(
        mut self,
        name: &'static str,
        answer: impl Fn(http::Request<Body>) -> F + Send + Sync + 'static,
    ) -> Routes
    where
        F: Future<Output = http::Response<Body>> + Send + 'static,
    {
        let handler: Handler = Arc::new(move |request| {
            let answer = answer(request);
            Box::pin(async move { Ok(answer.await) })
        });
        Arc::make_mut(&mut self.handlers).push((name, handler));
        self
    }

    /// Registers a gRPC service under its name.
    ///
    /// A deploy uploads all of a project's script files in one request, which may exceed the usual
    /// size limit. `with_higher_limit` is a second instance of the service that accepts such
    /// requests. Only callers that may deploy reach it, so that others cannot fill the server's
    /// memory.
    fn add<S>(mut self, service: S, with_higher_limit: Option<S>) -> Routes
    where
        S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>
            + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send + 'static,
    {
        let caller_may_deploy = self.may_deploy.clone();
        let handler: Handler = Arc::new(move |request| {
            let method = request.uri().path().rsplit('/').next().unwrap_or_default();
            let may_be_large =
                DEPLOY_METHODS.contains(&method) && caller_may_deploy(request.extensions());
            let chosen = match &with_higher_limit {
                Some(with_higher_limit) if may_be_large => with_higher_limit,
                _ => &service,
            };
            Box::pin(chosen.clone().call(request))
        });

        Arc::make_mut(&mut self.handlers).push((S::NAME, handler));
        self
    }
}

impl Service<http::Request<Body>> for Routes {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Reply;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Reply {
        let service = request.uri().path().split('/').nth(1).unwrap_or_default();
        match self.handlers.iter().find(|(name, _)| *name == service) {
            Some((_, handler)) => handler(request),
            None => {
                let shown: String = service.chars().take(64).collect();
                let status = Status::unimplemented(format!("this port has no service `{shown}`"));
                Box::pin(async move { Ok(status.into_http()) })
            }
        }
    }
}
