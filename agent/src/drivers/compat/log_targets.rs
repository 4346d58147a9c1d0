//! The setting `log` names modules. Up to f15b0fb3, all drivers were modules of the crate `agent`, and settings with these names still work.

/// The beginning of a log target, and the same part of its name in f15b0fb3. The first row that fits counts.
const MOVED: [(&str, &str); 9] = [
    ("disco_runner::task_logs", "agent::drivers::task_logs"),
    ("disco_runner::archives", "agent::drivers::images"),
    ("disco_runner::copies", "agent::drivers::copies"),
    ("disco_runner", "agent::drivers::runner"),
    ("disco_pki", "agent::drivers::pki"),
    ("disco_provider", "agent::drivers::provider"),
    ("disco_script", "agent::drivers::script"),
    ("disco_net", "agent::drivers"),
    ("disco_os", "agent::drivers"),
];

/// The name that this log target had in f15b0fb3, if that was another one.
pub(crate) fn former(target: &str) -> Option<String> {
    MOVED.iter().find_map(|(now, then)| Some(format!("{then}{}", target.strip_prefix(now)?)))
}
