//! Integration tests of the backup store.

mod faults;
mod fixtures;
mod longhorn;
mod model;
mod operations;
mod servers;
mod support;
