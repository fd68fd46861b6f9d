//! Integration tests of the parsers and emitters.
#![allow(clippy::unwrap_used)]

mod checked;
mod exact;
mod fuzzed;
mod golden;
mod identity;
mod journaled;
mod reader;
