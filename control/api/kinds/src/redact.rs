//! Removes credentials from URLs before they reach a log, an event, a status, a support bundle or a system backup.
//!
//! The user information, the query and the fragment of a URL are replaced with [`MASK`]. The bucket in
//! `s3://BUCKET@REGION` and the parameters that Addax itself defines are kept, so the URL of a valid backup target or
//! backup does not change. A secret in the path of a URL cannot be recognized.
//!
//! *Invariants.* The input need not be a valid URL, because errors quote invalid ones. Where the syntax is ambiguous, more
//! is removed rather than less. Redacting twice gives the same result as redacting once.

use std::borrow::Cow;

use serde_json::Value;

/// The text that replaces a secret.
pub const MASK: &str = "***";

/// Redacts a string that consists of one URL.
pub fn url(url: &str) -> String {
    let start = url.find("://").filter(|end| url[..*end].chars().all(is_in_scheme)).map_or(0, |end| end + 3);
    let (scheme, rest) = url.split_at(start);
    let (location, query) = rest.split_at(rest.find(['?', '#']).unwrap_or(rest.len()));
    // A password that is not percent-encoded can contain `?`, `#` and `/`.
    if query.contains('@') && location.contains(':') {
        return format!("{scheme}{MASK}");
    }
    let is_user = |before: &str| match scheme {
        "s3://" | "azblob://" => before.contains(':'),
        "nfs://" | "vfs://" => !before.contains('/'),
        _ => before.contains(':') || !before.contains('/'),
    };
    let location = match location.rsplit_once('@') {
        Some((user, host)) if is_user(user) => format!("{MASK}@{host}"),
        _ => location.to_owned(),
    };
    let public: &[&str] = match scheme {
        "s3://" | "azblob://" | "nfs://" | "vfs://" => &["backup", "volume", "nfsOptions"],
        "nbd+unix://" => &["socket"],
        "lvol://" => &["name"],
        _ => &[],
    };
    let is_public = |parameter: &str| parameter.split_once('=').is_some_and(|(name, _)| public.contains(&name));
    if query.split(['?', '#', '&']).skip(1).all(is_public) {
        format!("{scheme}{location}{query}")
    } else {
        format!("{scheme}{location}?{MASK}")
    }
}

fn is_in_scheme(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '+'
}

/// Redacts every URL in a message or a log. A URL ends at white space, a double quote, a backtick or an angle bracket.
pub fn text(text: &str) -> Cow<'_, str> {
    if !text.contains("://") {
        return text.into();
    }
    let mut redacted = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(separator) = rest.find("://") {
        let (before, tail) = rest.split_at(rest[..separator].trim_end_matches(is_in_scheme).len());
        let end = tail.find(|c: char| c.is_whitespace() || "\"`<>".contains(c)).unwrap_or(tail.len());
        // Trailing punctuation belongs to the sentence, and a trailing backslash escapes a quote.
        let found = tail[..end].trim_end_matches(['.', ',', ':', ';', ')', '\'', '\\']);
        redacted.push_str(before);
        redacted.push_str(&url(found));
        rest = &tail[found.len()..];
    }
    (redacted + rest).into()
}

/// Redacts every URL in a JSON value, including those in strings that hold JSON objects themselves.
pub fn json(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(json),
        Value::Object(fields) => {
            for (name, field) in fields {
                match field {
                    Value::String(string) if name == "url" => *string = url(string),
                    other => json(other),
                }
            }
        }
        Value::String(string) => {
            if let Ok(original @ Value::Object(_)) = serde_json::from_str::<Value>(string) {
                let mut nested = original.clone();
                json(&mut nested);
                if nested != original {
                    *string = nested.to_string();
                }
            } else {
                *string = text(string).into_owned();
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_removed_from_valid_and_invalid_urls() {
        for (given, expected) in [
            ("https://me:secret@host:8443/a?sig=secret#secret", "https://***@host:8443/a?***"),
            ("https://secret@host/a", "https://***@host/a"),
            ("https://host/a#secret", "https://host/a?***"),
            ("https://host/a?volume=secret", "https://host/a?***"),
            ("https://host/a?user=a@b&sig=secret", "https://host/a?***"),
            ("https://me:se/c@r et@host/a", "https://***@host/a"),
            ("https://me:sec?ret@host/a", "https://***"),
            ("https://proxy/https://me:secret@host/a", "https://***@host/a"),
            ("me:secret@host/a", "***@host/a"),
            ("s3://key:secret@bucket@region/", "s3://***@region/"),
            ("azblob://data@core.windows.net/?volume=a&sig=secret", "azblob://data@core.windows.net/?***"),
        ] {
            assert_eq!(url(given), expected);
            assert_eq!(url(expected), expected);
        }
    }

    #[test]
    fn urls_without_credentials_are_kept() {
        for kept in [
            "https://[::1]:8443/debian.qcow2",
            "https://host/image@v1/disk.raw",
            "s3://bucket@region/path?backup=b&volume=v",
            "nfs://host:/export@2?nfsOptions=soft,timeo=330",
            "nbd+unix:///data?socket=/run/data.sock",
            "lvol:///dev/sdb?name=data",
            "vfs:///mnt/my backups",
            "",
        ] {
            assert_eq!(url(kept), kept);
            assert_eq!(text(kept), kept);
        }
    }

    #[test]
    fn urls_are_found_in_messages() {
        assert_eq!(
            text(r#"für ://, (http://a:secret@h/x): url=https://h/?secret, {\"url\":\"http://h?a\u0026secret\"}"#),
            r#"für ://, (http://***@h/x): url=https://h/?***, {\"url\":\"http://h?***\"}"#
        );
    }

    #[test]
    fn urls_are_found_in_nested_json() {
        let mut value = serde_json::json!([{
            "url": "http://me:a secret@h/",
            "parameters": r#"{"url": "https:\/\/h\/a?secret"}"#,
            "unchanged": r#"{"url": "https://h/a"}"#,
            "message": "cannot list s3://key:secret@h/: denied",
        }]);
        json(&mut value);
        assert!(!value.to_string().contains("secret"), "{value}");
        assert_eq!(value[0]["unchanged"], r#"{"url": "https://h/a"}"#);
    }
}
