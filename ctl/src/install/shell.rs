//! Runs a script regardless of the user's login shell, which may be fish or tcsh, and may print a
//! greeting.

use std::fmt::Write as _;

/// What comes before this line is not the script's output.
pub(super) const MARK: &str = "--disco--\n";

/// A command line that each shell reads alike, and that runs `script` with `sh`.
pub(super) fn command_line(script: &str) -> String {
    let mut escaped = String::new();
    for letter in script.chars() {
        // Between single quotes, fish still reads `\\`, and tcsh `!` and line breaks.
        if "'\\!\n".contains(letter) {
            _ = write!(escaped, "\\0{:03o}", letter as u8)
        } else {
            escaped.push(letter)
        }
    }
    format!("sh -c 'echo {}; eval \"$(printf %b \"$1\")\"' sh '{escaped}'", MARK.trim_end())
}

/// The output of the script itself.
pub(super) fn without_greeting(output: &str) -> &str {
    output.split_once(MARK).map_or(output, |(_, own)| own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_arrives_whole_and_its_output_without_the_greeting() {
        let line = command_line("printf '%s\\n' 'a\\0101!'\necho \"it's\"");
        assert!(
            !line.contains(['\n', '!'])
                && !line.contains("\\\\")
                && line.matches('\'').count() == 4,
            "{line}"
        );
        let output = std::process::Command::new("sh")
            .args(["-c", &format!("printf Welcome; {line}")])
            .output()
            .expect("there is a shell");
        assert_eq!(without_greeting(&String::from_utf8_lossy(&output.stdout)), "a\\0101!\nit's\n");
    }
}
