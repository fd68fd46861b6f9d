//! Integration tests of the backup store.

mod backing_images;
mod encryption;
mod faults;
mod fixtures;
mod immutable;
mod longhorn;
mod model;
mod operations;
mod servers;
mod support;
mod versioned;
