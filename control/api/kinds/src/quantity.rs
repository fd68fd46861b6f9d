//! Sizes in a spec: a number of bytes, or a Kubernetes quantity such as `10Gi`.
//!
//! The API server stores a size as it was written, and the Rust types hold it as bytes. Controllers patch only the fields that they
//! change, so a quantity stays in the object until the size itself changes.
//!
//! *Invariants.* The schema admits only strings that [`bytes`] can parse, because one unreadable object would fail a whole list.
//! Decimal suffixes are rejected: `10G` is not a multiple of 1 MiB, and the command line reads it as `10Gi`.

use schemars::{Schema, SchemaGenerator, json_schema};
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::MIB;
use crate::volume::MAX_SIZE_BYTES;

/// The limits on the digits keep every match within an `i64`.
const PATTERN: &str = "^([0-9]{1,9}(Mi|Gi)|[0-9]{1,6}Ti)$";

/// The bytes of a size field; `None` unless it is an integer or a whole number of `Mi`, `Gi` or `Ti`.
pub fn bytes(size: &Value) -> Option<i64> {
    size.as_str().map_or_else(|| size.as_i64(), parse)
}

/// The bytes of a quantity; `None` unless it is a whole number of `Mi`, `Gi` or `Ti`.
pub fn parse(text: &str) -> Option<i64> {
    let mut units = [("Mi", MIB), ("Gi", MIB << 10), ("Ti", MIB << 20)].into_iter();
    units.find_map(|(suffix, unit)| text.strip_suffix(suffix)?.parse::<i64>().ok()?.checked_mul(unit))
}

/// Formats a size in the largest binary unit that fits, rounded to at most one decimal, such as `1.5 GiB`.
pub fn format_rounded(size: i64) -> String {
    format_with(size, f64::round_ties_even)
}

/// Formats a size like [`format_rounded`], but never overstates it.
pub fn format_truncated(size: i64) -> String {
    format_with(size, f64::trunc)
}

fn format_with(size: i64, round: fn(f64) -> f64) -> String {
    let power = (size.unsigned_abs().max(1).ilog2() / 10).min(4);
    let tenths = round(size as f64 * 10.0 / 1024_u64.pow(power) as f64);
    format!("{} {}", tenths / 10.0, ["B", "KiB", "MiB", "GiB", "TiB"][power as usize])
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<i64, D::Error> {
    let size = Value::deserialize(from)?;
    bytes(&size).ok_or_else(|| D::Error::custom(format!("{size} is not a number of bytes or a quantity such as 10Gi")))
}

/// The schema of an optional size. Without `nullable`, kube would let the API server store a null, which is not a size.
pub(crate) fn schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"x-kubernetes-int-or-string": true, "pattern": PATTERN, "minimum": 0, "nullable": false})
}

/// The schema of a volume's size. `minimum` and `maximum` apply only to integers, so a rule checks the range of a quantity.
pub(crate) fn volume_size_schema(_: &mut SchemaGenerator) -> Schema {
    // `self == string(self)` tests for a string, because the CEL of the embedded API server has no `type()`.
    json_schema!({
        "x-kubernetes-int-or-string": true,
        "pattern": PATTERN,
        "minimum": MIB,
        "maximum": MAX_SIZE_BYTES,
        "x-kubernetes-validations": [
            {
                "rule": "self == string(self) || self % 1048576 == 0",
                "message": "size must be a multiple of 1048576 bytes (1 MiB)",
            },
            {
                "rule": "self != string(self) || !isQuantity(self) || \
                    !quantity(self).isLessThan(quantity('1Mi')) && !quantity(self).isGreaterThan(quantity('64Ti'))",
                "message": "size must be between 1Mi and 64Ti",
            },
        ],
    })
}

/// A CEL expression for the bytes of a size field. The shorter `quantity(string(field))` exceeds the cost budget of
/// kube-apiserver, which assumes that the result of `string()` is unbounded.
pub(crate) fn cel_bytes(field: &str) -> String {
    format!("({field} == string({field}) ? quantity({field}).asInteger() : {field})")
}
