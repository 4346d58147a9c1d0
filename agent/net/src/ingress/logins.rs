//! Checks the passwords of password-protected services (HTTP Basic authentication, RFC 7617), and
//! limits the number of failed attempts.

use super::htpasswd;
use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use disco_model::{base::limits::WRONG_LOGINS_KEPT, projects::secret::SecretValue};
use disco_os::helpers;
use proto::SourceNetwork;
use ring::hmac::{self, HMAC_SHA256, Key};
use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    time::{Duration, Instant},
};

/// The cookie that proves an earlier login. It is needed when a page's script sends its own
/// `Authorization: Bearer` header, because the browser then leaves out the password.
pub(super) const COOKIE: &str = "disco_login";
/// The maximum number of failed attempts from one address within `PERIOD`. Once the limit is
/// reached, even the right password is refused until the period is over.
const FAILED_ATTEMPTS_MAX: u32 = 10;
/// How many verified logins are cached. An evicted login is simply hashed again.
const VERIFIED_CACHE_SIZE: usize = 256;
pub(crate) const PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum LoginVerdict {
    /// The login is valid. `proof` is the value for `COOKIE`.
    Accepted {
        proof: String,
    },
    /// The password is missing or wrong, so the visitor is asked for it.
    PasswordRequired,
    TooManyTries,
}

#[derive(Default)]
pub(super) struct Logins {
    /// For each address, the number of failed attempts and the time of the first failure.
    failed_attempts: RefCell<BTreeMap<SourceNetwork, (u32, Instant)>>,
    /// A cache of the logins that have recently matched a password hash, newest first. Each entry
    /// has the login's proof (an HMAC, see `proof`), and the `user hash` line that it matched.
    verified: RefCell<VecDeque<(Vec<u8>, Vec<u8>)>>,
    /// Lets one hash be computed at a time. So hashing uses at most one processor, and the requests
    /// that a browser sends together need only one hash.
    hashing_lock: smol::lock::Mutex<()>,
}

impl Logins {
    /// Checks a visitor's login for `host`, and counts a failure against the visitor's `address`.
    ///
    /// A browser normally sends `user:password` in the `Authorization` header. But the application
    /// may put its own bearer token there. Only in that case is the `cookie` from an earlier login
    /// checked instead.
    ///
    /// `valid_logins` lists the accepted logins, one per line. A line's password is either plain
    /// text or a password hash, which is slow to verify.
    pub(super) async fn check(
        &self,
        address: IpAddr,
        host: &str,
        authorization: Option<&[u8]>,
        cookie: Option<&[u8]>,
        valid_logins: &SecretValue,
    ) -> LoginVerdict {
        // Reduce the login to a proof: an HMAC of the host, keyed with `user:password`. The cookie
        // contains the same value, so both ways to log in can be checked alike.
        let Some(proof) = authorization.and_then(|header| proof(host, header, cookie)) else {
            return LoginVerdict::PasswordRequired;
        };
        let source = SourceNetwork::of(address);

        // Logins that have matched a password hash are cached. Run the slow verification only if
        // some lines are hashed and this login is not cached yet.
        let has_hashes = || hashed_lines(valid_logins).next().is_some();
        let is_cached = || self.is_cached(&proof, valid_logins);
        let login_to_hash = match authorization.and_then(decode_basic_credentials) {
            Some(login_to_hash) if has_hashes() && !is_cached() => Some(login_to_hash),
            _ => None,
        };
        // Hash one password at a time. Take the lock before checking for a lockout, so that
        // parallel guesses see the failures of the guesses ahead of them.
        let _hashing_lock =
            if login_to_hash.is_some() { Some(self.hashing_lock.lock().await) } else { None };

        // Refuse an address that has failed too often.
        if self.is_locked_out(&source) {
            return LoginVerdict::TooManyTries;
        }

        // Verify the login and cache it, unless another request has done so while we waited.
        if let Some(login_to_hash) = login_to_hash
            && !is_cached()
            && let Some(line) = find_matching_hash(hashed_lines(valid_logins), &login_to_hash).await
        {
            let mut verified = self.verified.borrow_mut();
            verified.truncate(VERIFIED_CACHE_SIZE - 1);
            verified.push_front((proof.clone(), line.to_vec()));
        }

        // A login that matches a hashed line is in the cache by now.
        if matches_plaintext_login(host, &proof, valid_logins) || is_cached() {
            return LoginVerdict::Accepted { proof: URL_SAFE_NO_PAD.encode(proof) };
        }

        self.count_failure(source);
        LoginVerdict::PasswordRequired
    }

    /// Returns whether the login with this `proof` has matched a hash that is still in
    /// `valid_logins`.
    fn is_cached(&self, proof: &[u8], valid_logins: &SecretValue) -> bool {
        self.verified.borrow().iter().any(|(cached_proof, line)| {
            *cached_proof == proof && hashed_lines(valid_logins).any(|current| current == line)
        })
    }

    /// Forgets expired failures, and returns whether `source` has still failed too often.
    fn is_locked_out(&self, source: &SourceNetwork) -> bool {
        let mut failures = self.failed_attempts.borrow_mut();
        failures.retain(|_, (_, since)| since.elapsed() < PERIOD);
        failures.get(source).is_some_and(|(count, _)| *count >= FAILED_ATTEMPTS_MAX)
    }

    /// Counts a failed login from `source`. If the table is full, evicts its oldest entry.
    fn count_failure(&self, source: SourceNetwork) {
        let mut failures = self.failed_attempts.borrow_mut();
        let needs_room = failures.len() >= WRONG_LOGINS_KEPT && !failures.contains_key(&source);
        if needs_room
            && let Some((&oldest, _)) = failures.iter().min_by_key(|(_, (_, since))| *since)
        {
            failures.remove(&oldest);
        }
        let (count, _) = failures.entry(source).or_insert((0, Instant::now()));
        *count += 1;
    }
}

/// Returns the proof of a login: an HMAC of the host, keyed with the Basic credentials. If the
/// header has no such credentials, the proof comes from the cookie. Returns `None` if neither has
/// one.
fn proof(host: &str, authorization: &[u8], cookie: Option<&[u8]>) -> Option<Vec<u8>> {
    match decode_basic_credentials(authorization) {
        Some(login) => {
            Some(hmac::sign(&Key::new(HMAC_SHA256, &login), host.as_bytes()).as_ref().into())
        }
        None => URL_SAFE_NO_PAD.decode(cookie?).ok(),
    }
}

/// Decodes `user:password` from the value of an `Authorization: Basic` header.
fn decode_basic_credentials(authorization: &[u8]) -> Option<Vec<u8>> {
    let (_, login) = authorization
        .split_at_checked(6)
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"basic "))?;
    STANDARD.decode(login.trim_ascii()).ok()
}

/// Returns the lines of the form `user hash`. Unlike `user:password`, this form has no colon, so
/// that an older Disco cannot mistake the hash for a password.
fn hashed_lines(valid_logins: &SecretValue) -> impl Iterator<Item = &[u8]> {
    lines(valid_logins).filter(|line| !line.contains(&b':'))
}

fn lines(valid_logins: &SecretValue) -> impl Iterator<Item = &[u8]> {
    valid_logins
        .as_bytes()
        .split(|byte| *byte == b'\n')
        .map(<[u8]>::trim_ascii)
        .filter(|line| !line.is_empty())
}

/// Returns the `user hash` line that matches the login `user:password`.
async fn find_matching_hash<'a>(
    mut hashed: impl Iterator<Item = &'a [u8]>,
    login: &[u8],
) -> Option<&'a [u8]> {
    let (user, password) = login.split_at(login.iter().position(|byte| *byte == b':')?);
    let (line, hash) =
        hashed.find_map(|line| Some((line, line.strip_prefix(user)?.strip_prefix(b" ")?)))?;
    let password = password[1..].to_vec();
    let hash = String::from_utf8_lossy(hash).into_owned();
    helpers::unblock(move || htpasswd::verify(&password, &hash)).await.then_some(line)
}

/// Returns whether the proof belongs to one of the `user:password` lines. Keeps going after a
/// match, so that the timing reveals nothing about a password.
fn matches_plaintext_login(host: &str, proof: &[u8], valid_logins: &SecretValue) -> bool {
    lines(valid_logins).filter(|line| line.contains(&b':')).fold(false, |found, line| {
        found | hmac::verify(&Key::new(HMAC_SHA256, line), host.as_bytes(), proof).is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;

    #[test]
    fn a_known_login_passes_until_there_were_too_many_wrong_ones() {
        let logins = Logins::default();
        let known = SecretValue::new(b"anna:one\nben:t:wo\r\n".to_vec());
        let check = |from: &str, login: &str| {
            let shown = format!("Basic {}", STANDARD.encode(login));
            block_on(logins.check(
                from.parse().expect("an address"),
                "a.org",
                Some(shown.as_bytes()),
                None,
                &known,
            ))
        };
        assert!(matches!(check("10.0.0.1", "anna:one"), LoginVerdict::Accepted { .. }));
        assert!(matches!(check("10.0.0.1", "ben:t:wo"), LoginVerdict::Accepted { .. }));
        assert_eq!(
            block_on(logins.check(
                "10.0.0.1".parse().expect("an address"),
                "a.org",
                None,
                None,
                &known
            )),
            LoginVerdict::PasswordRequired
        );
        for wrong in [
            "",
            "anna:two",
            "anna:one\nben:t:wo",
            "ANNA:one",
            "anna",
            "ben:t",
            "x:y",
            ":",
            "a:b",
            "b:c",
        ] {
            assert_eq!(check("10.0.0.1", wrong), LoginVerdict::PasswordRequired, "{wrong}");
        }
        assert_eq!(check("10.0.0.1", "anna:one"), LoginVerdict::TooManyTries);
        assert!(
            matches!(check("10.0.0.2", "anna:one"), LoginVerdict::Accepted { .. }),
            "other addresses should not be blocked"
        );
        let nobody = SecretValue::new(Vec::new());
        assert_eq!(
            block_on(logins.check(
                "10.0.0.3".parse().expect("an address"),
                "a.org",
                Some(b"Basic "),
                None,
                &nobody
            )),
            LoginVerdict::PasswordRequired
        );
    }

    #[test]
    fn a_hash_admits_its_password_as_long_as_it_is_listed() {
        let logins = Logins::default();
        let hash = "$apr1$x7Qw2.aB$gf5AbUhVC0eTQyWRqTkD10";
        let passes = |login: &str, known: &str| {
            let shown = format!("Basic {}", STANDARD.encode(login));
            let known = SecretValue::new(known.into());
            matches!(
                block_on(logins.check(
                    [10, 0, 0, 1].into(),
                    "a.org",
                    Some(shown.as_bytes()),
                    None,
                    &known
                )),
                LoginVerdict::Accepted { .. }
            )
        };
        let known = format!("ben:plain\nanna {hash}\n");
        assert!(passes("anna:correct horse battery", &known) && passes("ben:plain", &known));
        assert!(
            [&format!("anna:{hash}"), &format!("anna {hash}"), "ben:correct horse battery"]
                .iter()
                .all(|wrong| !passes(wrong, &known))
        );
        assert!(!passes("anna:correct horse battery", "anna {SHA}other"));
    }

    #[test]
    fn a_token_of_the_application_is_no_wrong_password_and_passes_after_a_login() {
        let logins = Logins::default();
        let known = SecretValue::new(b"anna:one".to_vec());
        let check = |host, shown: &[u8], cookie: Option<&[u8]>| {
            block_on(logins.check([10, 0, 0, 1].into(), host, Some(shown), cookie, &known))
        };
        (0..2 * FAILED_ATTEMPTS_MAX).for_each(|_| {
            assert_eq!(check("a.org", b"Bearer x", None), LoginVerdict::PasswordRequired)
        });
        let LoginVerdict::Accepted { proof } = check("a.org", b"Basic YW5uYTpvbmU=", None) else {
            panic!("the login is right")
        };
        assert!(matches!(
            check("a.org", b"Bearer x", Some(proof.as_bytes())),
            LoginVerdict::Accepted { .. }
        ));
        (0..FAILED_ATTEMPTS_MAX).for_each(|_| {
            assert_eq!(
                check("b.org", b"Bearer x", Some(proof.as_bytes())),
                LoginVerdict::PasswordRequired
            )
        });
        assert_eq!(
            check("a.org", b"Bearer x", Some(proof.as_bytes())),
            LoginVerdict::TooManyTries,
            "a cookie must be no way to guess"
        );
    }
}
