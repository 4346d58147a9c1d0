//! The notices about problems that the cluster posts to a URL.

use crate::base::limits::NOTIFY_BYTES_MAX;
use alloc::{collections::BTreeMap, string::String, vec::Vec};

/// A problem as a notice shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoticeLine {
    /// The subject, like `node n2 lost`. It stays the same until the problem ends, whereas numbers
    /// and reasons in `text` may change.
    pub about: String,
    /// One sentence for the user.
    pub text: String,
}

impl From<&crate::problem::Problem> for NoticeLine {
    fn from(problem: &crate::problem::Problem) -> Self {
        Self::new(problem.about(), alloc::format!("{problem}"))
    }
}

impl NoticeLine {
    pub fn new(about: impl Into<String>, text: impl Into<String>) -> NoticeLine {
        NoticeLine { about: about.into(), text: text.into() }
    }
}

/// The problems that were posted and have not ended since. Maps each problem's subject to its text.
pub type PostedProblems = BTreeMap<String, String>;

/// One message to the address in the cluster's `notify` option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub url: String,
    pub cluster: String,
    /// True if nothing has been posted to this address before.
    pub is_first: bool,
    pub begun: Vec<NoticeLine>,
    pub ended: Vec<NoticeLine>,
    /// The number of additional new problems that did not fit into the list of posted problems.
    pub more: usize,
}

/// Whether a notice can be posted to this address.
pub fn is_web_address(url: &str) -> bool {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    url.len() <= NOTIFY_BYTES_MAX
        && url.bytes().all(|byte| byte.is_ascii_graphic())
        && rest.is_some_and(|rest| !rest.starts_with(['/', '?', '#']) && !rest.is_empty())
}

/// The address without the parts that may be secret, for display: `https://hooks.example.com/…`.
pub fn shown(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return "…".into() };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = authority.rsplit('@').next().unwrap_or_default();
    alloc::format!("{scheme}://{host}/…")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_web_addresses_are_accepted() {
        let long = alloc::format!("https://{}", "a".repeat(NOTIFY_BYTES_MAX));
        for (url, expected) in [
            ("https://ntfy.sh/lab?tpl=yes&m={{.content}}", true),
            ("http://10.0.0.9:8080", true),
            ("https:///lab", false),
            ("https://", false),
            ("ftp://ntfy.sh/lab", false),
            ("ntfy.sh/lab", false),
            ("https://ntfy.sh/a b", false),
            (&long, false),
        ] {
            assert_eq!(is_web_address(url), expected, "{url}");
        }
    }

    #[test]
    fn the_shown_address_has_no_secret() {
        for (url, expected) in [
            ("https://hooks.slack.com/services/T0/B0/secret", "https://hooks.slack.com/…"),
            (
                "https://anna:secret@ntfy.example.org:8443/?auth=secret",
                "https://ntfy.example.org:8443/…",
            ),
            ("https://ntfy.sh?secret", "https://ntfy.sh/…"),
            ("secret", "…"),
        ] {
            assert_eq!(shown(url), expected);
        }
    }
}
