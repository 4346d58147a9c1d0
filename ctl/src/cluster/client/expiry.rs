//! Tells the user that the folder's login has expired, or will expire soon.

use super::{Client, Key};
use crate::terminal::out::{Out, now_ms};
use disco_model::base::units::rfc3339;
use disco_pki::Subject;
use std::sync::Once;

const WARNING_MS: u64 = 30 * 24 * 3_600_000;

impl Client {
    fn login(&self) -> Option<disco_pki::Identity> {
        let Key::Certificate(trust, _) = &self.key else { return None };
        trust.identity()
    }

    pub(super) fn has_expired(&self) -> bool {
        self.login().is_some_and(|login| login.not_after_ms <= now_ms())
    }

    /// Whether `disco` renews this login automatically, as it does for an administrator. Logins for
    /// CI and monitoring expire on a fixed date. True if the client has no certificate.
    pub(super) fn renews_itself(&self) -> bool {
        self.login().is_none_or(|login| matches!(login.subject, Subject::Admin(_)))
    }

    /// Prints a warning in the login's last 30 days, once for each command.
    pub fn warn_of_expiry(&self) {
        static WARNED: Once = Once::new();
        if let Some(warning) = self.login().and_then(|it| warning(it.not_after_ms, now_ms())) {
            WARNED.call_once(|| Out::new(false).say(warning));
        }
    }
}

fn warning(expires_ms: u64, now_ms: u64) -> Option<String> {
    (expires_ms.checked_sub(now_ms)? <= WARNING_MS).then(|| {
        format!(
            "warning: this login expires on {:.10}; an administrator makes a new one with \
             `disco ca issue`",
            rfc3339(expires_ms)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_warns_only_in_its_last_30_days() {
        let on_day = |day: u64| warning(365 * 86_400_000, day * 86_400_000);
        assert_eq!([0, 334, 366].map(on_day), [None, None, None]);
        for day in [335, 364] {
            assert!(on_day(day).is_some_and(|text| text.contains("expires on 1971-01-01;")));
        }
    }
}
