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

/// Converts an error of the argument parser into a usage error, without quoting a flag's value,
/// which may be a secret.
pub(super) fn usage(error: lexopt::Error) -> Failure {
    let message = match error {
        lexopt::Error::UnexpectedValue { option, .. } if is_like_flag(&option) => {
            format!("`{option}` takes no value")
        }
        lexopt::Error::UnexpectedValue { .. } => "an unknown flag has a value".to_owned(),
        other => other.to_string(),
    };
    Failure::error(message).hint("see `disco --help`")
}

/// Whether this is `disco secret set`, where any unknown word is probably the secret.
pub(super) fn sets_secret(spec: Option<&Spec>) -> bool {
    spec.is_some_and(|spec| spec.words == ["secret", "set"])
}

/// Builds the error for an unknown flag, `flag_text`, with the most helpful hint. `spec` is the
/// command, if it has been recognized yet.
///
/// A secret that begins with a dash also arrives here. So the error omits text that may be secret.
pub(super) fn unknown_flag(flag_text: &str, spec: Option<&'static Spec>) -> Failure {
    let words = spec.map_or(&[][..], |spec| spec.words);
    let command = [&["disco"], words].concat().join(" ");
    let failure = Failure::error(format!("`{command}` has no flag `{flag_text}`"));
    // The flag may come from another tool, such as Docker. If so, say what to type instead.
    if let Some(hint) = habits::hint(&[words, &[flag_text]].concat().join(" ")) {
        return failure.hint(hint);
    }

    // These flags of Compose are valid, but only before the command.
    if spec.is_some()
        && ["-f", "--file", "--env-file", "--profile", "-p", "--project-name"].contains(&flag_text)
    {
        return failure.hint(format!("write it before the command: `disco {flag_text} …`"));
    }

    let suggestion = nearest(flag_text, table::flags(spec).map(|flag| format!("--{}", flag.long)));
    if let Some(suggestion) = suggestion
        && is_like_flag(flag_text)
    {
        return failure.hint(format!("did you mean `{suggestion}`?"));
    }

    // The text is no misspelled flag. Decide whether it is safe to quote.
    if sets_secret(spec) {
        return table::secret_on_command_line();
    }
    let has_value_operand =
        spec.is_some_and(|spec| spec.operands.iter().any(|it| it.name == "VALUE"));
    let may_be_secret = has_value_operand || !is_like_flag(flag_text);
    if may_be_secret {
        return Failure::error(format!(
            "an argument begins with a dash, but is no flag of `{command}`"
        ))
        .because("it is not shown, because it may be a secret")
        .hint(format!("such a value goes after `--`; see `{command} --help`"));
    }
    failure.hint(format!("see `{command} --help`"))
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
