//! JSONPath for printer columns and selectable fields.
//!
//! `jsonpath-rust` implements RFC 9535. This module translates the Kubernetes dialect, in which the leading `$` or `$.`
//! is optional, and a name may contain `-`, `/` and characters that are escaped with a backslash, such as `\.`.

use std::sync::LazyLock;

use jsonpath_rust::parser::{model::JpQuery, parse_json_path};
use jsonpath_rust::query::js_path_process;
use regex::{Captures, Regex};
use serde_json::Value;

/// Matches a string literal, which must stay unchanged, or captures a name that RFC 9535 allows only in brackets.
static LITERAL_OR_NAME: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#""[^"]*"|'[^']*'|\.(\w*(?:\\.|[/-])(?:\\.|[\w/-])*)"#).expect("the pattern is valid")
});

/// A parsed path.
#[derive(Debug, Clone, PartialEq)]
pub struct JsonPath(JpQuery);

/// The path is not valid JSONPath.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
#[error("JSONPath {0:?} is invalid; use a path such as .status.conditions[?(@.type==\"Ready\")].status")]
pub struct JsonPathError(String);

impl JsonPath {
    /// Parses a path such as `.status.conditions[?(@.type=="Ready")].status`.
    ///
    /// # Errors
    /// Fails if the path is not valid JSONPath.
    pub fn parse(path: &str) -> Result<Self, JsonPathError> {
        let relative = path.trim().trim_start_matches('$');
        let dot = if relative.is_empty() || relative.starts_with(['.', '[']) { "" } else { "." };
        let rooted = format!("${dot}{relative}");
        let standard = LITERAL_OR_NAME.replace_all(&rooted, |found: &Captures<'_>| match found.get(1) {
            Some(name) => format!("['{}']", name.as_str().replace('\\', "")),
            None => found[0].to_owned(),
        });
        parse_json_path(&standard).map(Self).map_err(|_| JsonPathError(path.to_owned()))
    }

    /// Returns the first value that the path selects.
    pub fn first<'a>(&self, root: &'a Value) -> Option<&'a Value> {
        js_path_process(&self.0, root).ok()?.first().map(|found| found.val)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn first(path: &str) -> Option<Value> {
        let root = json!({
            "spec": {"size": 5, "a.b": "dotted", "x.io/a-b": [{"v": "a.b-c"}], "list": [1, 2, 3]},
            "status": {"conditions": [{"type": "Ready", "status": "True"}, {"type": "Other", "status": "False"}]},
        });
        JsonPath::parse(path).unwrap().first(&root).cloned()
    }

    #[test]
    fn each_step_selects_what_it_says() {
        assert_eq!(first(".spec.size"), Some(json!(5)));
        assert_eq!(first("$.spec.size"), Some(json!(5)));
        assert_eq!(first(r".spec.a\.b"), Some(json!("dotted")));
        assert_eq!(first(".spec['a.b']"), Some(json!("dotted")));
        assert_eq!(first("spec.size"), Some(json!(5)));
        assert_eq!(first(r".spec.x\.io/a-b[?(@.v=='a.b-c')].v"), Some(json!("a.b-c")));
        assert_eq!(first(".spec.list[1]"), Some(json!(2)));
        assert_eq!(first(".spec.list[-1]"), Some(json!(3)));
        assert_eq!(first(r#".status.conditions[?(@.type=="Ready")].status"#), Some(json!("True")));
        assert_eq!(first(".status.conditions[?(@.type!='Ready')].status"), Some(json!("False")));
        assert_eq!(first(".status.conditions[*].type"), Some(json!("Ready")));
        assert_eq!(first(".spec.missing.deeper"), None);
    }

    #[test]
    fn unsupported_input_is_rejected() {
        for path in [".spec[", ".spec.", ".a[?(@.b==)]", ".a[?(b==1)]"] {
            assert!(JsonPath::parse(path).is_err(), "{path}");
        }
    }
}
