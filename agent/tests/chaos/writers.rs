//! Clients that write continuously, one for each node, and a ledger of all acknowledged writes.
//!
//! A writer repeats a write under the same request id until it is acknowledged. So when the writers
//! have paused, no write has an unknown outcome, and the key-value store must hold exactly the keys
//! in the ledger.

use crate::{
    NODES,
    cluster::{Cluster, HEALTHY_WITHIN},
    wire,
};
use async_io::Timer;
use proto::{
    Channel,
    v1::{self, write_request::Op},
};
use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};
use testkit::{daemon::block_on, wait::until};

/// Pause between two writes of one writer, so that the disk has time for other work.
const PACE: Duration = Duration::from_millis(40);
/// How long a writer waits for an answer before it repeats the write. This is longer than a node's
/// own time limit for a request.
const REPEAT_AFTER: Duration = Duration::from_secs(13);
/// Like `REPEAT_AFTER`, but for a writer that can try another node next.
const KNOCK_ELSEWHERE_AFTER: Duration = Duration::from_secs(3);
const REFUSED_PAUSE: Duration = Duration::from_millis(20);
/// Number of keys that a writer keeps in the store. If there are more, the writer deletes its
/// oldest key after each write.
const KEYS_KEPT: u64 = 500;

/// Records the keys that must be in the store (their write was acknowledged, and they have not been
/// deleted since). Also records the timing of the acknowledgements.
pub struct Ledger {
    keys: BTreeMap<String, Vec<u8>>,
    acknowledged: u64,
    last: Instant,
    longest: Duration,
}

impl Ledger {
    fn acknowledge(&mut self) {
        self.longest = self.longest.max(self.last.elapsed());
        self.last = Instant::now();
        self.acknowledged += 1;
    }
}

/// Statistics about the acknowledgements since the last call to [`Writers::resume`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Told {
    pub acknowledged: u64,
    /// The longest time in which no writer got an acknowledgement.
    pub pause: Duration,
}

pub struct Writers {
    ledger: Arc<Mutex<Ledger>>,
    resting: Arc<AtomicBool>,
    /// Number of writers that are waiting for an answer.
    busy: Arc<AtomicUsize>,
    ended: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    sockets: Vec<PathBuf>,
}

impl Writers {
    /// Starts the writers. They stay paused until [`Writers::resume`] is called.
    pub fn start(cluster: &Cluster) -> Writers {
        let ledger = Ledger {
            keys: BTreeMap::new(),
            acknowledged: 0,
            last: Instant::now(),
            longest: Duration::ZERO,
        };
        let sockets: Vec<PathBuf> = (0..NODES).map(|node| cluster.socket(node)).collect();
        let mut writers = Writers {
            ledger: Arc::new(Mutex::new(ledger)),
            resting: Arc::new(AtomicBool::new(true)),
            busy: Arc::new(AtomicUsize::new(0)),
            ended: Arc::new(AtomicBool::new(false)),
            threads: Vec::new(),
            sockets,
        };
        for node in 0..NODES {
            let writer = Writer {
                node,
                sockets: writers.sockets.clone(),
                pinned: cluster.managers() == NODES,
                ledger: writers.ledger.clone(),
                resting: writers.resting.clone(),
                busy: writers.busy.clone(),
                ended: writers.ended.clone(),
            };
            writers.threads.push(std::thread::spawn(move || writer.work()));
        }
        writers
    }

    pub fn resume(&self) {
        let mut ledger = self.ledger.lock().expect("no writer panics");
        (ledger.acknowledged, ledger.last, ledger.longest) = (0, Instant::now(), Duration::ZERO);
        self.resting.store(false, Ordering::SeqCst);
    }

    /// Waits until any writer gets another acknowledgement. Returns how long that took.
    ///
    /// # Panics
    /// No writer gets an acknowledgement before the time limit `within` expires.
    pub fn until_acknowledged(&self, within: Duration) -> Duration {
        let asked = Instant::now();
        let seen = || self.ledger.lock().expect("no writer panics").last > asked;
        until("an acknowledged write", within, || seen().then(|| asked.elapsed()))
    }

    /// Pauses the writers and waits until each has the answer to its last write.
    ///
    /// # Errors
    /// A write is not acknowledged within [`HEALTHY_WITHIN`].
    pub fn rest(&self) -> Result<Told, String> {
        self.resting.store(true, Ordering::SeqCst);
        let asked = Instant::now();
        while self.busy.load(Ordering::SeqCst) > 0 {
            if asked.elapsed() > HEALTHY_WITHIN {
                return Err(format!(
                    "the cluster is healthy, but did not acknowledge a write within \
                     {HEALTHY_WITHIN:?}"
                ));
            }
            std::thread::park_timeout(Duration::from_millis(5));
        }
        let ledger = self.ledger.lock().expect("no writer panics");
        Ok(Told { acknowledged: ledger.acknowledged, pause: ledger.longest })
    }

    /// Reads the key-value store through `node`, and compares it with the ledger.
    ///
    /// # Errors
    /// The error lists the first few keys that were lost or changed, and the first few deleted keys
    /// that have reappeared.
    pub fn compare(&self, node: usize) -> Result<(), String> {
        let found = wire::keys(&self.sockets[node], "chaos/", HEALTHY_WITHIN)
            .map_err(|status| format!("the keys cannot be read: {status}"))?;
        let found: BTreeMap<String, Vec<u8>> = found.into_iter().collect();
        let ledger = self.ledger.lock().expect("no writer panics");
        let lost: Vec<&String> = ledger
            .keys
            .iter()
            .filter(|(key, value)| found.get(*key) != Some(value))
            .map(|(key, _)| key)
            .collect();
        let surplus: Vec<&String> =
            found.keys().filter(|key| !ledger.keys.contains_key(*key)).collect();
        if lost.is_empty() && surplus.is_empty() {
            return Ok(());
        }
        let some =
            |keys: &[&String]| format!("{} ({:?} …)", keys.len(), &keys[..keys.len().min(5)]);
        Err(format!(
            "acknowledged writes lost: {}; deleted keys that are back: {}",
            some(&lost),
            some(&surplus)
        ))
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            // If the thread panicked, it has already printed the message.
            let _ = thread.join();
        }
    }
}

struct Writer {
    node: usize,
    sockets: Vec<PathBuf>,
    /// Whether the writer uses only its own node. Otherwise it tries the next node after a failure,
    /// as `disco` does.
    pinned: bool,
    ledger: Arc<Mutex<Ledger>>,
    resting: Arc<AtomicBool>,
    busy: Arc<AtomicUsize>,
    ended: Arc<AtomicBool>,
}

impl Writer {
    fn work(&self) {
        block_on(async |spawner| {
            let open = |socket: &PathBuf| {
                Channel::unix(spawner.clone(), socket.clone(), wire::limits(self.patience()))
            };
            let channels: Vec<Channel> = self.sockets.iter().map(open).collect();
            let mut sequence = 0;
            let mut turn = 0u64;
            while !self.ended.load(Ordering::SeqCst) {
                // Count this writer as busy before reading `resting`. Otherwise `rest` could see no
                // busy writer while a write begins.
                self.busy.fetch_add(1, Ordering::SeqCst);
                if self.resting.load(Ordering::SeqCst) {
                    self.busy.fetch_sub(1, Ordering::SeqCst);
                    Timer::after(REFUSED_PAUSE).await;
                    continue;
                }
                let key = self.key(turn);
                let value = format!("{turn} by {}", Cluster::name(self.node)).into_bytes();
                let set = Op::KvSet(v1::KvSet { key: key.clone(), value: value.clone() });
                if self.until_acknowledged(&channels, &mut sequence, set).await {
                    self.ledger
                        .lock()
                        .expect("no thread panics with this lock")
                        .keys
                        .insert(key, value);
                }
                if let Some(oldest) = turn.checked_sub(KEYS_KEPT).map(|turn| self.key(turn)) {
                    let delete = Op::KvDelete(v1::KvDelete { key: oldest.clone() });
                    if self.until_acknowledged(&channels, &mut sequence, delete).await {
                        self.ledger
                            .lock()
                            .expect("no thread panics with this lock")
                            .keys
                            .remove(&oldest);
                    }
                }
                self.busy.fetch_sub(1, Ordering::SeqCst);
                turn += 1;
                Timer::after(PACE).await;
            }
        });
    }

    fn patience(&self) -> Duration {
        if self.pinned { REPEAT_AFTER } else { KNOCK_ELSEWHERE_AFTER }
    }

    fn key(&self, turn: u64) -> String {
        format!("chaos/{}/{turn:06}", Cluster::name(self.node))
    }

    /// Repeats the request until it is acknowledged. `false` if the test ends first.
    async fn until_acknowledged(&self, channels: &[Channel], sequence: &mut u64, op: Op) -> bool {
        *sequence += 1;
        let client = u64::from(std::process::id()) << 8 | self.node as u64;
        let request = v1::WriteRequest { client, sequence: *sequence, op: Some(op) };
        let mut asked_node = self.node;
        while channels[asked_node].admin_client().write(request.clone()).await.is_err() {
            asked_node = if self.pinned { asked_node } else { (asked_node + 1) % NODES };
            if self.ended.load(Ordering::SeqCst) {
                return false;
            }
            Timer::after(REFUSED_PAUSE).await;
        }
        self.ledger.lock().expect("no thread panics with this lock").acknowledge();
        true
    }
}
