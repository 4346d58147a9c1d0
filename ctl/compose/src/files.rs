//! Reads the files of a stack, in the encodings that editors save.

use super::{budget::SizeBudget, env_file::check_line_ends, notes::Warnings};
use disco_model::base::spelling::{NO_BREAK_SPACES, no_break_space_advice};
use std::{cell::RefCell, collections::BTreeMap, io, path::Path};

/// The bytes charged to the size budget for opening a file. This limits a stack to a few thousand
/// files.
const FILE_BYTES: usize = 8 << 10;
/// The bytes charged to the size budget for each byte of a file, because parsing costs more than
/// copying.
const BYTES_A_BYTE: usize = 4;

/// Reads a file, or refuses it. Tests supply a function that reads from memory instead of the disk.
pub type ReadFile<'a> = &'a dyn Fn(&Path) -> io::Result<Vec<u8>>;

/// Reads the files of one stack, charges them to its size budget, and records which were read.
pub(crate) struct Files<'a> {
    /// The absolute path of the project folder.
    pub project: &'a Path,
    pub read: ReadFile<'a>,
    pub budget: &'a SizeBudget,
    pub notes: &'a Warnings,
    /// The files read so far, by name. The text is included only for files that are not meant to
    /// hold secrets.
    pub sources: RefCell<BTreeMap<String, Option<String>>>,
}

impl Files<'_> {
    /// Formats a path for use in messages.
    pub(crate) fn name_of(&self, path: &Path) -> String {
        path.strip_prefix(self.project).unwrap_or(path).display().to_string()
    }

    /// Records the text of a file in `sources`, if the file is inside the project folder. Call this
    /// only for files that are not meant to hold secrets.
    pub(crate) fn record_source(&self, path: &Path, text: &str) {
        if path.starts_with(self.project) {
            self.sources.borrow_mut().insert(self.name_of(path), Some(text.to_owned()));
        }
    }

    /// Reads a Compose file as text, and notes a no-break space where YAML needs a space.
    pub(crate) fn yaml_text(&self, path: &Path) -> io::Result<String> {
        let text = self.text(path)?;
        let first_line = |test: fn(&str) -> bool| {
            let lines = text.lines().map(|line| line.trim_start_matches([' ', '-'])).zip(1..);
            lines.filter(|(line, _)| !line.starts_with('#')).find(|(line, _)| test(line))
        };
        // One after a later colon may be in a `{ … }`, but also in a text, where it is correct.
        let follows_colon =
            |line: &str| line.split(':').skip(1).any(|rest| rest.starts_with(NO_BREAK_SPACES));
        if let Some((line, number)) =
            first_line(has_no_break_space_at_key).or_else(|| first_line(follows_colon))
            && let Some(advice) = no_break_space_advice(line)
        {
            self.notes.suspect(&format!("{}:{number}", self.name_of(path)), &advice);
        }
        Ok(text)
    }

    /// Reads an env file as text, and warns if its lines are not recognized.
    pub(crate) fn env_text(&self, path: &Path) -> io::Result<String> {
        let text = self.text(path)?;
        if let Err(flaw) = check_line_ends(&text) {
            let position = format!("{}:1", self.name_of(path));
            self.notes.warn_once(&position, &position, flaw);
            self.notes.suspect(&position, flaw);
        }
        Ok(text)
    }

    /// Reads a Compose file or an env file as text. A byte order mark selects UTF-16; the default
    /// is UTF-8. As in Compose, invalid bytes become U+FFFD. That does no harm in a comment, so
    /// only invalid UTF-8 on other lines causes a warning.
    fn text(&self, path: &Path) -> io::Result<String> {
        let bytes = self.bytes(path)?;
        let utf16 = |rest: &[u8], decode_unit: fn([u8; 2]) -> u16| {
            String::from_utf16_lossy(
                &rest.as_chunks().0.iter().copied().map(decode_unit).collect::<Vec<_>>(),
            )
        };
        Ok(match &bytes[..] {
            [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
            [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
            [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
                let is_damaged = |line: &[u8]| {
                    !line.trim_ascii_start().starts_with(b"#") && str::from_utf8(line).is_err()
                };
                if let Some(line_index) = rest.split(|byte| *byte == b'\n').position(is_damaged) {
                    let position = format!("{}:{}", self.name_of(path), line_index + 1);
                    self.notes.warn_once(
                        &position,
                        &position,
                        "this line is not UTF-8, so its accents are lost: save the file as UTF-8",
                    );
                }
                String::from_utf8_lossy(rest).into_owned()
            }
        })
    }

    /// Reads a file, charges it to the size budget, and lists its name in `sources`.
    pub(crate) fn bytes(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.budget.spend(FILE_BYTES).map_err(io::Error::other)?;
        let bytes = (self.read)(path)?;
        self.budget.spend(bytes.len() * BYTES_A_BYTE).map_err(io::Error::other)?;
        if path != Path::new("/dev/null") {
            self.sources.borrow_mut().entry(self.name_of(path)).or_default();
        }
        Ok(bytes)
    }
}

/// Whether a line of YAML, without its indentation, has a no-break space before or after its key, or
/// between the colon and the value.
fn has_no_break_space_at_key(line: &str) -> bool {
    let (key, value) = line.split_once(':').unwrap_or((line, ""));
    let is_quoted = key.starts_with(['"', '\'']);
    key.starts_with(NO_BREAK_SPACES)
        || (!is_quoted && key.trim_end_matches(' ').ends_with(NO_BREAK_SPACES))
        || (!is_quoted && value.trim_start_matches(' ').starts_with(NO_BREAK_SPACES))
}
