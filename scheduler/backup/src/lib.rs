//! Stores volumes in the restic repository of a backup schedule, and reads them back.
//!
//! restic provides encryption, incremental storage, and backends such as local directories and S3.

#![forbid(unsafe_code)]

mod environment;
mod error;
mod restic;
mod snapshots;

pub use error::BackupError;
pub use restic::{Repository, Restic, Upload};
pub use snapshots::{
    BackupGroup, ResticSnapshot, RetentionPolicy, SelectError, Volumes, select_backup,
};
