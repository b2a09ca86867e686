//! Packs and unpacks container files as tar archives, for `clusterctl cp`, `task changes` and
//! `image commit`. Container images are read with [`each_entry`] too.
//!
//! Both directory trees and archives are untrusted: a container can swap a directory for a symlink
//! while the tree is read or written. Paths are therefore resolved one component at a time from an
//! open directory, without following symlinks. The `tar` crate is used only for the format, because
//! its directory helpers are path-based.

#![forbid(unsafe_code)]

mod entries;
#[cfg(target_os = "linux")]
mod layer;
#[cfg(target_os = "linux")]
mod overlay;
mod pack;
mod platform;
#[cfg(test)]
mod tests;
mod unpack;
mod walk;

use std::io;
use std::path::Path;

pub use entries::{Entry, HeaderRecorder, MissingPadding, each_entry};
#[cfg(target_os = "linux")]
pub use layer::{ChangeKind, WritableLayer};
pub use pack::{pack, top_name};
pub use unpack::{Destination, unpack, unpack_checking_space};

/// Returns a `map_err` adapter that prefixes the error message with `path`.
fn with_path<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> io::Error {
    move |cause| {
        let cause = cause.into();
        io::Error::new(cause.kind(), format!("{}: {cause}", path.display()))
    }
}
