//! A container's volumes: file systems of their own, which move to another node while they are written to.
//!
//! A volume is an ext4 file system in an *image*, a sparse file on the node's disk. A loop device makes a block device of
//! the file, and that is mounted in a directory. This crate makes, mounts and enlarges volumes, and copies them between
//! nodes. It knows Linux, but neither containers nor clusters. It needs root, Linux 6.1 and e2fsprogs, and everything in it
//! blocks.
//!
//! A volume moves by its blocks, in rounds. The first round sends everything; each later one what was written meanwhile,
//! which the kernel tells. Then the container stands still for what is left:
//!
//! ```text
//! Source: open -> send_while, ... -> (the container stops) sync -> freeze -> send_rest -> unmount
//! Target: open -> apply, ...                                                 apply     -> finish -> mount
//! ```
//!
//! Every round checks the tracked writes against the device's counters. If they differ, it compares checksums instead
//! ([`Source::on_gap`]).
//!
//! The copy has the same files with the same inode numbers. When something goes wrong, drop [`Frozen`] first, since it blocks
//! whoever writes; then let the container go on, and delete the copy.
//!
//! Another node can keep a second copy of a volume that stays in use. It gets a new state every now and then; whatever fails,
//! the copy is the last whole state, as a power cut could have left it at the source:
//!
//! ```text
//! Source:     open -> skip -> { send_while, ... -> freeze -> send_rest -> thaw } -> ...
//! SecondCopy: open -> begin -> { take, ...                   take -> commit    } -> ...
//! ```
//!
//! [`Target`] and [`SecondCopy`] check that a stream is whole and keeps to its limits. They don't check the file system in it,
//! which is later mounted by the target's kernel; so take volumes from nodes only that may run programs as root here.

mod blocks;
mod copy_files;
mod counters;
mod failure;
mod image;
mod image_reader;
mod image_writer;
mod loop_device;
mod mount;
mod pieces;
mod second_copy;
mod source;
mod stream;
mod sums;
mod sys;
mod target;
mod trace;
mod tracker;

pub use counters::Sectors;
pub use failure::Failure;
pub use image::{
    CreateError, GrowError, SIZE_BYTES_MIN, create, grow, grow_unmounted, is_volume, sync_parent,
    usage_at_rest,
};
pub use loop_device::AttachError;
pub use mount::{
    Frozen, MountError, Provisioning, Usage, freeze, mount, mount_as, sync, thaw, unmount, usage,
};
pub use second_copy::{CopyError, SecondCopy, Taken};
pub use source::{SendError, Source, send_at_rest};
pub use stream::StreamError;
pub use target::{ApplyError, Target};
pub use trace::remove_stale_traces;
pub use tracker::{TrackError, TrackingGap};

/// What went in a round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// Content of blocks.
    pub data_bytes: u64,
    /// Blocks without content.
    pub hole_bytes: u64,
    /// Length of the stream.
    pub stream_bytes: u64,
}
