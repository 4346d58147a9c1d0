//! The service option `logs`, which makes the nodes send a service's output to a receiver outside
//! the cluster, such as a syslog server. That receiver is also called a *drain*.

use super::container::TextOrSecret;
use crate::base::units::option;
use alloc::{
    collections::BTreeMap,
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use minicbor::{Decode, Encode};

/// The syslog facilities, in the order of their numbers (RFC 5424, 6.2.1).
pub const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv",
    "ftp", "ntp", "audit", "alert", "clock", "local0", "local1", "local2", "local3", "local4",
    "local5", "local6", "local7",
];
/// The maximum length of APP-NAME (RFC 5424, 6).
pub const TAG_BYTES_MAX: usize = 48;

pub fn is_tag(text: &str) -> bool {
    (1..=TAG_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The nodes send the output by these rules:
/// - A line is split after 16 KiB. A line without a line feed is sent after 5 s without further
///   output.
/// - The task's log is the send queue, and holds at least half of its size. The node retries with
///   pauses of up to 10 s, and continues at the same line after a restart. If `logs` is corrected,
///   each node that still runs the service sends its backlog to the new receiver.
/// - After an overflow, the receiver gets a line with the number of dropped bytes. Output is also
///   dropped and counted if the task has exited and its log is deleted, or if the service has had
///   no task on the node for 15 minutes. The status shows the number for 15 minutes after the last
///   loss, or until the daemon restarts.
/// - A daemon that restarts sends only for services that still have a task on its node. This loss
///   is not counted, nor are lost datagrams.
/// - With `requests: true`, the node that served a request sends its line, without the query. It
///   sends only from its memory, which has the newest 1,000 requests or more; older unsent ones
///   count as dropped.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LogDrain {
    /// See [`LogReceiver::parse`].
    #[n(0)]
    pub to: TextOrSecret,
    /// HTTP headers, with names in lower case. The parts of a value are joined.
    #[n(1)]
    pub headers: BTreeMap<String, Vec<TextOrSecret>>,
    /// The tag that replaces the service's name in each line.
    #[n(2)]
    pub tag: Option<String>,
    /// One of [`FACILITIES`].
    #[n(3)]
    pub facility: Option<String>,
    /// The authorities that may certify the receiver, as PEM. `None`: the authorities that the
    /// node's machine trusts.
    #[n(4)]
    pub root: Option<String>,
    /// `Some(true)`: also send a line for each request of a visitor (feature level 9).
    #[n(5)]
    pub requests: Option<bool>,
}

impl LogDrain {
    pub fn secrets(&self) -> impl Iterator<Item = &String> {
        let parts = self.headers.values().flatten().chain([&self.to]);
        parts.filter_map(
            |part| if let TextOrSecret::Secret(name) = part { Some(name) } else { None },
        )
    }

    /// Returns the name and the value of each part of the option `logs`, so that `disco plan` can
    /// show what changes. Secrets appear by name, without their values.
    pub(crate) fn options(&self) -> Vec<(String, Vec<String>)> {
        let LogDrain { to, headers, tag, facility, root, requests } = self;
        let mut options = vec![
            option("logs.to", [to.to_string()]),
            option("logs.tag", tag.clone()),
            option("logs.facility", facility.clone()),
            option("logs.root", root.clone()),
            option("logs.requests", requests.map(|is_on| is_on.to_string())),
        ];
        options.extend(headers.iter().map(|(name, parts)| {
            option(&format!("logs.headers.{name}"), parts.iter().map(TextOrSecret::to_string))
        }));
        options
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogReceiver<'a> {
    Web,
    Udp(&'a str, u16),
    Tcp(&'a str, u16),
    Tls(&'a str, u16),
    /// The path of a datagram socket on the node.
    Unix(&'a str),
}

impl LogReceiver<'_> {
    pub const FORMS: &'static str = "https://…, http://…, syslog+tls://HOST:PORT, \
                                     syslog+tcp://HOST:PORT, syslog+udp://HOST:PORT or \
                                     syslog+unix:///PATH";

    /// Parses the URL of a log receiver, which must have one of the [`LogReceiver::FORMS`]. Without
    /// a port, syslog uses 514, or 6514 for TLS. Returns `None` if the URL is invalid.
    pub fn parse(url: &str) -> Option<LogReceiver<'_>> {
        if !url.bytes().all(|byte| byte.is_ascii_graphic()) {
            return None;
        }
        let (scheme, rest) = url.split_once("://")?;
        match scheme {
            "https" | "http" => {
                rest.starts_with(|first| !"/?#:".contains(first)).then_some(LogReceiver::Web)
            }
            "syslog+udp" => {
                host_and_port(rest, 514).map(|(host, port)| LogReceiver::Udp(host, port))
            }
            "syslog+tcp" => {
                host_and_port(rest, 514).map(|(host, port)| LogReceiver::Tcp(host, port))
            }
            "syslog+tls" => {
                host_and_port(rest, 6514).map(|(host, port)| LogReceiver::Tls(host, port))
            }
            "syslog+unix" => rest.starts_with('/').then_some(LogReceiver::Unix(rest)),
            _ => None,
        }
    }
}

/// Splits `HOST`, `HOST:PORT` or `[IPV6]:PORT` into the host, without brackets, and the port.
/// Returns `None` if either is invalid.
fn host_and_port(text: &str, default_port: u16) -> Option<(&str, u16)> {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']')?,
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    let port = if port.is_empty() { default_port } else { port.strip_prefix(':')?.parse().ok()? };
    (port != 0
        && !host.is_empty()
        && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c)))
    .then_some((host, port))
}

/// Why lines of a service do not arrive.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DrainProblem {
    #[n(0)]
    Fails {
        #[n(0)]
        reason: String,
    },
    #[n(1)]
    Dropped {
        #[n(0)]
        bytes: u64,
    },
}
