//! Checks of what is released: generated files, documentation links and the Debian package.
#![allow(clippy::unwrap_used)]

mod generated;
mod package;
