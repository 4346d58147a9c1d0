//! Handles a Dockerfile's references to variables, like `$A` and `${A:-b}`. The cluster's nodes
//! build with Buildah, so references that only Docker's BuildKit understands must be translated.
//!
//! The translations use `DISCO_NONE`, a variable that is never set. `${DISCO_NONE:+x}` therefore
//! always expands to nothing, and `${DISCO_NONE:-x}` always to `x`.

use super::rewriter::Rewriter;
use std::collections::BTreeMap;

/// The shell's special parameters, as in `$@`. BuildKit treats them as variables that are never
/// set.
const SPECIAL_PARAMETERS: [char; 7] = ['@', '*', '#', '?', '-', '$', '!'];
/// How deeply the defaults in `${A:-${B:-c}}` are followed.
const DEPTH_MAX: usize = 32;

/// Rewrites the variable references in a Dockerfile's `text` that Buildah lacks or expands
/// differently from BuildKit, such as `${A-default}`. Text in single quotes and escaped characters
/// are copied unchanged.
pub fn translate_variable_references(rewriter: &mut Rewriter, mut text: &str) -> String {
    let mut result = String::new();
    let mut quote = None;
    while let Some(c) = take_char(&mut text) {
        if c == '$' && quote != Some('\'') {
            result += &translate_reference(rewriter, &mut text);
            continue;
        }
        result.push(c);
        match quote {
            Some(open) if c == open => quote = None,
            None | Some('"') if c == '\\' => result.extend(take_char(&mut text)),
            None if c == '"' || c == '\'' => quote = Some(c),
            _ => {}
        }
    }
    result
}

/// Translates the start of a variable reference for Buildah, which lacks the operators `-`, `+`,
/// `?` and `:?`. `text` begins just after the `$`, and is advanced past what is replaced. Returns
/// the replacement, including the `$`.
///
/// For `${A-x}`, only `${A-` is replaced. The caller copies the remaining `x}`.
fn translate_reference(rewriter: &mut Rewriter, text: &mut &str) -> String {
    // BuildKit expands shell parameters like `$@` to nothing.
    if let Some(rest) = text.strip_prefix(SPECIAL_PARAMETERS) {
        *text = rest;
        return "${DISCO_NONE}".into();
    }

    // A reference without one of the four operators stays as it is.
    let Some(mut rest) = text.strip_prefix('{') else { return "$".into() };
    let name = take_name(&mut rest);
    let Some(operator) = ["-", "+", "?", ":?"].into_iter().find(|it| rest.starts_with(it)) else {
        return "$".into();
    };
    *text = &rest[operator.len()..];
    translate_operator(rewriter, name, operator)
}

/// Translates a reference like `${A-x}`, whose `operator` Buildah lacks: `-`, `+`, `?` or `:?`. The
/// value that the variable `name` has so far decides whether the result is that value or `x`.
///
/// Returns only the replacement for the text up to the operator, here `${A-`. The caller appends
/// the remaining `x}`, which closes the result's last brace.
fn translate_operator(rewriter: &mut Rewriter, name: &str, operator: &str) -> String {
    // This is the text `${A}${DISCO_NONE:+`. With `x}` appended, it expands to the value of `A`,
    // and `x` is discarded.
    let only_value = format!("${{{name}}}${{DISCO_NONE:+");
    match (operator, rewriter.values().get(name)) {
        // `A` has a value, so the default or error message `x` is not needed.
        ("-" | "?", Some(_)) => only_value,
        (":?", Some(value)) if !value.is_empty() => only_value,
        // BuildKit would stop the build here, unless the base image sets the variable.
        ("?" | ":?", _) => {
            rewriter.warn(&format!("on a node, the build does not stop if {name} has no value"));
            only_value
        }
        // The arms above have handled the other operators, so this is `${A+x}` with `A` set. It
        // becomes `${DISCO_NONE:-x}`, which gives `x`.
        (_, Some(_)) => "${DISCO_NONE:-".into(),
        // `${A-x}` or `${A+x}` with `A` unset becomes `${A:-x}` or `${A:+x}`. That differs only if
        // the base image sets `A` to an empty value, so look for `"A="` in its JSON configuration.
        (_, None) => {
            let empty_env_entry = format!("\"{name}=\"");
            let warning = format!("the base image's empty {name} counts as unset");
            rewriter.warn_if_base_image_config_matches(&empty_env_entry, &warning);
            format!("${{{name}:{operator}")
        }
    }
}

/// Expands a word that [`translate_variable_references`] has returned. The result guides the
/// rewriter's decisions; Buildah computes the real value. Patterns, as in `${A#b}`, are not
/// applied.
pub fn evaluate(mut word: &str, values: &BTreeMap<String, String>) -> String {
    evaluate_nested(&mut word, values, 0)
}

/// Expands the variables in `text` with `values`, removes quotes and escapes, and advances `text`.
/// `depth` counts the enclosing `${…}`; inside one, this stops after its closing brace.
fn evaluate_nested(text: &mut &str, values: &BTreeMap<String, String>, depth: usize) -> String {
    let mut result = String::new();
    let mut quote = None;
    while let Some(c) = take_char(text) {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (Some('\''), _) => result.push(c),
            (None, '"' | '\'') => quote = Some(c),
            (None, '}') if depth > 0 => break,
            (Some(_), '\\') if !text.starts_with(['"', '$', '\\']) => result.push(c),
            (_, '\\') => result.extend(take_char(text)),
            (_, '$') if depth < DEPTH_MAX => result += &evaluate_reference(text, values, depth),
            _ => result.push(c),
        }
    }
    result
}

/// Expands `$NAME` or `${NAME…}`, where `text` begins just after the `$`, and advances `text` past
/// it. Applies the operators `:-` and `:+`, and ignores any other.
fn evaluate_reference(text: &mut &str, values: &BTreeMap<String, String>, depth: usize) -> String {
    let value_of = |name: &str| values.get(name).cloned().unwrap_or_default();
    let Some(rest) = text.strip_prefix('{') else {
        return match take_name(text) {
            "" => "$".into(),
            name => value_of(name),
        };
    };

    *text = rest;
    let value = value_of(take_name(text));
    // Consume the rest, including the closing brace. For `${A:-$B}`, `modifier` is `:-` followed by
    // the value of `B`.
    let modifier = evaluate_nested(text, values, depth + 1);
    // `:-x` yields `x` if the value is empty, and `:+x` yields `x` if it is not. So only one of the
    // two can take effect. Without that operator, the result is the value itself.
    let operator = if value.is_empty() { ":-" } else { ":+" };
    modifier.strip_prefix(operator).map_or(value, str::to_owned)
}

pub fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn take_name<'a>(text: &mut &'a str) -> &'a str {
    let (name, rest) = text.split_at(text.find(|c| !is_in_name(c)).unwrap_or(text.len()));
    *text = rest;
    name
}

fn take_char(text: &mut &str) -> Option<char> {
    let first = text.chars().next()?;
    *text = &text[first.len_utf8()..];
    Some(first)
}
