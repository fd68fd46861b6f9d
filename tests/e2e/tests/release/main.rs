//! Checks of what is released: generated files, documentation links and the Debian package.
#![allow(clippy::unwrap_used)]

mod chart;
mod generated;
mod package;
mod static_binaries;
