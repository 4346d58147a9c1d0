//! Counts visitors' requests, and remembers the newest ones for `disco logs --requests`.
//!
//! The requests are kept only in memory, because this process cannot open files. The memory is
//! allocated only when requests arrive.

use super::{protocol::head::RequestHead, wire::events::now_ms};
use disco_model::{
    base::limits::{REQUEST_PATH_CHARS_MAX, REQUESTS_KEPT},
    network::ingress::IngressRoute,
    projects::deploy::WEBHOOKS,
    services::task::TaskNumber,
};
use disco_os::wall_clock::wall_ms;
use minicbor::{Decode, Encode};
use std::{
    cell::{RefCell, RefMut},
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    sync::Arc,
};

/// The maximum number of requests in one message to the daemon.
const BATCH: usize = 64;
const SPARE_TEXTS_MAX: usize = 256;
/// Longer method names are cut off. All standard methods fit.
const METHOD_CHARS_MAX: usize = 16;

/// The record of a request that has been answered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RequestRecord {
    /// The request's sequence number. A service's requests on this node are numbered consecutively.
    /// After a restart of this process, the numbering jumps to a higher value.
    #[n(0)]
    pub number: u64,
    /// When the answer began: milliseconds since 1970.
    #[n(1)]
    pub at_ms: u64,
    /// The method and the path. The query is left out, because it may contain secrets.
    #[n(2)]
    pub asked: String,
    /// The HTTP status, or 0 if the visitor disconnected before the answer began.
    #[n(3)]
    pub status: u16,
    /// The time until the answer began.
    #[n(4)]
    pub took_ms: u64,
    /// `None`: no task of the cluster has answered.
    #[n(5)]
    pub task: Option<TaskNumber>,
    /// The visitor's address. This and the next two are missing if the process is of an earlier
    /// release.
    #[n(6)]
    pub address: Option<String>,
    #[n(7)]
    pub host: Option<String>,
    /// The size of the answer's body. Also missing for an answer that is still open, such as a
    /// WebSocket.
    #[n(8)]
    pub bytes: Option<u64>,
}

/// A filter that selects the requests to return to the daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RequestFilter {
    /// The full name of the service.
    #[n(0)]
    pub service: String,
    #[n(1)]
    pub task: Option<TaskNumber>,
    /// Milliseconds since 1970.
    #[n(2)]
    pub since_ms: u64,
    /// Return only requests whose `number` is higher than this.
    #[n(3)]
    pub after: u64,
    /// Return only this many of the most recent requests. 0 means no limit.
    #[n(4)]
    pub newest: u32,
}

/// One page of the wanted requests, oldest first. The daemon asks again to get the next page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RequestPage {
    #[n(0)]
    pub requests: Vec<RequestRecord>,
    /// How many requests with a number above [`RequestFilter::after`] had already been evicted when
    /// the daemon asked.
    #[n(1)]
    pub missed: u64,
    /// More wanted requests follow after this batch.
    #[n(2)]
    pub has_more: bool,
}

/// How many requests a service has had on this node since this process began.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RequestCount {
    #[n(0)]
    pub service: String,
    #[n(1)]
    pub requests: u64,
    /// How many of the requests were answered with a status of 500 or higher.
    #[n(2)]
    pub errors: u64,
}

#[derive(Default)]
pub(super) struct RequestLog(RefCell<RequestsByService>);

#[derive(Default)]
struct RequestsByService {
    services: BTreeMap<String, OfService>,
    /// The total number of requests in the `newest` lists of all services.
    kept: usize,
    /// The texts of evicted records, which the next ones use again.
    spare: Vec<String>,
}

struct OfService {
    /// The first request gets the number `begin + 1`. `begin` is higher than all numbers that were
    /// used for this service before, whether in an earlier run of this process or during an earlier
    /// period in which the service was public.
    begin: u64,
    requests: u64,
    errors: u64,
    newest: VecDeque<Record>,
}

/// A [`RequestRecord`] in the form that is cheapest to create.
#[derive(Default)]
struct Record {
    number: u64,
    at_ms: u64,
    /// The host, the method and the path, with spaces between them.
    text: String,
    status: u16,
    took_ms: u32,
    task: Option<TaskNumber>,
    address: Option<IpAddr>,
    bytes: Option<u64>,
}

impl Record {
    fn answered(&self) -> RequestRecord {
        let &Record { number, at_ms, status, task, bytes, .. } = self;
        let (host, asked) = self.text.split_once(' ').unwrap_or_default();
        let address = self.address.map(|address| address.to_string());
        let host = Some(host.to_owned());
        RequestRecord {
            number,
            at_ms,
            asked: asked.to_owned(),
            status,
            took_ms: self.took_ms.into(),
            task,
            address,
            host,
            bytes,
        }
    }
}

impl RequestLog {
    /// Forgets the services that are no longer public.
    pub(super) fn keep(&self, is_public: impl Fn(&str) -> bool) {
        let mut known = self.known();
        known.services.retain(|service, _| is_public(service));
        known.kept = known.services.values().map(|service| service.newest.len()).sum();
    }

    pub(super) fn counts(&self) -> Vec<RequestCount> {
        let count = |(service, known): (&String, &OfService)| RequestCount {
            service: service.clone(),
            requests: known.requests,
            errors: known.errors,
        };
        self.known().services.iter().map(count).collect()
    }

    /// Returns the next page of the requests that match the filter.
    pub(super) fn find(&self, wanted: &RequestFilter) -> RequestPage {
        let known = self.known();
        let Some(service) = known.services.get(&wanted.service) else {
            return RequestPage::default();
        };

        let is_wanted = |request: &&Record| {
            request.number > wanted.after
                && request.at_ms >= wanted.since_ms
                && wanted.task.is_none_or(|task| request.task == Some(task))
        };
        let count = service.newest.iter().filter(is_wanted).count();
        let skipped =
            if wanted.newest == 0 { 0 } else { count.saturating_sub(wanted.newest as usize) };
        let requests = service
            .newest
            .iter()
            .filter(is_wanted)
            .skip(skipped)
            .take(BATCH)
            .map(Record::answered)
            .collect();

        // Report no missed requests if `wanted.after` is a number from an earlier run of this
        // process. Also report none if the daemon asks about a single task, because we do not know
        // which task the evicted requests belonged to.
        let oldest = if wanted.after > service.begin && wanted.task.is_none() {
            service.newest.front()
        } else {
            None
        };
        let missed = oldest.map_or(0, |oldest| (oldest.number - 1).saturating_sub(wanted.after));

        RequestPage { requests, missed, has_more: count - skipped > BATCH }
    }

    /// Starts the record of a request. It enters the log when its response begins.
    pub(super) fn begin(
        &self,
        route: Arc<IngressRoute>,
        address: IpAddr,
        host: &str,
        request: &RequestHead,
    ) -> RunningRequest<'_> {
        let mut text = self.known().spare.pop().unwrap_or_default();

        let method = request.method.as_str();
        let path = request.path();
        // Hide the rest of a webhook path. It is a secret, even if it matches no webhook.
        let path = if path.starts_with(WEBHOOKS) { WEBHOOKS } else { path };
        let path = if path.len() > REQUEST_PATH_CHARS_MAX {
            &path.chars().take(REQUEST_PATH_CHARS_MAX).collect::<String>()
        } else {
            path
        };

        let parts = [host, " ", &method[..method.len().min(METHOD_CHARS_MAX)], " ", path];
        text.clear();
        text.reserve_exact(parts.iter().map(|part| part.len()).sum());
        text.extend(parts);

        RunningRequest {
            requests: self,
            route,
            begun_ms: now_ms(),
            text,
            address,
            number: None,
            task: None,
            bytes: 0,
        }
    }

    /// Appends a record to a service's log, evicting an old record if the log is full. Returns the
    /// new record's number.
    fn note(&self, service: &str, record: Record) -> u64 {
        let RequestsByService { services, kept, spare } = &mut *self.known();
        let at_ms = wall_ms();
        let average = *kept / services.len().max(1);

        // `begin` is the current time in microseconds. So it is higher than all earlier numbers,
        // because no service gets more than one request per microsecond.
        let own = match services.get_mut(service) {
            Some(own) => own,
            None => services.entry(service.to_owned()).or_insert(OfService {
                begin: at_ms * 1_000,
                requests: 0,
                errors: 0,
                newest: [].into(),
            }),
        };

        own.requests += 1;
        own.errors += u64::from(record.status >= 500);
        let number = own.begin + own.requests;
        own.newest.push_back(Record { number, at_ms, ..record });
        if *kept < REQUESTS_KEPT {
            *kept += 1;
            return number;
        }

        // The log is full. Evict from a service with many records, so that a busy service does not
        // push out the requests of the others.
        let most = if own.newest.len() > average.max(1) {
            Some(own)
        } else {
            services.values_mut().max_by_key(|it| it.newest.len())
        };
        let evicted = most.and_then(|service| service.newest.pop_front());
        if let Some(record) = evicted
            && spare.len() < SPARE_TEXTS_MAX
        {
            spare.push(record.text);
        }
        number
    }

    fn known(&self) -> RefMut<'_, RequestsByService> {
        self.0.borrow_mut()
    }
}

/// A request in progress. It is logged when its response begins. The size of the response is filled
/// in when this value is dropped.
pub(super) struct RunningRequest<'a> {
    pub task: Option<TaskNumber>,
    pub bytes: u64,
    requests: &'a RequestLog,
    route: Arc<IngressRoute>,
    begun_ms: u64,
    text: String,
    address: IpAddr,
    number: Option<u64>,
}

impl RunningRequest<'_> {
    /// Logs the request with the status of its response.
    pub(super) fn answer(&mut self, status: u16) {
        let text = std::mem::take(&mut self.text);
        let took_ms = (now_ms() - self.begun_ms) as u32;
        let record = Record {
            text,
            status,
            took_ms,
            task: self.task,
            address: Some(self.address),
            ..Record::default()
        };
        self.number = Some(self.requests.note(&self.route.service, record));
    }
}

impl Drop for RunningRequest<'_> {
    fn drop(&mut self) {
        let mut known = self.requests.known();
        let record = known.services.get_mut(&self.route.service).and_then(|service| {
            let place = self.number?.checked_sub(service.newest.front()?.number)?;
            service.newest.get_mut(place as usize)
        });
        if let Some(record) = record {
            record.bytes = Some(self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(requests: &RequestLog, service: &str, status: u16, task: u64) {
        requests
            .note(service, Record { status, task: Some(TaskNumber(task)), ..Record::default() });
    }

    fn begin(requests: &RequestLog, service: &str) -> u64 {
        requests.known().services[service].begin
    }

    #[test]
    fn a_busy_service_leaves_the_requests_of_the_others() {
        let requests = RequestLog::default();
        note(&requests, "quiet", 503, 1);
        (0..REQUESTS_KEPT * 2).for_each(|_| note(&requests, "busy", 200, 2));
        let find = |service: &str| {
            requests.find(&RequestFilter { service: service.into(), ..RequestFilter::default() })
        };
        assert_eq!(find("quiet").requests[0].status, 503);
        assert_eq!(
            find("busy").requests[0].number,
            begin(&requests, "busy") + REQUESTS_KEPT as u64 + 2,
            "the oldest should be evicted"
        );
        let count = |service: &str, requests: usize, errors| RequestCount {
            service: service.into(),
            requests: requests as u64,
            errors,
        };
        assert_eq!(requests.counts(), [count("busy", REQUESTS_KEPT * 2, 0), count("quiet", 1, 1)]);
        requests.keep(|service| service == "quiet");
        assert_eq!((requests.counts().len(), requests.known().kept), (1, 1));
    }

    #[test]
    fn a_reader_gets_each_request_once_and_learns_what_it_has_missed() {
        let requests = RequestLog::default();
        (0..100).for_each(|number| note(&requests, "web", 200, number % 2));
        let wanted = RequestFilter { service: "web".into(), ..RequestFilter::default() };
        let first = requests.find(&wanted);
        assert_eq!((first.requests.len(), first.has_more, first.missed), (BATCH, true, 0));
        let after = first.requests[BATCH - 1].number;
        let rest = requests.find(&RequestFilter { after, ..wanted.clone() });
        assert_eq!(
            (rest.requests.len(), rest.has_more, rest.requests[0].number),
            (100 - BATCH, false, after + 1)
        );
        let newest = requests.find(&RequestFilter {
            newest: 3,
            task: Some(TaskNumber(1)),
            ..wanted.clone()
        });
        assert_eq!(
            newest
                .requests
                .iter()
                .map(|request| request.number - begin(&requests, "web"))
                .collect::<Vec<_>>(),
            [96, 98, 100]
        );
        (0..REQUESTS_KEPT).for_each(|_| note(&requests, "web", 200, 1));
        assert_eq!(requests.find(&RequestFilter { after, ..wanted }).missed, 100 - BATCH as u64);
    }
}
