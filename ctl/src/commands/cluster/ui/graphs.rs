//! Answers the page's request for the graphs of one service, from the history that the nodes keep.

use crate::{
    cluster::client::Client,
    commands::cluster::top::{
        charts::Clock,
        history::History,
        metrics::{Metric, minutes_per_column},
        timeline::Minute,
    },
    terminal::out::now_ms,
    web::{Answer, answer, text},
};
use disco_model::base::duration::MINUTE_MS;
use hyper::http::StatusCode;
use proto::v1;
use serde_json::{Map, Value, json};

/// A graph is about this many pixels wide.
const COLUMNS_MAX: usize = 200;

/// Answers the page's request for one service's graphs with JSON. `query` has the form
/// `service=NAME&minutes=720`. A service's name needs no escaping.
pub async fn of_service(mut client: Client, query: &str) -> Answer {
    let value = |name: &str| query.split('&').find_map(|part| part.strip_prefix(name));
    let minutes = value("minutes=").and_then(|minutes| minutes.parse::<u32>().ok());
    let (Some(service), Some(minutes)) = (value("service="), minutes) else {
        return text(StatusCode::BAD_REQUEST, "the query needs `service` and `minutes`\n");
    };
    let since_ms = now_ms().saturating_sub(u64::from(minutes) * MINUTE_MS);
    let request = v1::HistoryRequest {
        since_ms,
        service: service.into(),
        // The charts of the whole cluster show only its servers.
        with_devices: !service.is_empty(),
        ..Default::default()
    };
    match History::read(&mut client, request).await {
        Ok(history) => {
            answer(StatusCode::OK, "application/json", to_json(&history, service).to_string())
        }
        Err(failure) => text(StatusCode::BAD_GATEWAY, &failure.in_one_line()),
    }
}

/// Builds the data for a service's graphs. Each metric has the peak of each column (`null` for a
/// column without a value), and the overall peak with its time. Counts also have the sum of each
/// column.
fn to_json(history: &History, service: &str) -> Value {
    let minutes = history.timeline.total(service);
    let step = minutes_per_column(minutes.len(), COLUMNS_MAX);
    let graph = |metric: Metric| {
        let columns = minutes.chunks(step).map(|column| Some(metric.peak(column)?.0));
        let sum = |column: &[Minute]| column.iter().filter_map(|it| metric.value(it)).sum::<f64>();
        let sums = matches!(metric, Metric::Requests | Metric::Errors)
            .then(|| Vec::from_iter(minutes.chunks(step).map(sum)));
        let graph = json!({
            "columns": Vec::from_iter(columns), "sums": sums, "peak": metric.peak(&minutes),
        });
        (metric.name().to_owned(), graph)
    };
    json!({
        "since_ms": minutes.first().map(|minute| minute.at_ms), "step_ms": step as u64 * MINUTE_MS,
        "metrics": Map::from_iter(Metric::ALL.map(graph)), "marks": history.marks,
        "notes": history.gap_notes(Clock::FOR_BROWSER),
    })
}
