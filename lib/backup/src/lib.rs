//! Stores volumes in a restic repository, for `clusterctl volume backup` and for the schedulers'
//! backup schedules.
//!
//! restic provides encryption, incremental storage, and backends such as local directories and S3.

#![forbid(unsafe_code)]

mod environment;
mod error;
mod restic;
mod snapshots;

pub use error::BackupError;
pub use restic::{Repository, Restic, Upload};
pub use snapshots::{BackupGroup, ResticSnapshot, RetentionPolicy, Volumes, select_backup};
