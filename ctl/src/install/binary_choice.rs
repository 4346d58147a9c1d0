//! Decides whether the repair of a node replaces its installed `discod`.
//!
//! A node runs a replaced binary in place of the one that an upgrade has sent. The user's computer
//! may have an older release than the cluster, which could not read the node's data.

use disco_provider::unit;

/// What to do with a binary that was uploaded to a node's machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BinaryChoice {
    Replace,
    /// The installed binary works, and the uploaded one is not newer than the node.
    Keep,
    /// The installed binary is missing or damaged, but the uploaded one is older than the node.
    TooOld,
}

/// Returns a script for root that prints a line with the output of `--check` for each binary: the
/// uploaded one, the installed one, the runner's, and those of upgrades. Root must not trust the
/// last ones, so they run as the node's user.
pub(super) fn script() -> String {
    use unit::{AS_NODE, DATA_DIR, PROGRAM, PROGRAM_NEW};
    format!(
        r#"check() {{ timeout 10 "$@" --check </dev/null 2>/dev/null | head -c 256 | tr '\n' ' '; echo; }}
for program in {PROGRAM_NEW} {PROGRAM} /usr/local/lib/disco/discod; do check $program; done
for program in {DATA_DIR}/programs/*/discod; do check {AS_NODE} "$program"; done"#
    )
}

impl BinaryChoice {
    /// Decides from the output of [`script`].
    pub(super) fn of(output: &str) -> BinaryChoice {
        let mut releases = output.lines().map(release);
        let uploaded = releases.next().flatten();
        let on_node = Vec::from_iter(releases);
        let does_installed_run = on_node.first().is_some_and(Option::is_some);
        let newest = on_node.into_iter().max().flatten();
        if does_installed_run && uploaded <= newest {
            BinaryChoice::Keep
        } else if uploaded < newest {
            BinaryChoice::TooOld
        } else {
            BinaryChoice::Replace
        }
    }
}

/// Parses a line like `0.3.0 (COMMIT, TARGET) commands 13` into the numbers of the version, and the
/// feature level. Returns `None` if the binary has not answered.
fn release(line: &str) -> Option<(Vec<u32>, u32)> {
    let (version, level) = line.rsplit_once(" commands ")?;
    let numbers = version.split(['.', '-', ' ']).map_while(|number| number.parse().ok());
    Some((numbers.collect(), level.trim().parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::{BinaryChoice::*, *};

    #[test]
    fn a_node_never_gets_an_older_binary_than_it_has() {
        let [old, new, later_level, much_later] =
            [("0.3.0", 13), ("0.4.0", 14), ("0.4.0", 15), ("0.10.0", 15)]
                .map(|(version, level)| format!("{version} (abc, x86_64-linux) commands {level} "));
        let silent = String::new();
        // The uploaded binary, the installed one, the runner's, and that of an upgrade.
        for (lines, expected) in [
            ([&old, &new, &new, &silent], Keep),
            ([&new, &new, &new, &silent], Keep),
            ([&new, &later_level, &new, &silent], Keep),
            ([&new, &old, &old, &much_later], Keep),
            ([&much_later, &later_level, &old, &new], Replace),
            ([&new, &silent, &old, &new], Replace),
            ([&old, &silent, &silent, &silent], Replace),
            ([&old, &silent, &old, &new], TooOld),
        ] {
            let output = lines.map(|line| format!("{line}\n")).concat();
            assert_eq!(BinaryChoice::of(&output), expected, "{output}");
        }
    }
}
