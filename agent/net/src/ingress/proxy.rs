//! Handles one HTTP request in the reverse proxy, from its head to the end of its response:
//! routing, admission control, authentication, and forwarding.
//!
//! The visitor is the client outside the cluster. A route maps a host name and a path prefix to a
//! service, and a task is one replica of that service.

use super::{
    call::{UpstreamCall, UpstreamError},
    capacity::{CapacityPermit, OptionalBuffer, ResourceCost},
    headers, logins,
    logins::LoginVerdict,
    protocol::{
        body::BodyStage,
        fields::{HeaderFields, is_equivalent_name},
        gzip,
        gzip::Gzip,
        head::{BodyLength, RequestHead, ResponseHead},
        read_ahead,
        responder::Responder,
    },
    reply::Reply,
    requests::RunningRequest,
    routing::{ClientPeer, RouteMatch},
    state::IngressState,
    tasks::{UpstreamChoice, UpstreamPort},
    wire::events::now_ms,
};
use disco_model::{
    network::{
        ingress::{IngressRoute, VisitorLimit},
        route_options::{ForwardAuth, TaskProtocol},
    },
    projects::secret::SecretValue,
    services::task::TaskNumber,
};
use http::{Method, StatusCode, Version};
use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

/// What all requests on one connection share.
pub(super) struct ConnectionContext {
    pub shared: Rc<IngressState>,
    pub peer: ClientPeer,
    /// `peer.address` as text, so that it is not formatted again for each request.
    pub address: Box<str>,
    pub permit: RefCell<CapacityPermit>,
    /// Set when a request was refused for lack of capacity. The connection should then close, to
    /// free the memory and the file descriptor that it uses.
    pub must_close: Cell<bool>,
}

/// A request that has a route.
///
/// The ingress handles requests by the rules below. Names such as `timeout`, `down` and `auth` are
/// options of the route.
///
/// - `X-Forwarded-*` headers that the ingress does not set are forwarded only from a trusted proxy.
/// - While two versions serve a name, a `GET` or `HEAD` without a body that gets 404 is retried
///   once on the other version.
/// - A GET, HEAD or OPTIONS without a body is sent up to three times if the task closes the
///   connection before any response.
/// - After 10 failed logins in a minute, the client's address must wait. A login sets the cookie
///   `disco_login`, so that later requests can carry the application's own `Authorization: Bearer`
///   header.
/// - If only one path of a service is protected, other spellings of it, like `//admin` or
///   `/%61dmin`, get 400.
/// - The timer of `timeout` is paused while an upload makes progress. gRPC calls have no timeout
///   unless the option is set.
/// - A `down` page is limited to 32 KiB, and an address list to 1,024 ranges. Request and response
///   `headers` are each limited to 64 entries and 16 KiB, and cannot set `Content-Length` or
///   hop-by-hop headers. The options of all public names may total 2 MiB; shared options count once
///   for each name.
/// - A route with `redirect` uses only `allow`, `deny` and response headers of the other options.
///   Without its cookie, a `sticky` client's address chooses the task.
/// - Status 103 is not passed on. Over HTTP/2, a query must escape `"`, `<` and `>`, as browsers
///   do.
/// - The service of `auth` is called over plain HTTP, by default at its first port and the path
///   `/`. Clients cannot forge the listed `headers`, and receive the cookies of the login's
///   response. A deploy certificate needs the permission `projects` to name another project's
///   service.
/// - Behind a trusted proxy, the client is the last address in `X-Forwarded-For` that is not a
///   trusted proxy. The PROXY protocol (1 or 2) is detected automatically, and refused from others.
///   `X-Forwarded-Proto: https` prevents the redirect to HTTPS; it is trusted from everybody if
///   `trusted_proxies` is not set.
struct RoutedRequest<'a> {
    connection: &'a ConnectionContext,
    visitor: &'a mut Responder,
    route_match: RouteMatch,
    record: RunningRequest<'a>,
    permit: Option<CapacityPermit>,
    /// Headers to add to the response.
    extra_response_headers: HeaderFields,
    /// Whether the visitor disconnected before the response began.
    is_abandoned: bool,
}

impl ConnectionContext {
    /// Routes one request, and sends the visitor either a task's response or an error.
    pub(super) async fn answer(&self, mut request: RequestHead, visitor: &mut Responder) {
        // Find the route for the request's host and path. Without one, send the error reply and
        // stop.
        let route_match =
            RouteMatch::find(&self.shared.routing_table.current(), &self.peer, &request);
        let mut routed_request = match route_match {
            Ok(routed) => {
                // Start this request's entry in the request log.
                let record = self.shared.requests.begin(
                    routed.route.clone(),
                    routed.visitor_address,
                    routed.host.name(),
                    &request,
                );
                RoutedRequest {
                    connection: self,
                    visitor,
                    route_match: routed,
                    record,
                    permit: None,
                    extra_response_headers: HeaderFields::default(),
                    is_abandoned: false,
                }
            }
            Err(reply) => {
                visitor.keep_alive &= !self.should_close();
                return reply.send(visitor).await;
            }
        };

        let may_compress = routed_request.route_match.options().compress
            && request.method != Method::HEAD
            && gzip::is_accepted(&request.fields);
        // Reserve capacity, authenticate the visitor, and send the request to a task. On success,
        // this yields the head of the task's response, and the still open exchange with the task
        // (`call`).
        let result = routed_request.begin(&mut request).await;
        drop(request);
        routed_request.visitor.keep_alive &= !self.should_close();

        match result {
            Ok((response, call)) => {
                routed_request.forward_response(response, call, may_compress).await
            }
            // The visitor has disconnected, so there is nobody to reply to. Log status 0.
            Err(_) if routed_request.is_abandoned => routed_request.record.log_response(0),
            Err(mut reply) => {
                routed_request.finalize_response_head(&mut reply.head);
                routed_request.record.bytes = reply.body.len() as u64;
                reply.send(routed_request.visitor).await;
            }
        }
    }

    /// Returns whether the connection should close after the current response.
    ///
    /// After an upgrade, this is how visitors move to the successor process. Closing an idle
    /// connection instead could break a request that is on its way.
    pub(super) fn should_close(&self) -> bool {
        self.shared.is_retired.get() || self.must_close.get()
    }
}

impl RoutedRequest<'_> {
    /// Checks the request, rewrites it and sends it to a task. Returns the head of the response and
    /// the call that carries its body, or the reply to send instead.
    async fn begin(
        &mut self,
        request: &mut RequestHead,
    ) -> Result<(ResponseHead, UpstreamCall), Box<Reply>> {
        self.admit(request)?;
        if let Some(valid_logins) = self.route_match.route.logins.clone() {
            // Boxed, so that requests without a password stay small.
            Box::pin(self.check_password(&request.fields, &valid_logins)).await?;
        }

        let upgrade = permitted_upgrade(request);
        // Decide this now, because the next step removes hop-by-hop headers such as `Expect`.
        let awaits_body = request.length == BodyLength::Streamed
            && self.route_match.should_buffer_unsized_body(&request.fields);

        self.add_forwarding_headers(&mut request.fields);

        // If the route uses forward authentication and that service denies access, return its
        // response.
        let route = self.route_match.route.clone();
        if let Some(auth) = route.options.as_ref().and_then(|options| options.auth.as_ref())
            && let Some(denial) = Box::pin(self.check_forward_auth(auth, request)).await?
        {
            return Ok(denial);
        }

        // Some applications ignore a body without `Content-Length`, so try to buffer a chunked body
        // and find its length.
        if awaits_body {
            let bytes_max = self.route_match.options().upload_bytes_max;
            // Boxed, so that other requests stay small.
            let length = Box::pin(read_ahead::measure(&mut self.visitor.upload, bytes_max)).await;
            request.length = length.map_or(BodyLength::Streamed, BodyLength::Bytes);
        }

        // Read the sticky cookie before the route's options rewrite the headers.
        let preferred_task = self.route_match.sticky_task(&request.fields);
        let cookie_task = self.route_match.task_from_cookie(&request.fields);
        self.route_match.rewrite(request);
        if let Some(protocol) = &upgrade {
            request.fields.add("connection", "upgrade");
            request.fields.add("upgrade", protocol);
        }

        let upstream_port = self.route_match.upstream_port(&request.fields, upgrade.is_some());
        let host = self.route_match.host.name();
        let quiet_ms = self.route_match.idle_timeout_ms(&request.fields, upstream_port);
        let upload_bytes_max = self.route_match.options().upload_bytes_max;
        let upstream = UpstreamChoice {
            service: &route.service,
            upstream_port,
            tasks: &route.tasks,
            preferred_task,
            host,
            timeout_ms: route.timeout_ms,
            idle_timeout_ms: quiet_ms,
            upload_bytes_max,
        };
        let result = UpstreamCall::begin(
            &self.connection.shared,
            &upstream,
            request,
            self.visitor,
            &mut self.record.task,
        )
        .await;

        // Remember this task for the sticky cookie. The visitor is to stay with it, even if the
        // retry below is answered by a task of another version.
        let first_task = self.record.task;

        // During an update, retry a 404 on a task of the other version.
        let may_retry = || {
            let is_repeatable =
                matches!(request.method, Method::GET | Method::HEAD) && !request.has_body();
            route.versions.is_some() && is_repeatable && upgrade.is_none()
        };
        let result = match result {
            Ok(first) if first.0.status == StatusCode::NOT_FOUND && may_retry() => {
                // Boxed, so that other requests stay small.
                let (shared, task) = (&self.connection.shared, &mut self.record.task);
                Box::pin(retry_on_other_version(
                    shared,
                    &route,
                    &upstream,
                    request,
                    self.visitor,
                    task,
                    first,
                ))
                .await
            }
            result => result,
        };

        let (response, call) =
            result.map_err(|failure| self.failure_reply(failure, "the service"))?;
        if response.status == StatusCode::SWITCHING_PROTOCOLS && upgrade.is_none() {
            return Err(Reply::text(
                StatusCode::BAD_GATEWAY,
                "the service switched protocols (status 101), but the client requested no upgrade",
            ));
        }

        self.record.is_from_service = true;

        if let Some(task) = first_task
            && cookie_task != Some(task)
        {
            self.set_sticky_cookie(task);
        }
        Ok((response, call))
    }

    /// If the route is sticky, sets the cookie that sends the visitor's later requests to `task`.
    fn set_sticky_cookie(&mut self, task: TaskNumber) {
        if let Some(name) = &self.route_match.options().sticky {
            self.extra_response_headers.add("set-cookie", self.route_match.cookie(name, task.0));
        }
    }

    /// Sets the headers that tell the task about the visitor, such as `X-Forwarded-For`.
    fn add_forwarding_headers(&self, fields: &mut HeaderFields) {
        // The peer's address was formatted once for the whole connection. Only a visitor behind a
        // proxy has a different one.
        let visitor_address: &str =
            if self.route_match.visitor_address == self.connection.peer.address {
                &self.connection.address
            } else {
                &self.route_match.visitor_address.to_string()
            };
        headers::set_forwarding_headers(
            fields,
            &self.route_match.host,
            visitor_address,
            self.route_match.is_secure,
            self.connection.peer.is_proxy,
        );
    }

    /// Applies the route's access rules and redirects, then reserves capacity for the request.
    fn admit(&mut self, request: &RequestHead) -> Result<(), Box<Reply>> {
        let shared = &self.connection.shared;
        let table = self.connection.shared.routing_table.current();
        // Visitors behind a proxy use its ports, not this node's. So redirect them to the default
        // HTTPS port, which 0 stands for.
        let https_port = if self.connection.peer.is_proxy { 0 } else { shared.https_port.get() };
        self.route_match.check(&table, request, https_port)?;

        let cost = self.estimate_cost(request);
        // Loopback addresses and trusted proxies are exempt from the limit per address.
        let limited_address = table.address_to_limit(self.route_match.visitor_address);

        let permit = shared
            .capacity()
            .reserve_request(cost, &self.route_match.route.service, limited_address)
            .map_err(|limit| {
                shared.capacity().note_refusal(&limit, now_ms());
                self.connection.must_close.set(true);
                Reply::for_limit(&limit)
            })?;

        // Keep the permit until the request ends, and charge the connection to the same service.
        let request_permit = self.permit.insert(permit);
        self.connection.permit.borrow_mut().charge_to_service_of(request_permit);
        Ok(())
    }

    /// Estimates the memory and file descriptors that the request will use.
    fn estimate_cost(&self, request: &RequestHead) -> ResourceCost {
        let head_bytes = request.target.len() + request.fields.bytes();
        let mut cost = ResourceCost::REQUEST.plus(ResourceCost::from_bytes(head_bytes));
        // An HTTP/2 upload can fill a whole flow-control window.
        if request.version == Version::HTTP_2 && request.has_body() {
            cost = cost.plus(ResourceCost::WINDOW);
        }
        // TLS or HTTP/2 on the connection to the task needs further memory.
        if self.route_match.options().protocol != TaskProtocol::Http {
            cost = cost.plus(ResourceCost::TASK_PROTOCOL);
        }
        cost
    }

    /// Checks the visitor's Basic credentials or login cookie against the route's `valid_logins`.
    /// On success, adds the login cookie to the response if the visitor lacks it. Otherwise returns
    /// the reply to send.
    async fn check_password(
        &mut self,
        fields: &HeaderFields,
        valid_logins: &SecretValue,
    ) -> Result<(), Box<Reply>> {
        if valid_logins.as_bytes().is_empty() {
            return Err(Reply::text(
                StatusCode::SERVICE_UNAVAILABLE,
                "the password of this page is not set yet",
            ));
        }

        let cookie = fields.cookie(logins::COOKIE);
        let authorization = fields.get("authorization");
        let host = self.route_match.host.name();
        let checker = &self.connection.shared.logins;
        match checker
            .check(self.route_match.visitor_address, host, authorization, cookie, valid_logins)
            .await
        {
            LoginVerdict::Accepted { proof } => {
                if cookie != Some(proof.as_bytes()) {
                    self.extra_response_headers
                        .add("set-cookie", self.route_match.cookie(logins::COOKIE, proof));
                    // A shared cache must not hand this cookie to others.
                    self.extra_response_headers.add("cache-control", "private");
                }
                Ok(())
            }
            LoginVerdict::PasswordRequired => {
                Err(Reply::text(StatusCode::UNAUTHORIZED, "this page needs a password")
                    .with_header("www-authenticate", "Basic realm=\"password\", charset=\"UTF-8\""))
            }
            LoginVerdict::TooManyTries => Err(Reply::text(
                StatusCode::TOO_MANY_REQUESTS,
                "there were too many wrong passwords: try again in a minute",
            )
            .with_header("retry-after", &logins::PERIOD.as_secs().to_string())),
        }
    }

    /// Asks the forward-authentication service whether to let the request through, using the
    /// headers that Traefik and Caddy send.
    ///
    /// Returns `None` if access is granted, after copying the configured headers into `request`.
    /// Otherwise returns the service's response, which the visitor gets.
    async fn check_forward_auth(
        &mut self,
        auth: &ForwardAuth,
        request: &mut RequestHead,
    ) -> Result<Option<(ResponseHead, UpstreamCall)>, Box<Reply>> {
        let is_copied_header =
            |name: &[u8]| auth.headers.iter().any(|granted| is_equivalent_name(name, granted));

        let auth_request = forward_auth_request(auth, request);

        let route = &self.route_match.route;
        let upstream_port = UpstreamPort { port: auth.port, is_secure: false, is_http2: false };
        let tasks = route.auth_tasks.as_deref().unwrap_or_default();
        let upstream = UpstreamChoice {
            service: &auth.service,
            upstream_port,
            tasks,
            preferred_task: None,
            host: "",
            timeout_ms: route.timeout_ms,
            idle_timeout_ms: route.timeout_ms,
            upload_bytes_max: None,
        };
        let result = UpstreamCall::begin(
            &self.connection.shared,
            &upstream,
            &auth_request,
            self.visitor,
            &mut None,
        )
        .await;
        let (mut response, mut call) =
            result.map_err(|failure| self.failure_reply(failure, "the authentication service"))?;

        if response.status.is_informational() {
            return Err(Reply::text(
                StatusCode::BAD_GATEWAY,
                "the authentication service sent an unexpected 1xx response",
            ));
        }
        if !response.status.is_success() {
            return Ok(Some((response, call)));
        }

        // Access is granted. The granted headers replace any that the visitor sent.
        response.fields.remove_hop_by_hop();
        request.fields.retain(|name| !is_copied_header(name));
        for (name, value) in response.fields.iter() {
            if is_copied_header(name) {
                request.fields.add(name, value);
            }
        }
        // The authentication service may have renewed the session.
        response
            .fields
            .all("set-cookie")
            .for_each(|cookie| self.extra_response_headers.add("set-cookie", cookie));

        call.body.discard();
        call.release_connection();
        Ok(None)
    }

    /// Turns a failed call into the reply for the visitor, and records a lack of file descriptors
    /// or a disconnect. `service_label` names the service in the reply.
    fn failure_reply(&mut self, failure: UpstreamError, service_label: &str) -> Box<Reply> {
        match failure {
            UpstreamError::OutOfFileDescriptors => {
                self.connection.shared.capacity().note_refusal(&VisitorLimit::Files, now_ms())
            }
            UpstreamError::VisitorGone => {
                self.is_abandoned = true;
                self.visitor.keep_alive = false;
            }
            _ => {}
        }
        Reply::for_upstream_error(
            failure,
            service_label,
            self.route_match.options().down_page.as_deref(),
        )
    }

    /// Adds the route's response headers and `extra_response_headers`, and logs the request.
    fn finalize_response_head(&mut self, answer: &mut ResponseHead) {
        for (name, value) in &self.route_match.options().response_headers {
            answer.fields.set(name, value);
        }
        for (name, value) in std::mem::take(&mut self.extra_response_headers).iter() {
            answer.fields.add(name, value);
        }
        self.record.log_response(answer.status.as_u16());
    }

    /// Forwards a task's response to the visitor. Compresses it with gzip if the route enables
    /// that, the content is suitable, and the request allows it (`may_compress`).
    async fn forward_response(
        &mut self,
        mut response: ResponseHead,
        mut call: UpstreamCall,
        may_compress: bool,
    ) {
        if response.status != StatusCode::SWITCHING_PROTOCOLS {
            response.fields.remove_hop_by_hop();
        }
        self.finalize_response_head(&mut response);

        // Compress only if there is memory for the encoder.
        let is_compressible = self.route_match.options().compress && gzip::is_worthwhile(&response);
        if is_compressible && !response.fields.list_contains("vary", "accept-encoding") {
            response.fields.add("vary", "Accept-Encoding");
        }
        let should_compress = is_compressible && may_compress && !call.body.has_ended();
        let encoder_permit = if should_compress {
            self.connection.shared.capacity().reserve_optional_buffer(OptionalBuffer::Gzip)
        } else {
            None
        };
        let gzip = if encoder_permit.is_some() { Some(Gzip::begin(&mut response)) } else { None };

        let Some(mut download) = self.visitor.begin_response(response, &call.body) else { return };
        download.gzip = gzip;
        call.finish(self.visitor, &mut download).await;

        self.record.bytes = download.sent_bytes;
        self.visitor.keep_alive &= download.stage == BodyStage::Done;
        call.release_connection();
    }
}

/// Builds the request for the forward-authentication service: a `GET` with the headers of the
/// visitor's `request`, plus headers that give its method and URI.
fn forward_auth_request(auth: &ForwardAuth, request: &RequestHead) -> RequestHead {
    const NGINX_HEADERS: [&str; 3] = ["x-original-url", "x-original-uri", "x-original-method"];
    let mut auth_request = RequestHead {
        method: Method::GET,
        target: auth.path.clone(),
        length: BodyLength::Undeclared,
        ..request.clone()
    };
    // Some authentication services prefer nginx's header names, so a visitor must not set them.
    let is_nginx_header =
        |name: &[u8]| NGINX_HEADERS.iter().any(|nginx| is_equivalent_name(name, nginx));
    auth_request.fields.retain(|name| !is_nginx_header(name));
    auth_request.fields.set("x-forwarded-method", request.method.as_str());
    auth_request.fields.set("x-forwarded-uri", &request.target);
    auth_request
}

/// Returns the protocol that the request's `Upgrade` header asks for, if the upgrade is allowed.
fn permitted_upgrade(request: &RequestHead) -> Option<Vec<u8>> {
    let protocol = request.fields.get("upgrade")?;
    if request.version != Version::HTTP_11 || request.length == BodyLength::Streamed {
        return None;
    }
    // After an upgrade, this process only copies bytes. With `h2c` (HTTP/2 without TLS), later
    // requests would therefore reach the service unchecked.
    if request.fields.list_contains("upgrade", "h2c") {
        return None;
    }
    Some(protocol.to_vec())
}

/// Retries a request on a task of the service's other version, after `task` answered 404 during a
/// rolling update. While old and new tasks both serve, a page from one version may refer to
/// fingerprinted files that the other version lacks.
///
/// Returns the second response and updates `task`, or returns the `first` response if no other task
/// answers.
async fn retry_on_other_version(
    shared: &IngressState,
    route: &IngressRoute,
    upstream: &UpstreamChoice<'_>,
    request: &RequestHead,
    visitor: &mut Responder,
    task: &mut Option<TaskNumber>,
    first: (ResponseHead, UpstreamCall),
) -> Result<(ResponseHead, UpstreamCall), UpstreamError> {
    let tasks = task.map(|task| route.tasks_of_other_version(task)).unwrap_or_default();
    if tasks.is_empty() {
        return Ok(first);
    }

    let upstream = UpstreamChoice { tasks: &tasks, preferred_task: None, ..*upstream };
    let mut second_task = None;
    match UpstreamCall::begin(shared, &upstream, request, visitor, &mut second_task).await {
        Ok(second) => {
            let (_, mut first_call) = first;
            first_call.body.discard();
            first_call.release_connection();
            *task = second_task;
            Ok(second)
        }
        Err(UpstreamError::VisitorGone) => Err(UpstreamError::VisitorGone),
        Err(_) => Ok(first),
    }
}
