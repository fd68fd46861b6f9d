//! Escaping of the log. Names that peers supply reach the log in many fields and error messages, so each record is
//! escaped as a whole.
//!
//! *Invariants.* A record is one line, without characters that a terminal interprets. Escapes have the form `\u001b`,
//! so that a JSON record stays valid.

use std::fmt::Write as _;
use std::io::{self, Write};

/// A writer that escapes records. Each call of `write` must pass one whole record, as `tracing_subscriber` does.
pub struct Escaped<W>(pub W);

/// Control characters, Unicode line separators, and characters that reorder text.
fn needs_escape(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

impl<W: Write> Write for Escaped<W> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let mut line = String::with_capacity(record.len());
        for character in String::from_utf8_lossy(record.strip_suffix(b"\n").unwrap_or(record)).chars() {
            if needs_escape(character) {
                write!(line, "\\u{:04x}", u32::from(character)).map_err(io::Error::other)?;
            } else {
                line.push(character);
            }
        }
        line.push('\n');
        self.0.write_all(line.as_bytes()).map(|()| record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_one_line_without_control_characters_and_json_keeps_its_value() {
        let escape = |record: String| {
            let mut writer = Escaped(Vec::new());
            writer.write_all(record.as_bytes()).unwrap();
            String::from_utf8(writer.0).unwrap()
        };
        let name = "ä\n\r\x1b[2J\u{9b}\u{202e}";
        assert_eq!(escape(format!("host={name}\n")), "host=ä\\u000a\\u000d\\u001b[2J\\u009b\\u202e\n");
        let json = escape(format!("{}\n", serde_json::json!(name)));
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), name);
    }
}
