//! Checks the passwords of password-protected services (HTTP Basic authentication, RFC 7617), and limits the number of failed attempts.

use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use disco_model::{limits::WRONG_LOGINS_KEPT, secret::SecretValue};
use proto::Source;
use ring::hmac::{self, HMAC_SHA256, Key};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

/// When a page sends its own `Authorization: Bearer`, the browser leaves out the password. This cookie proves the login then.
pub(super) const COOKIE: &str = "disco_login";
/// The maximum number of failed attempts from one address within `PERIOD`. Once the limit is reached, even the right password is refused
/// until the period is over.
const WRONG_MAX: u32 = 10;
pub(crate) const PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// With the value for `COOKIE`.
    Welcome {
        proof: String,
    },
    /// The password is missing or wrong, so the visitor is asked for it.
    Ask,
    TooManyTries,
}

/// For each address, the number of failed attempts and the time of the first failure.
#[derive(Default)]
pub(super) struct Logins(RefCell<BTreeMap<Source, (u32, Instant)>>);

impl Logins {
    /// Checks a visitor's login. `shown` is the value of the `Authorization` header. `known` lists the valid logins, one `user:password`
    /// per line.
    pub(super) fn check(&self, from: IpAddr, host: &str, shown: Option<&[u8]>, cookie: Option<&[u8]>, known: &SecretValue) -> Verdict {
        let Some(proof) = shown.and_then(|shown| proof(host, shown, cookie)) else { return Verdict::Ask };
        let source = Source::of(from);
        let mut wrong = self.0.borrow_mut();
        wrong.retain(|_, (_, since)| since.elapsed() < PERIOD);
        if wrong.get(&source).is_some_and(|(count, _)| *count >= WRONG_MAX) {
            return Verdict::TooManyTries;
        }
        if is_known(host, &proof, known) {
            return Verdict::Welcome { proof: URL_SAFE_NO_PAD.encode(proof) };
        }
        if wrong.len() >= WRONG_LOGINS_KEPT
            && !wrong.contains_key(&source)
            && let Some(oldest) = wrong.iter().min_by_key(|(_, (_, since))| *since).map(|(source, _)| *source)
        {
            wrong.remove(&oldest);
        }
        wrong.entry(source).or_insert((0, Instant::now())).0 += 1;
        Verdict::Ask
    }
}

/// The host, signed with the login. `None`: the request makes no attempt.
fn proof(host: &str, shown: &[u8], cookie: Option<&[u8]>) -> Option<Vec<u8>> {
    match shown.split_at_checked(6).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"basic ")) {
        Some((_, login)) => {
            Some(hmac::sign(&Key::new(HMAC_SHA256, &STANDARD.decode(login.trim_ascii()).ok()?), host.as_bytes()).as_ref().into())
        }
        None => URL_SAFE_NO_PAD.decode(cookie?).ok(),
    }
}

/// Keeps going after a match, so that the timing reveals nothing about a password.
fn is_known(host: &str, proof: &[u8], known: &SecretValue) -> bool {
    let lines = known.as_bytes().split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| line.contains(&b':'));
    lines.fold(false, |found, line| found | hmac::verify(&Key::new(HMAC_SHA256, line), host.as_bytes(), proof).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_login_passes_until_there_were_too_many_wrong_ones() {
        let (logins, known) = (Logins::default(), SecretValue::new(b"anna:one\nben:t:wo\r\n".to_vec()));
        let check = |from: &str, login: &str| {
            let shown = format!("Basic {}", STANDARD.encode(login));
            logins.check(from.parse().expect("an address"), "a.org", Some(shown.as_bytes()), None, &known)
        };
        assert!(matches!(check("10.0.0.1", "anna:one"), Verdict::Welcome { .. }));
        assert!(matches!(check("10.0.0.1", "ben:t:wo"), Verdict::Welcome { .. }));
        assert_eq!(logins.check("10.0.0.1".parse().expect("an address"), "a.org", None, None, &known), Verdict::Ask);
        for wrong in ["", "anna:two", "anna:one\nben:t:wo", "ANNA:one", "anna", "ben:t", "x:y", ":", "a:b", "b:c"] {
            assert_eq!(check("10.0.0.1", wrong), Verdict::Ask, "{wrong}");
        }
        assert_eq!(check("10.0.0.1", "anna:one"), Verdict::TooManyTries);
        assert!(matches!(check("10.0.0.2", "anna:one"), Verdict::Welcome { .. }), "other addresses should not be blocked");
        let nobody = SecretValue::new(Vec::new());
        assert_eq!(logins.check("10.0.0.3".parse().expect("an address"), "a.org", Some(b"Basic "), None, &nobody), Verdict::Ask);
    }

    #[test]
    fn a_token_of_the_application_is_no_wrong_password_and_passes_after_a_login() {
        let (logins, known) = (Logins::default(), SecretValue::new(b"anna:one".to_vec()));
        let check = |host, shown: &[u8], cookie: Option<&[u8]>| logins.check([10, 0, 0, 1].into(), host, Some(shown), cookie, &known);
        (0..2 * WRONG_MAX).for_each(|_| assert_eq!(check("a.org", b"Bearer x", None), Verdict::Ask));
        let Verdict::Welcome { proof } = check("a.org", b"Basic YW5uYTpvbmU=", None) else { panic!("the login is right") };
        assert!(matches!(check("a.org", b"Bearer x", Some(proof.as_bytes())), Verdict::Welcome { .. }));
        (0..WRONG_MAX).for_each(|_| assert_eq!(check("b.org", b"Bearer x", Some(proof.as_bytes())), Verdict::Ask));
        assert_eq!(check("a.org", b"Bearer x", Some(proof.as_bytes())), Verdict::TooManyTries, "a cookie must be no way to guess");
    }
}
