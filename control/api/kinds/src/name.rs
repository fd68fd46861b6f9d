//! Validation of names, and generation of the names of derived objects.
//!
//! A volume name is a DNS label (RFC 1123) of at most 52 characters. Replica names add an 11-character suffix and must
//! also be labels.

use thiserror::Error;

/// Maximum length of a DNS label.
pub const MAX_LABEL: usize = 63;
/// Maximum length of a volume name.
pub const MAX_VOLUME_NAME: usize = MAX_LABEL - REPLICA_INFIX.len() - REPLICA_SUFFIX_LEN;
/// Length of the suffix that distinguishes the replicas of a volume.
pub const REPLICA_SUFFIX_LEN: usize = 8;

const REPLICA_INFIX: &str = "-r-";
const ENGINE_SUFFIX: &str = "-e";

/// Reason why a name is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NameError {
    /// The name is empty.
    #[error("{field}: a name must not be empty")]
    Empty {
        /// The field that holds the name.
        field: String,
    },
    /// The name is too long.
    #[error("{field}: '{value}' has {length} characters; at most {max} are allowed")]
    TooLong {
        /// The field that holds the name.
        field: String,
        /// The name.
        value: String,
        /// Length of the name.
        length: usize,
        /// Maximum length.
        max: usize,
    },
    /// The name contains an invalid character, or begins or ends with '-'.
    #[error(
        "{field}: '{value}' must contain only lower-case letters, digits and '-', and must begin and end \
         with a letter or digit"
    )]
    BadCharacter {
        /// The field that holds the name.
        field: String,
        /// The name.
        value: String,
    },
}

/// Validates a DNS label of at most `max` characters.
///
/// # Errors
/// The error states the field, the value and the violated rule.
pub fn validate_label(field: &str, value: &str, max: usize) -> Result<(), NameError> {
    if value.is_empty() {
        return Err(NameError::Empty { field: field.to_owned() });
    }
    let length = value.chars().count();
    if length > max {
        return Err(NameError::TooLong { field: field.to_owned(), value: value.to_owned(), length, max });
    }
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let inside = value.chars().all(|c| plain(c) || c == '-');
    let ends = value.starts_with(plain) && value.ends_with(plain);
    if inside && ends {
        return Ok(());
    }
    Err(NameError::BadCharacter { field: field.to_owned(), value: value.to_owned() })
}

/// Validates the name of a volume.
///
/// # Errors
/// The error states the value and the violated rule.
pub fn validate_volume_name(value: &str) -> Result<(), NameError> {
    validate_label("volume name", value, MAX_VOLUME_NAME)
}

/// Validates the name of a node.
///
/// # Errors
/// The error states the value and the violated rule.
pub fn validate_node_name(value: &str) -> Result<(), NameError> {
    // Kubernetes node names can contain dots. The name is also used as a label value, which limits it to 63 characters.
    let is_dotted =
        value.len() <= MAX_LABEL && value.split('.').all(|part| validate_label("", part, MAX_LABEL).is_ok());
    if is_dotted { Ok(()) } else { validate_label("node name", value, MAX_LABEL) }
}

/// The name of the volume's engine object.
pub fn engine_name(volume: &str) -> String {
    format!("{volume}{ENGINE_SUFFIX}")
}

/// Returns the name of a replica. A suffix must never be reused for a volume, because replica names persist in the
/// membership record and on disks.
pub fn replica_name(volume: &str, suffix: &str) -> String {
    format!("{volume}{REPLICA_INFIX}{suffix}")
}

/// The volume that a replica of this name belongs to; `None` if it is not the name of a replica.
pub fn volume_of_replica(replica: &str) -> Option<&str> {
    let (volume, suffix) = replica.rsplit_once(REPLICA_INFIX)?;
    let is_valid = validate_volume_name(volume).is_ok() && validate_label("", suffix, REPLICA_SUFFIX_LEN).is_ok();
    is_valid.then_some(volume)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_replicas_are_labels_for_the_longest_volume_name() {
        assert_eq!(MAX_VOLUME_NAME, 52);
        let volume = "a".repeat(MAX_VOLUME_NAME);
        validate_volume_name(&volume).unwrap();
        let replica = replica_name(&volume, &"0".repeat(REPLICA_SUFFIX_LEN));
        validate_label("name", &replica, MAX_LABEL).unwrap();
        validate_label("name", &engine_name(&volume), MAX_LABEL).unwrap();
    }

    #[test]
    fn errors_name_the_value_and_the_rule() {
        for bad in ["A", "-a", "a-", "a.b", "a_b", "ä", "a b", "a/b"] {
            let error = validate_volume_name(bad).unwrap_err();
            assert!(matches!(error, NameError::BadCharacter { .. }), "{bad}");
            assert!(error.to_string().contains(bad));
        }
        assert!(matches!(validate_volume_name(""), Err(NameError::Empty { .. })));
        let error = validate_volume_name(&"a".repeat(53)).unwrap_err();
        assert!(error.to_string().contains("at most 52"), "{error}");
        for good in ["a", "0", "a-b", "db-0", "0a"] {
            validate_volume_name(good).unwrap();
        }
    }
}
