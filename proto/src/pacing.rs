//! Slows a transfer down when it delays the other packets on its link.
//!
//! TCP sends faster until packets are dropped, and a home modem queues several seconds of packets
//! before it drops one. Heartbeats wait in the same queue, so a backup could get its own node
//! declared lost. The queue shows as a rise of the transfer's round-trip time. When that happens,
//! the transfer is limited to less than the link carries, and the limit then rises again gradually
//! (the idea of LEDBAT, RFC 6817). On a link without a long queue, there is never a limit.
//!
//! The kernel enforces the limit of an upload. A download from a server that does not pace itself
//! is limited through TCP's receive window (the idea of rLEDBAT, RFC 9840).

use disco_os::syscall::{TcpProgress, limit_receive_window, limit_sending_rate, tcp_progress};
use std::{
    io,
    net::TcpStream,
    time::{Duration, Instant},
};

const SAMPLE_EVERY: Duration = Duration::from_millis(200);
/// The delay that a transfer may add. It is far below the time after which a node is lost or an
/// election begins, and above the jitter of a wireless link.
const DELAY_MAX: Duration = Duration::from_millis(150);
/// Below this delay, the queue counts as nearly empty.
const DELAY_NEGLIGIBLE: Duration = Duration::from_millis(37);
/// A transfer may always send this many bytes a second, so it finishes even if other programs keep
/// the queue full.
const RATE_MIN: f64 = 16_000.0;
/// The fraction of the link's rate to which a transfer is limited, so that a long queue drains.
const DRAINING_SHARE: f64 = 0.75;
/// The factors by which the limit grows with each sample: fast while the queue is nearly empty, and
/// slowly while it adds a delay of up to `DELAY_MAX`.
const FAST_GROWTH: f64 = 1.12;
const SLOW_GROWTH: f64 = 1.03;
/// The remembered peak rate is multiplied by this factor with each sample. It thus fades gradually,
/// and a single slow sample is not mistaken for the link's rate.
const PEAK_DECAY: f64 = 0.8;
/// The shortest round-trip time is remembered for one to two periods of this many samples. It must
/// expire, because a path that has become longer would otherwise look like a queue for ever.
const PERIOD_SAMPLES: u32 = 150;

/// If a socket sends at least this many bytes between two samples, it is assumed to have sent a new
/// request. The heartbeat frames of a transfer stay below this size.
const REQUEST_BYTES_MIN: u64 = 64;
/// How many samples in a row must have received data before a download's round-trip time counts.
/// At the start of a reply, that time includes the time that the server took to answer.
const STEADY_SAMPLES_MIN: u32 = 2;
/// The smallest receive window, in segments. With fewer, TCP waits for its timers.
const WINDOW_SEGMENTS_MIN: u32 = 4;
/// The largest receive window that TCP can announce (RFC 7323).
const WINDOW_BYTES_MAX: u32 = 1 << 30;

/// How a connection is paced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Limits only what this side sends. For a connection to another node, because that node limits
    /// its own sending.
    Sending,
    /// Also limits what this side receives. For a connection to any machine that is not a node.
    BothDirections,
}

/// Paces `socket` until the future is dropped. Never returns.
pub async fn pace<T>(socket: &TcpStream, mode: Mode) -> T {
    let mut pacer = SocketPacer::new(mode);
    loop {
        pacer.adjust(socket);
        async_io::Timer::after(SAMPLE_EVERY).await;
    }
}

/// Returns a function that paces one blocking connection in both directions. The connection's owner
/// must call it several times a second while it reads, writes or waits.
pub fn blocking_pacer() -> Box<dyn FnMut(&TcpStream) + Send + Sync> {
    let mut pacer = SocketPacer::new(Mode::BothDirections);
    Box::new(move |socket| pacer.adjust(socket))
}

/// Measures one socket, and applies the limits to it.
struct SocketPacer {
    mode: Mode,
    /// `None` before the first sample.
    history: Option<History>,
}

/// What the earlier samples of a socket have shown.
struct History {
    sampled_at: Instant,
    progress: TcpProgress,
    sending: Pacer,
    receiving: Pacer,
    /// See [`count_steady_samples`].
    steady_samples: u32,
}

impl SocketPacer {
    fn new(mode: Mode) -> SocketPacer {
        SocketPacer { mode, history: None }
    }

    /// Takes a sample and updates the limits, unless the last sample is too recent. If the kernel
    /// cannot measure or limit the socket, the transfer continues without pacing.
    fn adjust(&mut self, socket: &TcpStream) {
        if self.history.as_ref().is_some_and(|last| last.sampled_at.elapsed() < SAMPLE_EVERY) {
            return;
        }
        if let Err(error) = self.sample(socket) {
            log::debug!("cannot limit the rate of a transfer: {error}");
        }
    }

    /// Measures the socket's rates since the last sample, and sets its new limits.
    fn sample(&mut self, socket: &TcpStream) -> io::Result<()> {
        // Get the kernel's current byte counters and round-trip times for the socket.
        let current = tcp_progress(socket)?;
        let Some(history) = &mut self.history else {
            self.history = Some(History {
                sampled_at: Instant::now(),
                sending: Pacer::new(current.smoothed_round_trip),
                receiving: Pacer::new(current.smoothed_round_trip),
                progress: current,
                steady_samples: 0,
            });
            return Ok(());
        };
        let seconds = history.sampled_at.elapsed().as_secs_f64();
        let sent = current.bytes_acknowledged.saturating_sub(history.progress.bytes_acknowledged);
        let received = current.bytes_received.saturating_sub(history.progress.bytes_received);
        (history.sampled_at, history.progress) = (Instant::now(), current);

        let limit = history.sending.next_limit(current.smoothed_round_trip, sent as f64 / seconds);
        // The cast saturates at `u32::MAX`, which means no limit.
        limit_sending_rate(socket, limit as u32)?;

        // Limit a download only once it is steady: several samples in a row have received data,
        // without a new request. Before that, the round-trip time includes the time that the server
        // took to answer, which would look like a queue.
        history.steady_samples = count_steady_samples(history.steady_samples, sent, received);
        let is_measured =
            history.steady_samples >= STEADY_SAMPLES_MIN && !current.receiving_round_trip.is_zero();
        if self.mode == Mode::BothDirections && is_measured {
            history.receiving.next_limit(current.receiving_round_trip, received as f64 / seconds);
            if let Some(window) = history.receiving.window_bytes() {
                let window_min = WINDOW_SEGMENTS_MIN * current.segment_bytes;
                limit_receive_window(socket, window.clamp(window_min, WINDOW_BYTES_MAX))?;
            }
        }
        Ok(())
    }
}

/// Returns how many samples in a row have received data without a pause or a new request, given the
/// `earlier` count and the bytes of the newest sample.
fn count_steady_samples(earlier: u32, sent: u64, received: u64) -> u32 {
    if received == 0 || sent >= REQUEST_BYTES_MIN { 0 } else { earlier.saturating_add(1) }
}

/// Chooses the rate limit for one direction of a connection, from its round-trip times. All rates
/// are in bytes a second.
struct Pacer {
    /// The shortest round-trip times of the previous and the current period. The lower one counts
    /// as the time with an empty queue.
    shortest_round_trips: [Duration; 2],
    samples_in_period: u32,
    recent_peak_rate: f64,
    /// Infinite until a long queue is first seen.
    limit: f64,
}

impl Pacer {
    fn new(round_trip: Duration) -> Pacer {
        Pacer {
            shortest_round_trips: [round_trip; 2],
            samples_in_period: 0,
            recent_peak_rate: 0.0,
            limit: f64::INFINITY,
        }
    }

    /// Returns the new limit for the rate, given the current round-trip time and the `rate`
    /// at which data has arrived since the last call. The limit grows while the
    /// link's queue adds little delay, and otherwise drops below the link's rate, so that the queue
    /// drains.
    fn next_limit(&mut self, round_trip: Duration, rate: f64) -> f64 {
        // Estimate the queue's delay as the excess over the shortest recent round trip. Keep the
        // minimum of this period and of the previous one, so that older samples are forgotten.
        let [previous, current] = &mut self.shortest_round_trips;
        self.samples_in_period = (self.samples_in_period + 1) % PERIOD_SAMPLES;
        if self.samples_in_period == 0 {
            *previous = std::mem::replace(current, round_trip);
        }
        *current = round_trip.min(*current);
        let delay = round_trip - (*previous).min(*current);
        self.recent_peak_rate = rate.max(self.recent_peak_rate * PEAK_DECAY);

        if delay <= DELAY_MAX {
            self.limit *= if delay < DELAY_NEGLIGIBLE { FAST_GROWTH } else { SLOW_GROWTH };
        } else if rate > RATE_MIN {
            // There is a queue, so the link is saturated, and the recent peak rate is its capacity.
            // Limit the transfer to a fraction of that. A nearly idle transfer (`RATE_MIN` or less)
            // has not caused the queue, and keeps its limit.
            self.limit = (self.recent_peak_rate * DRAINING_SHARE).max(RATE_MIN);
        }
        self.limit
    }

    /// Returns the receive window with which a peer sends at the limit while the link's queue is
    /// nearly empty, or `None` if there is no limit.
    fn window_bytes(&self) -> Option<u32> {
        let [previous, current] = self.shortest_round_trips;
        let round_trip = previous.min(current) + DELAY_NEGLIGIBLE;
        self.limit.is_finite().then_some((self.limit * round_trip.as_secs_f64()) as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends for ten minutes over a link with this rate and round-trip time, whose queue holds
    /// `queue_seconds`. Returns the longest delay in seconds, and the share of the link that was used.
    fn play(link_rate: f64, round_trip_ms: u64, queue_seconds: f64) -> (f64, f64) {
        const SAMPLES: u32 = 3000;
        let step = SAMPLE_EVERY.as_secs_f64();
        let round_trip = Duration::from_millis(round_trip_ms);
        let mut pacer = Pacer::new(round_trip);
        let (mut limit, mut queued, mut longest, mut total) = (f64::INFINITY, 0.0, 0.0_f64, 0.0);
        for _ in 0..SAMPLES {
            // The sender learns of the delay one sample late. In slow start, TCP sends twice as
            // fast as data is acknowledged.
            let delay = Duration::from_secs_f64(queued / link_rate);
            queued += limit.min(2.0 * link_rate) * step;
            let delivered = queued.min(link_rate * step);
            queued = (queued - delivered).min(queue_seconds * link_rate);
            longest = longest.max(queued / link_rate);
            total += delivered;
            limit = pacer.next_limit(round_trip + delay, delivered / step);
        }
        (longest, total / (link_rate * step * f64::from(SAMPLES)))
    }

    #[test]
    fn a_transfer_keeps_a_long_queue_short_and_still_uses_the_link() {
        for (link_rate, round_trip_ms) in [(64e3, 600), (250e3, 30), (250e3, 200), (5e6, 20)] {
            let (delay, share) = play(link_rate, round_trip_ms, 5.0);
            assert!(delay < 0.8 && share > 0.85, "{link_rate}: {delay} s, {share}");
        }
    }

    #[test]
    fn the_window_of_a_download_keeps_the_queue_short_and_still_uses_the_link() {
        for (link_rate, round_trip_ms) in [(64e3, 600), (250e3, 1), (250e3, 200), (5e6, 20)] {
            let empty_round_trip = Duration::from_millis(round_trip_ms);
            let mut pacer = Pacer::new(empty_round_trip);
            // The download has filled the queue before the first sample.
            pacer.next_limit(empty_round_trip + Duration::from_secs(1), link_rate);
            let (mut longest, mut total) = (Duration::ZERO, 0.0);
            for _ in 0..3000 {
                // The part of the window that is not on its way waits in the queue.
                let window = f64::from(pacer.window_bytes().expect("there is a limit"));
                let round_trip = Duration::from_secs_f64(window / link_rate).max(empty_round_trip);
                let rate = window / round_trip.as_secs_f64();
                longest = longest.max(round_trip - empty_round_trip);
                total += rate;
                pacer.next_limit(round_trip, rate);
            }
            let share = total / (3000.0 * link_rate);
            assert!(longest < 3 * DELAY_MAX && share > 0.85, "{link_rate}: {longest:?}, {share}");
        }
    }

    #[test]
    fn a_long_download_is_measured_but_short_replies_of_a_slow_server_are_not() {
        let is_measured = |samples: &[(u64, u64)]| {
            let mut count = 0;
            samples.iter().any(|(sent, received)| {
                count = count_steady_samples(count, *sent, *received);
                count >= STEADY_SAMPLES_MIN
            })
        };
        assert!(!is_measured(
            &[(500, 0), (0, 0), (0, 90_000), (500, 90_000), (0, 90_000)].repeat(9)
        ));
        assert!(is_measured(&[(500, 0), (0, 50_000), (27, 50_000)]));
    }

    #[test]
    fn a_transfer_regains_its_rate_after_the_path_has_become_longer() {
        let link_rate = 5e6;
        let mut pacer = Pacer::new(Duration::from_millis(20));
        let mut rate = link_rate;
        for _ in 0..3 * PERIOD_SAMPLES {
            rate = pacer.next_limit(Duration::from_millis(400), rate).min(link_rate);
        }
        assert!(rate >= link_rate, "{rate}");
    }

    #[test]
    fn neither_distance_nor_a_short_queue_nor_the_traffic_of_others_sets_a_limit() {
        assert!(play(125e6, 300, 0.1).1 > 0.999);
        let mut receiver = Pacer::new(Duration::from_millis(30));
        assert!(receiver.next_limit(Duration::from_secs(3), 100.0).is_infinite());
    }
}
