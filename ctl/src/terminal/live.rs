//! Text that a command keeps redrawing in place on the terminal.

use super::raw;

// Cursor home, then erase to the end of the screen (ECMA-48: CUP, ED).
const HOME: &str = "\x1b[H\x1b[J";
/// Resets all colours (ECMA-48: SGR).
const PLAIN: &str = "\x1b[0m";

/// The index of a block of text that may be shortened to fit a small terminal.
#[derive(Clone, Copy)]
pub enum ShrinkableBlock {
    /// The first lines of this block are the most important ones.
    First(usize),
    /// The last lines are the most important ones, as for events.
    Last(usize),
}

/// Places the blocks of text one below the other, at the top of the terminal. If they do not fit,
/// the blocks in `expendable` are shortened, beginning with the last one. Each line is cut at the
/// right edge.
pub fn frame(blocks: Vec<String>, expendable: &[ShrinkableBlock]) -> String {
    let window = raw::window().map(|(rows, columns)| (rows as usize, columns as usize));
    // Some terminals do not say how large they are.
    match window.filter(|(rows, columns)| *rows > 0 && *columns > 0) {
        Some((rows, columns)) => HOME.to_owned() + &fit(blocks, expendable, rows, columns),
        None => HOME.to_owned() + &blocks.concat(),
    }
}

/// Joins `blocks` into text that fits a terminal of `rows` and `columns`. If there are too many
/// lines, shortens the `expendable` blocks in reverse order, and puts "… N more" in place of the
/// removed lines. Whatever still does not fit is cut off.
///
/// Each `expendable` entry has the index of a block, and says which of its lines to keep:
/// `First(3)` keeps the first lines of block 3, and `Last(3)` its last lines.
fn fit(blocks: Vec<String>, expendable: &[ShrinkableBlock], rows: usize, columns: usize) -> String {
    let mut blocks: Vec<Vec<String>> =
        blocks.iter().map(|block| block.lines().map(str::to_owned).collect()).collect();
    // The cursor needs the last row.
    let available_rows = rows.saturating_sub(1);
    for expendable in expendable.iter().rev() {
        let excess_rows = blocks.iter().map(Vec::len).sum::<usize>().saturating_sub(available_rows);
        let (ShrinkableBlock::First(index) | ShrinkableBlock::Last(index)) = *expendable;
        if excess_rows == 0 {
            continue;
        }
        let Some(block) = blocks.get_mut(index) else { continue };
        // Remove one extra line, to make room for the line that says how many lines are missing.
        // Always keep the block's first two lines, which are an empty line and the heading.
        let retained_lines = block.len().saturating_sub(excess_rows + 1).max(2);
        // Shorten the block only if that saves space, counting the added "… N more" line.
        if retained_lines + 1 < block.len() {
            let missing = block.len() - retained_lines;
            let left_out = match expendable {
                ShrinkableBlock::First(_) => retained_lines..block.len(),
                ShrinkableBlock::Last(_) => 2..2 + missing,
            };
            block.splice(left_out, [format!("… {missing} more")]);
        }
    }
    let lines = blocks.into_iter().flatten().take(available_rows);
    lines.map(|line| cut(&line, columns) + "\n").collect()
}

/// Truncates a line to `columns` characters. Colour codes do not count towards the width.
pub(super) fn cut(line: &str, columns: usize) -> String {
    let mut text = String::new();
    let mut width = 0;
    let mut in_code = false;
    let mut has_colour = false;
    // Where the last visible character begins.
    let mut last = 0;
    for c in line.chars() {
        match c {
            '\x1b' => (in_code, has_colour) = (true, true),
            // The last byte of a control sequence (ECMA-48, section 5.4).
            '@'..='~' if in_code && c != '[' => in_code = false,
            _ if in_code => {}
            _ if width == columns => {
                text.truncate(last);
                return text + "…" + if has_colour { PLAIN } else { "" };
            }
            _ => (width, last) = (width + 1, text.len()),
        }
        text.push(c);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::ShrinkableBlock::{First, Last};
    use super::*;

    #[test]
    fn a_frame_is_as_large_as_the_terminal() {
        let blocks = || {
            vec![
                "head\n".to_owned(),
                "\nservices\na\nb\nc\nd\n".into(),
                "\nproblems\nx\n".into(),
                "\nevents\n1\n2\n3\n".into(),
            ]
        };
        let all = blocks().concat();
        assert_eq!(fit(blocks(), &[First(1), Last(3)], 40, 80), all);
        assert_eq!(
            fit(blocks(), &[First(1), Last(3)], 16, 80),
            all,
            "15 lines and the cursor must fit in 16 rows"
        );
        let expected = "head\n\nservices\na\nb\nc\nd\n\nproblems\nx\n\nevents\n… 2 more\n3\n";
        assert_eq!(fit(blocks(), &[First(1), Last(3)], 15, 80), expected);
        let expected = "head\n\nservices\n… 4 more\n\nproblems\nx\n\nevents\n… 3 more\n";
        assert_eq!(
            fit(blocks(), &[First(1), Last(3)], 11, 80),
            expected,
            "the problems must not be shortened"
        );
        assert_eq!(fit(blocks(), &[First(1), Last(3)], 3, 80), "head\n\n");
    }

    #[test]
    fn a_long_line_is_cut_and_its_colour_ends() {
        assert_eq!(cut("übel", 4), "übel");
        assert_eq!(cut("übler", 4), "übl…");
        assert_eq!(cut("a \x1b[31mred\x1b[0m", 5), "a \x1b[31mred\x1b[0m");
        assert_eq!(cut("a \x1b[31mred wine\x1b[0m", 5), "a \x1b[31mre…\x1b[0m");
    }
}
