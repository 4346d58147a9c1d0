//! The errors for words that the parser does not know. They quote a typing error, but not a word
//! that may be a secret value.

use super::{
    habits,
    table::{self, Spec},
};
use crate::terminal::message::Failure;
use disco_model::base::spelling::nearest;

/// No flag of Docker or Compose has a longer name.
const FLAG_BYTES_MAX: usize = 30;
/// Only short names of flags have digits, like `--ipv6`.
const FLAG_WITH_DIGITS_BYTES_MAX: usize = 6;

pub(super) fn usage(error: lexopt::Error) -> Failure {
    let what = match error {
        lexopt::Error::UnexpectedValue { option, .. } if is_like_flag(&option) => {
            format!("`{option}` takes no value")
        }
        lexopt::Error::UnexpectedValue { .. } => "an unknown flag has a value".to_owned(),
        other => other.to_string(),
    };
    Failure::error(what).hint("see `disco --help`")
}

/// Whether this is `disco secret set`, where any unknown word is probably the secret.
pub(super) fn sets_secret(spec: Option<&Spec>) -> bool {
    spec.is_some_and(|spec| spec.words == ["secret", "set"])
}

pub(super) fn unknown_flag(shown: &str, spec: Option<&'static Spec>) -> Failure {
    let words = spec.map_or(&[][..], |spec| spec.words);
    let of = [&["disco"], words].concat().join(" ");
    let failure = Failure::error(format!("`{of}` has no flag `{shown}`"));
    if let Some(hint) = habits::hint(&[words, &[shown]].concat().join(" ")) {
        return failure.hint(hint);
    }
    if spec.is_some()
        && ["-f", "--file", "--env-file", "--profile", "-p", "--project-name"].contains(&shown)
    {
        return failure.hint(format!("write it before the command: `disco {shown} …`"));
    }

    let near = nearest(shown, table::flags(spec).map(|flag| format!("--{}", flag.long)));
    let takes_value = spec.is_some_and(|spec| spec.operands.iter().any(|it| it.name == "VALUE"));
    match near {
        Some(near) if is_like_flag(shown) => failure.hint(format!("did you mean `{near}`?")),
        _ if sets_secret(spec) => table::secret_on_command_line(),
        _ if is_like_flag(shown) && !takes_value => failure.hint(format!("see `{of} --help`")),
        _ => Failure::error(format!("an argument begins with a dash, but is no flag of `{of}`"))
            .because("it is not shown, because it may be a secret")
            .hint(format!("such a value goes after `--`; see `{of} --help`")),
    }
}

/// Whether `word` could be the name of some program's flag.
pub(super) fn is_like_flag(word: &str) -> bool {
    let name = word.strip_prefix("--").or(word.strip_prefix('-')).unwrap_or(word);
    let allows_digits = word.len() <= FLAG_WITH_DIGITS_BYTES_MAX;
    let is_allowed = |c: char| {
        c.is_ascii_alphabetic() || "-_".contains(c) || allows_digits && c.is_ascii_digit()
    };
    name.len() <= FLAG_BYTES_MAX && name.chars().all(is_allowed)
}
