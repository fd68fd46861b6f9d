//! Quotes the values in the commands that messages recommend.
//!
//! *Invariant.* A shell reads a quoted value as one word, and expands nothing in it. The result has no control character
//! and no backtick, so it can neither affect a terminal nor appear to end the command within a message.

use std::ffi::OsStr;

/// Quotes a word for a POSIX shell, if it needs that.
pub fn quote(word: impl AsRef<OsStr>) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"%+-./:@_".contains(&byte);
    let word = word.as_ref();
    match word.to_str() {
        Some(text) if !text.is_empty() && text.bytes().all(is_plain) => text.to_owned(),
        Some(text) if !text.contains(|c: char| c.is_control() || c == '`') => {
            format!("'{}'", text.replace('\'', r"'\''"))
        }
        // An older shell without this syntax reads another word, but still expands nothing.
        _ => {
            let escape = |byte: u8| if is_plain(byte) { char::from(byte).to_string() } else { format!("\\{byte:03o}") };
            format!("$'{}'", word.as_encoded_bytes().iter().copied().map(escape).collect::<String>())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_word_unchanged() {
        assert_eq!(quote("/dev/vg0/data"), "/dev/vg0/data");
        for word in ["", "a b", "it's $(id); *", "~", "`id`'1", "a\n\x1b\\ü"] {
            let script = format!("printf '<%s>' {}", quote(word));
            assert!(!script.contains(['`', '\n', '\x1b']), "{script}");
            let output = std::process::Command::new("bash").arg("-c").arg(script).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("<{word}>"));
        }
    }
}
