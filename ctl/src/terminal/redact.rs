//! Keeps secrets out of messages, which often end up in the log of a CI job.
//!
//! An error may quote any input, even a key that the user gave in place of its path. So all
//! messages pass through [`message`] or [`error`]. These hide private keys, passwords in URLs, and
//! the secrets that were found in arguments, environment variables and the setup script's paths.

use super::text::plain;
use std::{
    cmp::Reverse,
    ffi::OsString,
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// What a message shows in place of a secret.
const HIDDEN: &str = "[hidden]";
/// A shorter text is not taken for a token, because names can look as random.
const TOKEN_BYTES_MIN: usize = 16;
/// A run of this many letters and digits is too long for a word in a name, and suggests a token.
const UNBROKEN_BYTES_MIN: usize = 20;
/// Shorter secrets are not hidden, because they could occur by chance in any message.
const PASSWORD_BYTES_MIN: usize = 8;
/// The last words in the names of variables that hold a secret.
const SECRET_NAMES: [&str; 6] = ["PASSWORD", "PASSPHRASE", "PASS", "SECRET", "TOKEN", "LOGIN"];
/// The last words in the names of variables that often hold a path.
const PATH_NAMES: [&str; 3] = ["KEY", "FILE", "DIR"];

static OF_PROCESS: Mutex<Redactor> = Mutex::new(Redactor::new());

/// What `disco` expects where a value was given. The later variants hide more kinds of values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Expected {
    /// A name or an id. Commits and digests are shown, although they look like hexadecimal tokens.
    Name,
    /// Any value, as in an invalid command line. Hexadecimal tokens are hidden.
    Unknown,
    /// A file's path. `USER:PASSWORD` is hidden too.
    Path,
}

/// The secrets that have been given to this process.
#[derive(Debug, Default)]
pub struct Redactor {
    /// The longest comes first, because it may contain the others.
    secrets: Vec<String>,
    /// Arguments like `NAME=VALUE`. Only errors hide these values, since most are no secrets.
    assignments: Vec<String>,
}

/// Makes all later messages hide the secrets that `redactor` knows.
pub fn install(redactor: Redactor) {
    *of_process() = redactor;
}

/// Makes later messages hide `given` if it looks like a secret instead of a path.
pub fn note_path(given: &str) {
    of_process().hide_if_secret(given, Expected::Path);
}

/// Returns a message without its secrets.
pub fn message(text: &str) -> String {
    of_process().message(text)
}

/// Like [`message`], and also hides the values of arguments like `NAME=VALUE`.
pub fn error(text: &str) -> String {
    of_process().error(text)
}

fn of_process() -> MutexGuard<'static, Redactor> {
    OF_PROCESS.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Redactor {
    pub const fn new() -> Redactor {
        Redactor { secrets: Vec::new(), assignments: Vec::new() }
    }

    /// Scans environment `variables` for secrets, so that later messages hide them. A value counts
    /// as a secret if its name says so, like `DB_PASSWORD`, or if it looks like a token.
    pub fn note_variables(&mut self, variables: impl Iterator<Item = (OsString, OsString)>) {
        for (name, value) in variables {
            let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
            let value = value.trim();
            let has_secret_name = ends_with_any(&name, &SECRET_NAMES);
            if has_secret_name && !is_harmless_variable(&name, value) {
                self.always_hide(value);
            }

            // Also hide the value if it looks like a token. The second argument says what a
            // harmless value would be. An ordinary variable may hold a `Name` or an id, so long
            // hexadecimal strings like commit hashes stay visible. If the variable's name suggests
            // a secret or a key file, assume nothing (`Unknown`), which hides those strings too.
            let is_suspicious_name = has_secret_name || ends_with_any(&name, &PATH_NAMES);
            self.hide_if_secret(
                value,
                if is_suspicious_name { Expected::Unknown } else { Expected::Name },
            );
        }
    }

    /// Remembers `value`, such as a command-line argument, if it looks like a secret, so that later
    /// messages hide it. `expected` says what kind of value belongs there.
    pub fn hide_if_secret(&mut self, value: &str, expected: Expected) {
        let value = value.trim();

        if let Some((name, assigned_value)) = assignment(value) {
            // If `NAME` is suspicious, hide `VALUE` whatever it looks like. Most such values are no
            // secrets, so `assignments` hides them only in errors, unlike `always_hide`.
            if is_suspicious_assignment(name, expected) {
                self.assignments.push(value.to_owned());
            }
            // Also examine `VALUE` by itself. `Expected::Path` has extra rules for text that should
            // be a file's path. They do not apply to the part after `=`, so drop them.
            let expected = if expected == Expected::Path { Expected::Unknown } else { expected };
            return self.hide_if_secret(assigned_value, expected);
        }

        // A token is a random-looking run of base64 characters.
        let tokens = Vec::from_iter(base64_segments(value).filter(|run| is_token(run, value)));
        if looks_secret(value, &tokens, expected) {
            self.always_hide(value);
            // Hide each token too, because a message may quote only a part of the value. A token
            // `ab//cd` may be printed as the path `ab/cd`, so hide `ab` and `cd` separately.
            let parts = tokens.iter().flat_map(|token| token.split("//"));
            parts
                .filter(|part| part.len() >= PASSWORD_BYTES_MIN)
                .for_each(|part| self.always_hide(part));
        }

        // Also hide the credentials in a value like `USER:PASSWORD@HOST`.
        if let Some(login) = secret_login(value) {
            self.always_hide(login);
        }
    }

    /// Remembers `secret`, also in the forms in which messages may quote it: with control
    /// characters replaced, or escaped. Ignores forms that are so short that they could occur in
    /// any message.
    fn always_hide(&mut self, secret: &str) {
        // Messages replace or escape line breaks and quotes.
        let escaped = format!("{secret:?}");
        for form in [secret, &plain(secret), &escaped[1..escaped.len() - 1]] {
            if form.len() >= PASSWORD_BYTES_MIN
                && !self.secrets.iter().any(|existing| existing == form)
            {
                self.secrets.push(form.to_owned());
            }
        }
        self.secrets.sort_by_key(|secret| Reverse(secret.len()));
    }

    fn message(&self, text: &str) -> String {
        let hide = |text: String, secret: &String| text.replace(secret, HIDDEN);
        let text = self.secrets.iter().fold(text.to_owned(), hide);
        without_url_passwords(&without_private_keys(&text))
    }

    /// See [`error`].
    pub fn error(&self, text: &str) -> String {
        let hide = |text: String, assignment: &String| {
            let shown = without_value(assignment);
            replace_word(&replace_word(&text, assignment, &shown), &plain(assignment), &shown)
        };
        self.message(&self.assignments.iter().fold(text.to_owned(), hide))
    }
}

/// Shortens `NAME=VALUE` to `NAME=…`, and returns any other word as it is. NAME may also be the
/// name of a secret, like `registry/ghcr.io`.
pub fn without_value(word: &str) -> String {
    let is_name = |name: &str| name.chars().all(|c| c.is_alphanumeric() || "_-./:".contains(c));
    match word.split_once('=') {
        Some((name, value)) if is_name(name) && value.contains(|c| c != '=') => format!("{name}=…"),
        _ => word.to_owned(),
    }
}

/// Replaces `word` in `text`, except where it is the end of a longer name, like `A=1` in `DATA=1`.
fn replace_word(text: &str, word: &str, replacement: &str) -> String {
    let mut parts = text.split(word);
    let mut replaced = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_inside_name = replaced.ends_with(|c: char| c.is_ascii_uppercase() || c == '_');
        replaced += if is_inside_name { word } else { replacement };
        replaced += part;
    }
    replaced
}

/// Splits `NAME=VALUE`. The padding at the end of base64 is no assignment.
fn assignment(word: &str) -> Option<(&str, &str)> {
    let (name, value) = word.split_once('=')?;
    let is_name = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
        && !is_token(name, word);
    (is_name && value.contains(|c| c != '=')).then_some((name, value))
}

fn ends_with_any(name: &str, words: &[&str]) -> bool {
    let name = name.to_ascii_uppercase();
    words.iter().any(|word| name.ends_with(word))
}

/// Returns whether a variable's value may be shown although its `name` suggests a secret.
fn is_harmless_variable(name: &str, value: &str) -> bool {
    // A password like `postgres` is also the name of a service, which messages must show.
    let is_word = value.chars().all(|c| c.is_ascii_lowercase() || "-_".contains(c));
    // GitLab sets `GITLAB_USER_LOGIN` to a user's name, and `PROXY_PASS` is an address.
    let is_user_name = ends_with_any(name, &["LOGIN"]) && !value.contains(':');
    let is_address = value.contains("://") && !value.contains('@');
    is_word || is_user_name || is_address || is_path(value)
}

/// Returns whether an argument `NAME=VALUE` with this `name` may set a secret.
fn is_suspicious_assignment(name: &str, expected: Expected) -> bool {
    let is_like_env_variable = !name.contains(|c: char| c.is_ascii_lowercase());
    // The user may have passed a file's content instead of its path.
    let may_be_file_content = expected == Expected::Path;
    is_like_env_variable || ends_with_any(name, &SECRET_NAMES) || may_be_file_content
}

/// Returns whether all of `value` should be hidden. `tokens` are its parts that look like random
/// base64 text, as in a typical API key.
fn looks_secret(value: &str, tokens: &[&str], expected: Expected) -> bool {
    // Multi-line text and JSON may be the content of a key file.
    if value.contains('\n') || value.starts_with("{\"") {
        return true;
    }
    let looks_like_credentials = !tokens.is_empty()
        || match expected {
            // A hexadecimal key looks like an id, so it stays visible where a name is expected.
            Expected::Name => false,
            Expected::Unknown => is_lowercase_token(value),
            Expected::Path => is_lowercase_token(value) || is_user_and_password(value),
        };
    // File names can look random too.
    looks_like_credentials && !has_extension(value) && !is_path(value)
}

/// Splits `value` at each character that neither kind of base64 uses.
fn base64_segments(value: &str) -> impl Iterator<Item = &str> {
    value.split(|c: char| !c.is_ascii_alphanumeric() && !"+/-_".contains(c))
}

/// Returns whether `run`, a sequence of base64 characters in `value`, looks like a random token
/// with capital letters. SSH's public keys (`AAAA…`) and fingerprints (`SHA256:…`) look the same,
/// but are not secrets.
fn is_token(run: &str, value: &str) -> bool {
    let has = |is: fn(&u8) -> bool| run.as_bytes().iter().any(is);
    let is_random = has(u8::is_ascii_lowercase) && alternates(run) || is_unbroken(run);
    is_random
        && has(u8::is_ascii_uppercase)
        && !run.starts_with("AAAA")
        && !value.contains(&format!("SHA256:{run}"))
}

/// Whether `value` looks like a random token that needs no capital letters, such as a hexadecimal
/// one or a UUID.
fn is_lowercase_token(value: &str) -> bool {
    let is_hexadecimal = value.len() >= UNBROKEN_BYTES_MIN
        && value.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
    let is_random = base64_segments(value).any(|run| alternates(run) || is_unbroken(run));
    is_hexadecimal || is_random && !value.contains(['/', ':', ' '])
}

/// Whether at least every fifth character starts a new number or word. In random text almost every
/// second one does, and in a name like `ShopBackup2027` far fewer.
fn alternates(run: &str) -> bool {
    let starts_anew = |pair: &&[u8]| {
        let (before, after) = (pair[0], pair[1]);
        before.is_ascii_digit() && after.is_ascii_alphabetic()
            || before.is_ascii_alphabetic() && after.is_ascii_digit()
            || before.is_ascii_lowercase() && after.is_ascii_uppercase()
    };
    run.len() >= TOKEN_BYTES_MIN
        && 5 * run.as_bytes().windows(2).filter(starts_anew).count() >= run.len()
}

/// Whether `run` has a long sequence of letters and digits, other than a name in camel case.
fn is_unbroken(run: &str) -> bool {
    let is_camel_case = |word: &str| {
        let mut after_capitals = word.split(|c: char| c.is_ascii_uppercase()).skip(1).peekable();
        after_capitals.peek().is_some()
            && after_capitals.all(|rest| rest.starts_with(|c: char| c.is_ascii_lowercase()))
    };
    run.split(|c: char| !c.is_ascii_alphanumeric()).any(|word| {
        word.len() >= UNBROKEN_BYTES_MIN
            && word.contains(|c: char| c.is_ascii_digit())
            && !is_camel_case(word)
    })
}

/// Whether `value` has the form `USER:PASSWORD`. A file name that ends with a time of day does not.
fn is_user_and_password(value: &str) -> bool {
    let Some((user, password)) = value.split_once(':') else { return false };
    let is_time = user.ends_with(|c: char| c.is_ascii_digit())
        && password.chars().all(|c| c.is_ascii_digit() || ":+-Z".contains(c));
    !is_time && !user.contains('/') && !password.starts_with(['/', '\\'])
}

/// Returns the secret login in `value`: the `USER:PASSWORD` of `USER:PASSWORD@HOST`, or the token
/// of `https://TOKEN@HOST`, which Git hosts accept. A password in a complete URL is not returned,
/// because [`without_url_passwords`] hides it anyway.
fn secret_login(value: &str) -> Option<&str> {
    let (login, host) = value.rsplit_once('@')?;
    match login.split_once("://") {
        Some((_, user)) => {
            let is_random = is_token(user, value) || is_lowercase_token(user);
            (is_random && !user.contains(['/', ':'])).then_some(user)
        }
        None => {
            let is_image = host.starts_with("sha256:");
            (is_user_and_password(login) && !is_image && !login.contains(' ')).then_some(login)
        }
    }
}

/// Whether `value` ends like the name of a file.
fn has_extension(value: &str) -> bool {
    value.rsplit_once('.').is_some_and(|(_, end)| {
        (1..=5).contains(&end.len()) && end.chars().all(|c| c.is_ascii_lowercase())
    })
}

/// Whether `value` begins with a file or folder that exists. The rest may have a typing error.
fn is_path(value: &str) -> bool {
    let first = value.split_inclusive('/').take(if value.starts_with('/') { 2 } else { 1 });
    let first = String::from_iter(first);
    first == "~/" || first != "//" && Path::new(&first).exists()
}

/// Hides each private key in PEM format, also if its end is cut off or its line breaks are escaped.
fn without_private_keys(text: &str) -> String {
    const BEGIN: &str = "-----BEGIN ";
    const DASHES: &str = "-----";
    let mut redacted = String::new();
    let mut rest = text;
    while let Some((before, block)) = rest.split_once(BEGIN) {
        redacted += before;
        let key = block.split_once(DASHES).filter(|(label, _)| label.contains("PRIVATE KEY"));
        let Some((_, body)) = key else {
            redacted += BEGIN;
            rest = block;
            continue;
        };
        redacted += HIDDEN;

        // Continue after the END marker. Without one, hide everything up to a closing quote.
        let end = body.split_once("-----END ").and_then(|(_, end)| end.split_once(DASHES));
        let closing_quote = || body.find(['`', '"']).map_or("", |at| &body[at..]);
        rest = end.map_or_else(closing_quote, |(_, after)| after);
    }
    redacted + rest
}

/// Hides the password in `SCHEME://USER:PASSWORD@HOST`, unless it is a placeholder.
fn without_url_passwords(text: &str) -> String {
    let hide = |after_scheme: &str| {
        let url = after_scheme.split(|c: char| c.is_whitespace() || "`\"".contains(c)).next()?;
        // The `@` before an image's digest does not end a login.
        let url = url.split_once("@sha256:").map_or(url, |(image, _)| image);
        let (login, _) = url.rsplit_once('@')?;
        let (user, password) = login.split_once(':')?;
        // In `HOST:5000/app@BRANCH`, the colon precedes a port.
        let is_port = password.split_once('/').is_some_and(|(port, _)| port.parse::<u16>().is_ok());
        let is_placeholder = password.chars().all(|c| c.is_ascii_uppercase())
            || password.starts_with("${") && password.ends_with('}');
        // The colon may also belong to a path, follow the login, or be in an IPv6 address.
        let is_colon_elsewhere = user.contains(['/', '@', '[']);
        if is_colon_elsewhere || is_port || is_placeholder {
            return None;
        }
        Some(format!("{user}:{HIDDEN}{}", &after_scheme[login.len()..]))
    };
    let mut parts = text.split("://");
    let mut redacted = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        redacted += "://";
        redacted += hide(part).as_deref().unwrap_or(part);
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    const BODY: &str = "MC4CAQAwBQYDK2VwBCIEIJ+DYvh6SEqVTm50DFtMDoQikTmiCqirVv9mWG9qfSnF";
    const COMMIT: &str = "3f2a9c1b7e4d4a6f8b0c5d1e2f3a4b5c6d7e8f90";

    fn quoted(value: &str, expected: Expected) -> String {
        let mut redactor = Redactor::new();
        redactor.hide_if_secret(value, expected);
        redactor.error(&plain(value))
    }

    #[test]
    fn a_secret_is_hidden_where_something_else_is_expected() {
        let table = [
            (BODY, Expected::Name, HIDDEN),
            ("ghp_16C7e42F292c6912E7710c838347Ae178B4a", Expected::Name, HIDDEN),
            ("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY", Expected::Name, HIDDEN),
            ("/k7Qm2//Xv9LpR4tZc8Wn3Yb6Hd1Fs5Gj0=", Expected::Name, HIDDEN),
            ("eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.dBjftJeZ4CVP-mB92K", Expected::Name, HIDDEN),
            ("{\"auths\":{\"a\":\"b\"}}", Expected::Name, HIDDEN),
            ("first line\nsecond line", Expected::Name, HIDDEN),
            ("DB_URL=hunter2", Expected::Name, "DB_URL=…"),
            ("A=1\nB=hunter2\n", Expected::Path, "A=…?"),
            ("password=hunter2", Expected::Name, "password=…"),
            ("s3://id:a/secret+word@bucket/x", Expected::Name, "s3://id:[hidden]@bucket/x"),
            (COMMIT, Expected::Unknown, HIDDEN),
            ("550e8400-e29b-41d4-a716-446655440000", Expected::Path, HIDDEN),
            ("ann:hunter2", Expected::Path, HIDDEN),
            ("root:hunter2@203.0.113.11", Expected::Name, "[hidden]@203.0.113.11"),
            (
                "https://ghp_16C7e42F292c6912E771@example.org/app.git",
                Expected::Path,
                "https://[hidden]@example.org/app.git",
            ),
        ];
        for (value, expected, shown) in table {
            assert_eq!(quoted(value, expected), shown, "{value}");
        }
    }

    #[test]
    fn names_paths_and_public_keys_are_quoted() {
        let paths = [
            "lgoin",
            "~/.ssh/id_ed25519",
            "keys/deploy_key2",
            "/tmp/tmp.k7Qm2Xv9LpR4tZc8Wn3Y/login",
            "./k7Qm2Xv9LpR4tZc8Wn3Y",
            "/nowhere/feature%2Fcart/My Keys/key",
            "MyCompanyShopBackup2027",
            "backup-2027-01-04T10:30:00Z.age",
            "lab-2027-01-04T10:30:00",
            "releases/3f2a9c1b7e4d4a6f8b0c5d1e2f3a4b5c6d7e8f90",
            "s3://backups-0a1b2c3d4e5f6a7b/shop",
        ];
        let names = [
            COMMIT,
            "web=many",
            "alpine:3.20@sha256:3f2a",
            "git@example.org:ann/shop.git",
            "AUTH0_B2B_OAUTH2_S3_KEY",
            "SHA256:uNiVztksCsDhcc0u9e8BujQXVUpKZIDTMczCvj3tD2s",
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl",
            "https://USER:TOKEN@example.org",
            "https://user:${password}@example.org",
            "docker-image://alpine:3.20@sha256:3f2a",
            "https://example.org:5000/shop@sha256:3f2a",
            "ssh://git@example.org:22/shop",
        ];
        let paths = paths.map(|path| (path, Expected::Path));
        for (value, expected) in paths.into_iter().chain(names.map(|name| (name, Expected::Name))) {
            assert_eq!(quoted(value, expected), value);
        }
    }

    #[test]
    fn an_assignment_does_not_hide_the_end_of_a_longer_name() {
        let mut redactor = Redactor::new();
        redactor.hide_if_secret("A=1", Expected::Name);
        assert_eq!(redactor.error("`A=1` and DATA=10"), "`A=…` and DATA=10");
    }

    #[test]
    fn a_private_key_is_hidden_in_any_text() {
        let key = format!("-----BEGIN PRIVATE KEY-----\n{BODY}\n-----END PRIVATE KEY-----");
        let escaped = key.replace('\n', "\\n");
        for form in [&key, &plain(&key), &escaped, &key[..60]] {
            let shown = Redactor::new().message(&format!("`{form}` and `{form}` are wrong"));
            assert!(!shown.contains(&BODY[..12]) && shown.ends_with("]` are wrong"), "{shown}");
        }
        let certificate = key.replace("PRIVATE KEY", "CERTIFICATE");
        assert_eq!(Redactor::new().message(&certificate), certificate);
    }

    #[test]
    fn a_variable_is_hidden_by_its_name_or_its_value() {
        let variables = [
            ("DB_PASSWORD", "Tr0ub4dor&3", true),
            ("API_KEY", "0a1b2c3d4e5f6a7b8c9d0e1f2a3b4c5d", true),
            ("ANYTHING", BODY, true),
            ("POSTGRES_PASSWORD", "postgres", false),
            ("SSH_KEY", "keys/id_ed25519", false),
            ("GITHUB_SHA", COMMIT, false),
            ("REGISTRY_LOGIN", "ann:hunter2", true),
            ("GITLAB_USER_LOGIN", "ann.smith", false),
            ("PROXY_PASS", "http://web:8080", false),
        ];
        let mut redactor = Redactor::new();
        redactor.note_variables(variables.iter().map(|it| (it.0.into(), it.1.into())));
        for (name, value, is_secret) in variables {
            assert_eq!(redactor.message(value), if is_secret { HIDDEN } else { value }, "{name}");
        }
    }

    #[test]
    fn the_addresses_in_a_login_are_still_shown() {
        let login = format!("{{\"addresses\":[\"203.0.113.11:5080\"],\"key\":\"{BODY}\"}}");
        let mut redactor = Redactor::new();
        redactor.note_variables([("DISCO_LOGIN".into(), (&login).into())].into_iter());
        let text = format!("{login}, {BODY}, 203.0.113.11:5080");
        assert_eq!(redactor.message(&text), "[hidden], [hidden], 203.0.113.11:5080");
    }
}
