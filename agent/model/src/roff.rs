//! Writes manual pages, in the few macros of man(7) that `scripts/references` also turns into
//! Markdown.

use alloc::{format, string::String};

pub struct ManualPage(String);

impl ManualPage {
    pub fn new(name: &str, section: u8, summary: &str) -> ManualPage {
        ManualPage(format!(
            ".TH {} {section} \"\" Disco\n.nh\n.ad l\n.SH NAME\n{name} \\- {summary}\n",
            name.to_uppercase()
        ))
    }

    pub fn section(&mut self, title: &str) {
        self.0 += &format!(".SH {}\n", escaped(title));
    }

    pub fn subsection(&mut self, title: &str) {
        self.0 += &format!(".SS {}\n", escaped(title));
    }

    /// Adds paragraphs of text. An empty line begins a new paragraph.
    pub fn text(&mut self, text: &str) {
        for paragraph in text.split("\n\n").filter(|paragraph| !paragraph.is_empty()) {
            self.0 += &format!(".PP\n{}\n", escaped(paragraph.trim()));
        }
    }

    /// Adds an entry of a list.
    pub fn item(&mut self, term: &str, text: &str) {
        self.0 += &format!(".TP\n\\fB{}\\fR\n{}\n", escaped(term), escaped(text));
    }

    pub fn end(self) -> String {
        self.0
    }
}

/// Escapes a text for roff. Text between backticks becomes bold.
fn escaped(text: &str) -> String {
    let mut roff = String::new();
    let mut is_bold = false;
    for letter in text.chars() {
        match letter {
            '`' => {
                is_bold = !is_bold;
                roff += if is_bold { "\\fB" } else { "\\fR" };
            }
            '\\' => roff += "\\e",
            '-' => roff += "\\-",
            '\'' => roff += "\\(aq",
            '"' => roff += "\\(dq",
            '…' => roff += "\\&...",
            '.' if roff.is_empty() || roff.ends_with('\n') => roff += "\\&.",
            _ if letter.is_ascii() => roff.push(letter),
            _ => roff += &format!("\\[u{:04X}]", letter as u32),
        }
    }
    roff
}
