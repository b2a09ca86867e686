//! Integration tests for volumes with real mounts. Requires root, loop devices and e2fsprogs.

#![expect(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

mod copies;
mod life;
mod measure;
mod moving;
mod place;
mod writer;
