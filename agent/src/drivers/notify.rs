//! Sends notices about the cluster's problems to the user's webhook, and a regular heartbeat to the
//! user's monitoring service. `docs/reference/json.md` describes the JSON of a notice.

use disco_http::{certificate_error, untrusted};
use disco_model::cluster::notice::{Notice, NoticeLine, shown};
use disco_os::helpers;
use serde_json::{Value, json};
use std::time::Duration;
use ureq::http::Uri;

const ANSWER_WITHIN: Duration = Duration::from_secs(15);
/// Discord accepts at most 2000 characters per message.
const TEXT_CHARS_MAX: usize = 1900;
const GOOGLE_CHAT: &str = "chat.googleapis.com";

/// Posts a notice about the cluster's problems to its webhook.
///
/// # Errors
/// The receiver cannot be reached, or does not accept the notice. The error message omits the
/// secret parts of the URL.
///
/// # When notices are posted
/// The first notice confirms that the URL works. A failed post is retried, at first after seconds
/// and later every 10 minutes. A manager that has reported a missing leader also posts when the
/// problem is resolved, unless it has restarted or is no longer a manager.
pub async fn post(notice: Notice) -> Result<(), String> {
    helpers::unblock(move || send(&notice.url, Some(&body(&notice)))).await
}

/// Sends a heartbeat as a GET request, which all monitoring services accept.
///
/// After a problem or a failed heartbeat, the leader tries again every 20 seconds. A new leader
/// waits 20 seconds before its first heartbeat.
///
/// # Errors
/// As [`post`].
pub(crate) async fn heartbeat(url: String) -> Result<(), String> {
    helpers::unblock(move || send(&url, None)).await
}

/// Posts `body` to `url` as JSON, or sends a GET request if there is none. Blocks until the
/// response arrives. The error message masks the URL, which may contain a secret.
fn send(url: &str, body: Option<&Value>) -> Result<(), String> {
    let agent = disco_http::agent(disco_http::config().timeout_global(Some(ANSWER_WITHIN)));
    let response = match body {
        Some(body) => agent.post(url).content_type("application/json").send(body.to_string()),
        None => agent.get(url).call(),
    };
    let response = response.map_err(|error| match certificate_error(&error) {
        Some(rejected) => untrusted("it", rejected),
        None => error.to_string().replace(url, &shown(url)),
    })?;
    if response.status().is_success() {
        Ok(())
    } else {
        Err(format!("it answers {}", response.status()))
    }
}

/// Returns the JSON for a webhook. One object serves Slack and Mattermost (`text`), Discord
/// (`content`) and programs (the other fields). Google Chat rejects unknown fields, so it gets only
/// `text`.
fn body(notice: &Notice) -> Value {
    let text = text(notice);
    let uri: Uri = notice.url.parse().unwrap_or_default();
    if uri.host().is_some_and(|host| host.eq_ignore_ascii_case(GOOGLE_CHAT)) {
        // `<users/all>` would notify everyone.
        return json!({ "text": text.replace('<', "‹").replace('>', "›") });
    }
    let list = |problems: &[NoticeLine]| {
        problems
            .iter()
            .map(|problem| json!({ "about": problem.about, "text": problem.text }))
            .collect::<Vec<_>>()
    };
    json!({
        "text": for_slack(&text),
        "content": text,
        // Without this, Discord would notify everyone if a text contains `@everyone`.
        "allowed_mentions": { "parse": [] },
        "cluster": notice.cluster,
        "begun": list(&notice.begun),
        "ended": list(&notice.ended),
        // How many further problems have begun, but did not fit into the list.
        "more": notice.more,
    })
}

/// Returns the notice as a chat message, with one line for each new or solved problem, shortened to
/// fit Discord's limit.
fn text(notice: &Notice) -> String {
    let cluster = &notice.cluster;
    let mut lines = Vec::new();
    if notice.is_first {
        lines.push(format!("ℹ️ {cluster}: new problems of this cluster will be posted here"));
    }
    lines.extend(notice.begun.iter().map(|problem| format!("🔴 {cluster}: {}", problem.text)));
    if notice.more > 0 {
        lines
            .push(format!("🔴 {cluster}: {} more problems; `disco status` shows all", notice.more));
    }
    lines.extend(
        notice.ended.iter().map(|problem| format!("🟢 {cluster}: solved: {}", problem.text)),
    );
    let text = lines.join("\n");
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}…\n`disco status` shows all", &text[..end]),
        None => text,
    }
}

/// Slack reads `<!channel>` and similar texts as commands, unless these three characters are
/// escaped (<https://docs.slack.dev/messaging/formatting-message-text>).
fn for_slack(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;
    use std::{io::Write, net::TcpListener, thread};
    use testkit::http::{CLOSED_PORT, read_request};

    fn notice() -> Notice {
        Notice {
            url: "https://x".into(),
            cluster: "lab".into(),
            is_first: false,
            begun: vec![NoticeLine::new("script", "the script failed: <!channel> & @everyone")],
            ended: vec![NoticeLine::new("node n2 lost", "node n2 is lost: silent for 5 s")],
            more: 2,
        }
    }

    #[test]
    fn one_message_serves_people_and_programs() {
        let body = body(&notice());
        let text = "🔴 lab: the script failed: <!channel> & @everyone\n🔴 lab: 2 more problems; \
                    `disco status` shows all\n🟢 lab: solved: node n2 is lost: silent for 5 s";
        assert_eq!(body["content"], text);
        assert_eq!(
            body["text"],
            text.replace('&', "&amp;").replace("<!channel>", "&lt;!channel&gt;")
        );
        assert_eq!(
            body["ended"],
            json!([{ "about": "node n2 lost", "text": "node n2 is lost: silent for 5 s" }])
        );
        let long = Notice { begun: vec![NoticeLine::new("a", "ä".repeat(3_000))], ..notice() };
        assert!(super::text(&long).chars().count() < 2_000);
    }

    #[test]
    fn google_chat_gets_only_the_text() {
        let body = |url: &str| body(&Notice { url: url.into(), ..notice() });
        let text = text(&notice()).replace("<!channel>", "‹!channel›");
        assert_eq!(body("https://chat.googleapis.com/v1/spaces/a?key=b"), json!({ "text": text }));
        assert_eq!(body("https://example.org/chat.googleapis.com")["cluster"], "lab");
    }

    #[test]
    fn only_a_success_counts_and_errors_hide_the_secret_part_of_the_url() {
        let server = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let url = format!("http://{}/secret", server.local_addr().expect("it is bound"));
        let answers = thread::spawn(move || {
            for status in ["204 No Content", "302 Found\r\nlocation: /elsewhere", "404 Not Found"] {
                let (mut client, _) = server.accept().expect("a client connects");
                let request = read_request(&client).expect("it sends a request");
                assert_eq!(request.body, body(&notice()).to_string().as_bytes());
                write!(
                    client,
                    "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
                )
                .expect("the client reads");
            }
        });
        let post = |url: &str| block_on(post(Notice { url: url.into(), ..notice() }));
        assert_eq!(post(&url), Ok(()));
        assert_eq!(post(&url), Err("it answers 302 Found".into()));
        assert_eq!(post(&url), Err("it answers 404 Not Found".into()));
        answers.join().expect("the server answered all three");
        let refused = post(&format!("http://{CLOSED_PORT}/secret")).expect_err("nothing listens");
        assert!(refused.contains("refused") && !refused.contains("secret"), "{refused}");
    }
}
