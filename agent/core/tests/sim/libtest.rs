//! The arguments of Rust's usual test harness. `cargo test` and nextest pass them to every test
//! program, also to one with a `main` of its own.

/// Which tests the command line asks for.
#[derive(Default)]
pub struct Selection {
    pub only_lists: bool,
    pub filters: Vec<String>,
    skipped: Vec<String>,
    is_exact: bool,
    only_ignored: bool,
}

impl Selection {
    /// Reads `word`, and its value from `rest` if it needs one.
    pub fn parse(
        &mut self,
        word: &str,
        rest: &mut impl Iterator<Item = String>,
    ) -> Result<(), String> {
        if !word.starts_with('-') {
            self.filters.push(word.to_owned());
            return Ok(());
        }
        let (flag, attached) = match word.split_once('=') {
            Some((flag, value)) => (flag, Some(value.to_owned())),
            None => (word, None),
        };
        let value = || attached.or_else(|| rest.next()).ok_or(format!("{flag} needs a value"));
        match flag {
            "--list" => self.only_lists = true,
            "--exact" => self.is_exact = true,
            "--ignored" => self.only_ignored = true,
            "--skip" => self.skipped.push(value()?),
            // The others do not change which tests run.
            "--color" | "--format" | "--test-threads" | "-Z" => drop(value()?),
            "--include-ignored" | "--nocapture" | "--no-capture" | "--show-output" | "--test"
            | "--quiet" | "-q" => {}
            _ => return Err(format!("unknown argument `{word}`")),
        }
        Ok(())
    }

    pub fn includes(&self, test: &str) -> bool {
        let matches =
            |text: &String| if self.is_exact { test == text } else { test.contains(text) };
        let is_named = self.filters.is_empty() || self.filters.iter().any(matches);
        is_named && !self.skipped.iter().any(matches) && !self.only_ignored
    }
}
