//! Files of containers as tar archives: for `clusterctl cp`, `diff` and `commit`.
//!
//! This crate trusts neither a directory tree nor an archive. A container can replace a directory by a symbolic link while the
//! tree is read or written. So every step goes from an open directory to one name in it, and follows no link. The package `tar`
//! only reads and writes the format: its own functions for directories work with paths.

#![forbid(unsafe_code)]

mod layer;
mod overlay;
mod pack;
#[cfg(test)]
mod tests;
mod unpack;
mod walk;

pub use layer::{Change, Written};
pub use pack::{pack, top_name};
pub use unpack::{Destination, unpack};

use std::io;
use std::path::Path;

/// Adds a path to the text of an error.
fn at<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> io::Error {
    move |cause| {
        let cause = cause.into();
        io::Error::new(cause.kind(), format!("{}: {cause}", path.display()))
    }
}
