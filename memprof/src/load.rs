//! Sends requests to a leader over mutual TLS. A [`Plan`] sets the number of connections, the
//! requests per second and the share of writes.
//!
//! Requests are due at fixed times and spread evenly over the connections. A connection that falls
//! behind schedule sends its next request at once. The load therefore has the planned rate unless
//! the leader is too slow. In that case, the report shows a lower rate.

use proto::{
    Channel, ChannelLimits, Spawner,
    v1::{
        KvGet, KvSet, ReadRequest, WriteRequest, disco_client::DiscoClient, read_request::Query,
        write_request::Op,
    },
};
use rustls::{
    RootCertStore,
    client::WebPkiServerVerifier,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

/// Number of different keys that are written. It is small, so that the load measures requests and
/// not a growing state.
const KEYS: u64 = 64;
/// The number of lanes of each connection. A lane is an async task that sends one request at a
/// time. With several lanes, a slow answer does not delay the connection's other requests. The
/// number is limited so that open requests do not pile up if the leader is too slow.
const LANES: u32 = 4;

/// The PEM files of the administrator who sends the requests.
pub struct Identity {
    /// The cluster's CA.
    pub ca: Vec<u8>,
    /// The administrator's certificate.
    pub certificate: Vec<u8>,
    /// The administrator's key.
    pub key: Vec<u8>,
}

/// The requests to send.
pub struct Plan {
    /// The number of connections, each with its own TLS session.
    pub connections: u32,
    /// Requests per second, over all connections together.
    pub requests_per_second: u32,
    /// One in this many requests is a durable write. The others are linearizable reads.
    pub one_write_in: u32,
    /// Size of a written value.
    pub value_bytes: usize,
    /// How long the load lasts.
    pub seconds: u32,
}

impl Plan {
    /// The total number of requests.
    pub fn planned(&self) -> u64 {
        u64::from(self.requests_per_second) * u64::from(self.seconds)
    }
}

/// The result of a load.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Requests that succeeded.
    pub answered: u64,
    /// Requests that got an error.
    pub refused: u64,
    /// From the first request to the last answer.
    pub took: Duration,
    /// Milliseconds from request to answer: median, 99th percentile, maximum.
    pub latency_ms: [f64; 3],
    /// One of the errors.
    pub error: Option<String>,
}

impl Report {
    /// Answers per second.
    pub fn rate(&self) -> f64 {
        self.answered as f64 / self.took.as_secs_f64().max(0.001)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [median, percentile_99, longest] = self.latency_ms;
        write!(f, "{} answered ({:.0}/s), {} refused, ", self.answered, self.rate(), self.refused)?;
        write!(
            f,
            "{median:.1} ms median, {percentile_99:.1} ms for 99 %, {longest:.1} ms at most"
        )?;
        if let Some(error) = &self.error {
            write!(f, "; {error}")?;
        }
        Ok(())
    }
}

/// Why the load could not start, or why a single write failed.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The administrator's files cannot be used.
    #[error("cannot use the administrator's certificate: {0}")]
    Identity(String),
    /// A write was refused.
    #[error("a write was refused: {0}")]
    Refused(String),
}

/// Sends the planned requests to `address` and returns after the last answer.
///
/// # Errors
/// The certificate or key cannot be used. A refused request is not an error here: it is counted in
/// the report.
pub fn run(address: &str, identity: &Identity, plan: &Plan) -> Result<Report, LoadError> {
    let tls = tls(identity)?;
    let executor = Arc::new(smol::Executor::new());
    let began = Instant::now();
    let mut tasks = Vec::new();
    for connection in 0..plan.connections {
        let channel = Channel::tcp(
            Spawner(executor.clone()),
            address.to_owned(),
            tls.clone(),
            ChannelLimits::default(),
        );
        for lane in 0..LANES {
            let turns = Turns::new(plan, connection + lane * plan.connections, began);
            tasks.push(executor.spawn(ask(channel.clone(), turns)));
        }
    }
    let tally = smol::block_on(executor.run(async {
        let mut all = Tally::default();
        for task in tasks {
            all.add(task.await);
        }
        all
    }));
    Ok(tally.report(began.elapsed()))
}

/// Sends one write.
///
/// # Errors
/// The certificate or key cannot be used, or the write was refused.
pub(crate) fn write(address: &str, identity: &Identity, op: Op) -> Result<(), LoadError> {
    let executor = Arc::new(smol::Executor::new());
    let channel = Channel::tcp(
        Spawner(executor.clone()),
        address.to_owned(),
        tls(identity)?,
        ChannelLimits::default(),
    );
    let request = WriteRequest { client: new_client(), sequence: 1, op: Some(op) };
    let answer =
        smol::block_on(executor.run(async { DiscoClient::new(channel).write(request).await }));
    answer.map(drop).map_err(|status| LoadError::Refused(status.message().to_owned()))
}

/// TLS settings that present this administrator's certificate.
///
/// # Errors
/// The certificate or key cannot be used.
pub fn tls(identity: &Identity) -> Result<Arc<rustls::ClientConfig>, LoadError> {
    let wrong = |error: &dyn fmt::Display| LoadError::Identity(error.to_string());
    let mut roots = RootCertStore::empty();
    for ca in CertificateDer::pem_slice_iter(&identity.ca) {
        roots.add(ca.map_err(|error| wrong(&error))?).map_err(|error| wrong(&error))?;
    }
    let provider = proto::crypto_provider();
    let servers = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
        .build()
        .map_err(|error| wrong(&error))?;
    let chain = CertificateDer::pem_slice_iter(&identity.certificate)
        .collect::<Result<_, _>>()
        .map_err(|error| wrong(&error))?;
    let key = PrivateKeyDer::from_pem_slice(&identity.key).map_err(|error| wrong(&error))?;
    proto::client_config(Some((chain, key)), servers).map_err(|error| wrong(&error))
}

/// When the requests of one lane are due, and which of them are writes.
struct Turns {
    began: Instant,
    /// The request's number, counted over all connections.
    next: u64,
    step: u64,
    end: u64,
    gap: Duration,
    one_write_in: u64,
    value_bytes: usize,
}

impl Turns {
    fn new(plan: &Plan, index: u32, began: Instant) -> Turns {
        Turns {
            began,
            next: u64::from(index),
            step: u64::from(plan.connections * LANES),
            end: plan.planned(),
            gap: Duration::from_secs(1) / plan.requests_per_second.max(1),
            one_write_in: u64::from(plan.one_write_in.max(1)),
            value_bytes: plan.value_bytes,
        }
    }
}

impl Iterator for Turns {
    /// One request: when it is due, its number, and whether it is a write.
    type Item = (Instant, u64, bool);

    fn next(&mut self) -> Option<(Instant, u64, bool)> {
        let number = self.next;
        self.next += self.step;
        let due = self.began + self.gap * u32::try_from(number).ok()?;
        (number < self.end).then_some((due, number, number.is_multiple_of(self.one_write_in)))
    }
}

/// A new client id. The cluster recognizes a repeated write by its client id and sequence number,
/// so each client here needs an id of its own.
pub(crate) fn new_client() -> u64 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    u64::from(std::process::id()) << 32 | u64::from(NEXT.fetch_add(1, Ordering::Relaxed))
}

async fn ask(channel: Channel, turns: Turns) -> Tally {
    let mut client = DiscoClient::new(channel);
    let mut tally = Tally::default();
    let who = new_client();
    let value_bytes = turns.value_bytes;
    for (due, number, writes) in turns {
        smol::Timer::at(due).await;
        let asked = Instant::now();
        let key = format!("load/{}", number % KEYS);
        let answer = if writes {
            let op = Op::KvSet(KvSet { key, value: vec![b'x'; value_bytes] });
            client
                .write(WriteRequest { client: who, sequence: number + 1, op: Some(op) })
                .await
                .map(drop)
        } else {
            let query = Query::KvGet(KvGet { key });
            client.read(ReadRequest { stale: false, query: Some(query) }).await.map(drop)
        };
        tally.note(asked.elapsed(), answer.map_err(|status| status.message().to_owned()));
    }
    tally
}

/// The results of one lane.
#[derive(Default)]
pub(crate) struct Tally {
    latencies: Vec<Duration>,
    refused: u64,
    error: Option<String>,
}

impl Tally {
    pub(crate) fn note(&mut self, took: Duration, answer: Result<(), String>) {
        match answer {
            Ok(()) => self.latencies.push(took),
            Err(error) => {
                self.refused += 1;
                self.error = Some(error);
            }
        }
    }

    pub(crate) fn add(&mut self, other: Tally) {
        self.latencies.extend(other.latencies);
        self.refused += other.refused;
        self.error = other.error.or(self.error.take());
    }

    pub(crate) fn report(mut self, took: Duration) -> Report {
        self.latencies.sort_unstable();
        let count = self.latencies.len();
        let at = |index: usize| {
            self.latencies
                .get(index.min(count.saturating_sub(1)))
                .map_or(0.0, |span| span.as_secs_f64() * 1e3)
        };
        let latency_ms = [at(count / 2), at(count * 99 / 100), at(count)];
        Report {
            answered: count as u64,
            refused: self.refused,
            took,
            latency_ms,
            error: self.error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lanes_share_the_requests_evenly_and_one_in_ten_is_a_write() {
        let plan = Plan {
            connections: 32,
            requests_per_second: 1_000,
            one_write_in: 10,
            value_bytes: 64,
            seconds: 2,
        };
        let began = Instant::now();
        let mut all: Vec<_> =
            (0..32 * LANES).flat_map(|index| Turns::new(&plan, index, began)).collect();
        all.sort_by_key(|(_, number, _)| *number);
        assert_eq!(all.len() as u64, plan.planned());
        assert_eq!(all.iter().filter(|(_, _, writes)| *writes).count(), 200);
        assert_eq!(all[1_999].0 - began, Duration::from_millis(1_999));
    }
}
