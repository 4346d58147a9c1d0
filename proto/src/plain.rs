//! `Debug` for two messages that contain secrets in plain text. It leaves the secrets out, so that
//! they cannot get into a log. `build.rs` turns off the derived `Debug` for these messages.

use crate::v1;
use std::fmt;

impl fmt::Debug for v1::SecretSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretSet").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Leaves out the field `orders`, which tells a node which tasks to run, and contains the secrets
/// of these tasks.
impl fmt::Debug for v1::ReportReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReportReply")
            .field("leader", &self.leader)
            .field("managers", &self.managers)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_shown() {
        let set = v1::SecretSet { name: "db".into(), value: b"aaaa".to_vec() };
        let change = Some(v1::project_write::Change::SecretSet(set));
        let write = v1::ProjectWrite { project: String::new(), change };
        assert!(format!("{write:?}").ends_with("SecretSet { name: \"db\", .. })) }"), "{write:?}");
        let reply = v1::ReportReply { orders: b"aaaa".to_vec(), ..Default::default() };
        assert!(!format!("{reply:?}").contains("97"), "{reply:?}");
    }
}
