//! A backup store in Longhorn's format.

pub mod target;
