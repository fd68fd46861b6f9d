//! Integration tests of the backup store.

mod longhorn;
mod servers;
