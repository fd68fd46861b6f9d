//! Integration tests of the backup store.

mod backing_images;
mod faults;
mod fixtures;
mod longhorn;
mod model;
mod operations;
mod servers;
mod support;
