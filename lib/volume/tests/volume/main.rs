//! Integration tests for volumes with real mounts. Requires root, loop devices and e2fsprogs.

#![expect(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

mod allocation;
mod damage;
mod host_filesystem;
mod lifecycle;
mod links;
mod measure;
mod migration;
mod replication;
mod test_dir;
mod writer;
