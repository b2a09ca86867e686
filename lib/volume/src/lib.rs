//! Container volumes: dedicated file systems that can be copied to another node while they are
//! being written to.
//!
//! A volume is an ext4 file system in an *image*, a file on the node's disk that is mounted
//! through a loop device. This crate creates, mounts and grows volumes, and copies them between
//! nodes. It knows nothing about containers or clusters. It requires root, Linux 6.1 and e2fsprogs,
//! and all of its functions block. The layers of a container's root are such images too
//! ([`LayerDisk`]).
//!
//! A volume is copied at the block level, into a replica. The first round sends what the replica
//! lacks, and each later one the blocks that the kernel reports as written since. The remainder is
//! sent while the volume is frozen, which completes a crash-consistent snapshot. After any failure,
//! the replica holds the last one.
//!
//! ```text
//! sender                 replica
//! link ----------------> start_resync
//! resync <-------------- (baseline)
//! for each snapshot:
//!   send_while, ... ---> receive, ...
//!   freeze
//!   send_final --------> receive
//!   confirm <----------- commit
//! ```
//!
//! A migration sends one such snapshot of a frozen container, and swaps the roles
//! ([`LocalReplica::promote`], [`BlockSender::demote`]). On failure, drop [`VolumeFreezeGuard`]
//! first, because it blocks all writers.
//!
//! Every round checks the tracked writes against the device's counters. If they differ, it compares
//! checksums instead ([`BlockSender::on_gap`]).
//!
//! [`BlockReceiver`] and [`LocalReplica`] check that a stream is intact and within its limits. They
//! don't validate the file system in it, which the target's kernel later mounts. Accept volumes
//! only from nodes that are trusted to run code as root on this one.

mod allocation;
mod at_rest;
mod baseline;
mod blocks;
mod checksums;
mod counters;
mod error;
mod extents;
mod health;
mod host_filesystem;
mod image;
mod image_reader;
mod image_writer;
mod layer;
mod link;
mod loop_device;
mod mount;
mod mount_check;
mod offline_resize;
mod page_cache;
mod reclaim;
mod replica;
mod replica_files;
mod source;
mod stream;
mod sys;
mod target;
mod template;
mod trace;
mod tracker;
mod undo;

pub use allocation::{allocate, data_bytes, keep_thick, limit, make_thin, trim};
pub use at_rest::ImageAtRest;
pub use baseline::compared_bytes;
pub use counters::Sectors;
pub use error::VolumeIoError;
pub use health::has_lost_writes;
pub use host_filesystem::{MissingFeature, find_missing_feature};
pub use image::{
    CreateError, GrowError, SIZE_BYTES_MIN, create, grow, is_volume, needs_to_grow, sync_parent,
    usage_at_rest,
};
pub use layer::LayerDisk;
pub use link::{LinkId, ReplicaLink};
pub use loop_device::{AttachError, CHOSEN_MINORS, LoopDevice};
pub use mount::{
    FilesystemUsage, LOOP_MAJOR, MountError, VolumeFreezeGuard, freeze, mount, mount_device, sync,
    thaw, unmount, usage,
};
pub use mount_check::{MountCheck, check_mount};
pub use offline_resize::{grow_unmounted, has_unfinished_resize, repair_unfinished_resize};
pub use page_cache::{CachedFiles, list_cached, read_into_cache};
pub use reclaim::reclaim_gradually;
pub use replica::{LocalReplica, ReceivedRound, VolumeReplicaError, recover_replica};
pub use source::{BlockSender, SendError};
pub use stream::StreamError;
pub use target::{ApplyError, BlockReceiver};
pub use trace::remove_stale_traces;
pub use tracker::{TrackError, TrackingGap};

/// Byte counts of one pre-copy or replication round of a volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VolumeRoundStats {
    /// Bytes of block data.
    pub data_bytes: u64,
    /// Bytes covered by holes, for which no data is sent.
    pub hole_bytes: u64,
    /// Total length of the stream, including record headers.
    pub stream_bytes: u64,
}
