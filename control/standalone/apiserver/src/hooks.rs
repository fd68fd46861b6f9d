//! In-process admission and conversion hooks, which take the place of webhooks.

use serde_json::Value;

use crate::{error::ApiError, rest::Api};

/// A creation, change or deletion of an object, in its stored version. Writes of a status are not reviewed.
#[derive(Debug, Clone, Copy)]
pub struct Review<'a> {
    /// Where other objects are read.
    pub api: &'a Api,
    /// The object before; null for a creation.
    pub old: &'a Value,
    /// The object after; null for a deletion.
    pub new: &'a Value,
    /// The field manager of the write.
    pub field_manager: &'a str,
}

/// An object in another version (`group/version`); `None` when nothing but `apiVersion` differs.
pub type Convert = fn(&Value, &str) -> Option<Value>;

/// The functions; by default they do nothing.
#[derive(Debug, Clone, Copy)]
pub struct Hooks {
    /// A JSON merge patch for an object that is created, before its schema is checked.
    pub mutate: fn(Review<'_>) -> Option<Value>,
    /// Validates a write that the schema allows. Returns the reason for rejecting it, if any.
    pub refuse: fn(Review<'_>) -> Option<String>,
    /// See [`Convert`].
    pub convert: Convert,
}

impl Default for Hooks {
    fn default() -> Self {
        Self { mutate: |_| None, refuse: |_| None, convert: |_, _| None }
    }
}

impl Review<'_> {
    pub(crate) fn admit(self) -> Result<(), ApiError> {
        (self.api.hooks.refuse)(self).map_or(Ok(()), |why| Err(ApiError::bad_request(why)))
    }
}
