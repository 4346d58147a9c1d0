//! The arguments of hooks, as JSON.

use disco_model::event::Event;

pub(super) fn event(event: &Event) -> String {
    let Event { id, at_ms, name, subject, text, importance: _ } = event;
    format!(
        "{{\"id\":{id},\"at\":{at_ms},\"name\":{},\"subject\":{},\"text\":{}}}",
        string(name),
        string(subject),
        string(text)
    )
}

/// Escapes a string as RFC 8259, section 7, requires.
pub(super) fn string(text: &str) -> String {
    let mut json = String::with_capacity(text.len() + 2);
    json.push('"');
    for c in text.chars() {
        match c {
            '"' => json.push_str("\\\""),
            '\\' => json.push_str("\\\\"),
            c if (c as u32) < 0x20 => json.push_str(&format!("\\u{:04x}", c as u32)),
            c => json.push(c),
        }
    }
    json.push('"');
    json
}
