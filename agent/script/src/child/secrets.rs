//! Keeps the values of secrets outside of the script. The script has only marks for them
//! (`prelude/on_demand/secrets.js`), and requests have lists of texts and names.

use disco_model::projects::secret_text::in_json;
use serde::Deserialize;
use serde_json::Value;
use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicBool, Ordering},
};
use url::{Position, Url};

/// A mark has this word between two noncharacters.
pub(super) const WORD: &str = "zQ7sEcReT";
const ENDS: [char; 2] = ['\u{FDD0}', '\u{FDD1}'];
/// What output and errors show for a secret.
const HIDDEN: &str = "[secret]";
/// A shorter value is in many texts by chance, and hiding it there would give it away.
pub(super) const HIDDEN_BYTES_MIN: usize = 6;
/// A shorter path, like `/api/v1`, is not what makes a URL a secret.
const TOKEN_PATH_BYTES_MIN: usize = 16;

pub(super) const MISPLACED: &str = "a secret is used where it cannot get its value: it works in \
    `env` and `files` of a service, in fetch(), and as the key of an HMAC";

/// Until the script has made a mark, no text is searched for one.
static HAS_MARKS: AtomicBool = AtomicBool::new(false);
/// What this process has sent of secrets, longest first. A server may repeat it in its answer.
static SENT: Mutex<Vec<String>> = Mutex::new(Vec::new());

pub(super) fn expect_marks() {
    HAS_MARKS.store(true, Ordering::Relaxed);
}

/// Whether the text has a mark, or what is left of one.
pub(super) fn has_mark(text: &str) -> bool {
    let is_word = |part: &[u8]| part.eq_ignore_ascii_case(WORD.as_bytes());
    HAS_MARKS.load(Ordering::Relaxed)
        && (text.contains(ENDS) || text.as_bytes().windows(WORD.len()).any(is_word))
}

/// For text that people read.
pub(super) fn redacted(text: String) -> String {
    let text = without_values(text, HIDDEN_BYTES_MIN);
    if !has_mark(&text) {
        return text;
    }
    let mut pieces = text.split(ENDS[0]);
    let first = pieces.next().unwrap_or_default().to_owned();
    pieces.fold(first, |shown, piece| {
        shown + HIDDEN + piece.split_once(ENDS[1]).map_or(piece, |(_, rest)| rest)
    })
}

/// A text that may have secrets in it.
#[derive(Deserialize)]
pub(super) struct Parts(Vec<Part>);

#[derive(Deserialize)]
#[serde(untagged)]
enum Part {
    Text(String),
    Secret {
        secret: String,
        /// How many JSON strings are around it.
        #[serde(default)]
        json: u8,
        /// It is percent-encoded.
        #[serde(default)]
        url: bool,
    },
}

impl Parts {
    pub(super) fn secrets(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|part| match part {
            Part::Secret { secret, .. } => Some(secret.as_str()),
            Part::Text(_) => None,
        })
    }

    /// `values` has the values of the secrets by their names.
    pub(super) fn filled(&self, values: &Value) -> String {
        self.fill(values, |_| false)
    }

    /// Like `filled`. A password is percent-encoded, because it would end at its first `/`.
    pub(super) fn filled_url(&self, values: &Value) -> String {
        let shown = self.shown();
        let after_scheme = shown.split_once("://").map_or("", |(_, rest)| rest);
        let authority = after_scheme.split(['/', '?', '#']).next().unwrap_or_default();
        let login = authority.rsplit_once('@').map_or("", |(login, _)| login);
        let in_login = login.matches(HIDDEN).count();
        self.fill(values, |number| number < in_login)
    }

    /// `is_encoded` gets the number of secrets before each one.
    fn fill(&self, values: &Value, is_encoded: impl Fn(usize) -> bool) -> String {
        let mut filled = String::new();
        let mut number = 0;
        for part in &self.0 {
            match part {
                Part::Text(text) => filled.push_str(text),
                Part::Secret { secret, json, url } => {
                    let value = in_json(trimmed(&values[secret]), (*json).into());
                    filled += &if *url || is_encoded(number) { encoded(&value) } else { value };
                    number += 1;
                }
            }
        }
        filled
    }

    pub(super) fn shown(&self) -> String {
        let shown = self.0.iter().map(|part| match part {
            Part::Text(text) => text.as_str(),
            Part::Secret { .. } => HIDDEN,
        });
        shown.collect()
    }
}

/// A request is about to send these secrets. `login`: what it makes of its URL's password.
pub(super) fn remember(values: &Value, login: Option<String>) {
    let Some(values) = values.as_object() else { return };
    let mut sent = SENT.lock().unwrap_or_else(PoisonError::into_inner);
    sent.extend(login);
    for value in values.values().map(trimmed) {
        sent.extend([value.to_owned(), encoded(value), in_json(value, 1), in_json(value, 2)]);
        if let Ok(url) = Url::parse(value) {
            sent.extend(url.password().map(String::from));
            // Of a webhook's URL, the server sees only this part.
            let path = &url[Position::BeforePath..];
            if path.len() >= TOKEN_PATH_BYTES_MIN {
                sent.push(path.to_owned());
            }
        }
    }
    sent.sort_by(|a, b| (b.len(), b).cmp(&(a.len(), a)));
    sent.dedup();
}

/// Takes the secrets that were sent out of a text, if they have at least `bytes_min`.
pub(super) fn without_values(text: String, bytes_min: usize) -> String {
    let sent = SENT.lock().unwrap_or_else(PoisonError::into_inner);
    let long = sent.iter().filter(|form| form.len() >= bytes_min);
    long.fold(text, |text, form| text.replace(form.as_str(), HIDDEN))
}

/// A value from a file or a pipe often ends with a newline, which no header or URL can have.
fn trimmed(value: &Value) -> &str {
    value.as_str().unwrap_or_default().trim_end_matches(['\r', '\n'])
}

fn encoded(value: &str) -> String {
    url::form_urlencoded::byte_serialize(value.as_bytes()).collect::<String>().replace('+', "%20")
}
