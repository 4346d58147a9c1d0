//! Formats the error that the daemon prints before it exits.

use std::error::Error;

/// `error: …`, then each cause on its own line, then a hint if we have one.
pub(in crate::daemon) fn text(error: &dyn Error, hint: Option<&str>) -> String {
    let mut text = format!("error: {error}\n");
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(&format!("  caused by: {error}\n"));
        cause = error.source();
    }
    if let Some(hint) = hint {
        text.push_str(&format!("hint: {hint}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot listen on 127.0.0.1:80")]
    struct Outer(#[source] io::Error);

    #[test]
    fn an_error_is_printed_with_its_causes_and_a_hint() {
        let error = Outer(io::Error::other("permission denied"));
        let expected = "error: cannot listen on 127.0.0.1:80\n  caused by: permission \
                        denied\nhint: use a port above 1023\n";
        assert_eq!(text(&error, Some("use a port above 1023")), expected);
    }
}
