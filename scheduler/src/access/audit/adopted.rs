//! The audit logs that this scheduler has taken over from removed schedulers.
//!
//! Each is one file beside the scheduler's own, such as `audit/2026-12-28.scheduler-3.adopted`. It
//! is named after the day of the removal, and expires with that day's entries.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::Duration;

use dray_api::json::rfc3339;
use dray_proto::status::cause;
use dray_proto::time::WireTime as _;
use dray_proto::v1 as wire;
use futures::stream::{BoxStream, StreamExt as _};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tonic::Status;

use super::{AuditLog, Directory, Entry};

pub(super) const EXTENSION: &str = "adopted";

/// How long the other scheduler may send nothing. Far above the time to open and read a file.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(10);

impl AuditLog {
    /// Stores the entries of scheduler `id` durably, and includes them in [`AuditLog::read`].
    ///
    /// # Errors
    /// Fails if the stream fails or stalls, or the file can't be written. Nothing is stored then.
    pub async fn adopt(
        &self,
        id: u64,
        mut entries: BoxStream<'static, Result<wire::AuditEntry, Status>>,
    ) -> io::Result<()> {
        let dir = self.dir.clone();
        let runtime = Handle::current();
        let entries = std::iter::from_fn(move || {
            match runtime.block_on(async { timeout(ENTRY_TIMEOUT, entries.next()).await }) {
                Ok(next) => Some(next?.map_err(|status| io::Error::other(cause(&status)))),
                Err(elapsed) => Some(Err(elapsed.into())),
            }
        });

        let now_us = dray_host::clock::unix_us();
        tokio::task::spawn_blocking(move || dir.adopt(id, entries, now_us)).await?
    }
}

impl Directory {
    pub(super) fn adopt(
        &self,
        id: u64,
        entries: impl Iterator<Item = io::Result<wire::AuditEntry>>,
        now_us: u64,
    ) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let path = self.path(now_us).with_extension(format!("scheduler-{id}.{EXTENSION}"));
        // A retry may overlap with an attempt whose caller has given up.
        let partial = path.with_extension(format!("{now_us}.partial"));

        if let Err(error) = write_entries(&partial, entries) {
            let _may_not_exist = fs::remove_file(&partial);
            return Err(error);
        }
        fs::rename(&partial, path)?;
        File::open(&self.0)?.sync_all()
    }

    /// Removes the adopted logs from before the day of the oldest file that this scheduler keeps.
    pub(super) fn expire_adopted(&self, oldest_kept: &Path) -> io::Result<()> {
        let adopted = self.files_with(EXTENSION)?;
        adopted.iter().filter(|path| *path < oldest_kept).try_for_each(fs::remove_file)
    }
}

fn write_entries(
    path: &Path,
    entries: impl Iterator<Item = io::Result<wire::AuditEntry>>,
) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for entry in entries {
        serde_json::to_writer(&mut file, &Entry::from(entry?))?;
        file.write_all(b"\n")?;
    }
    file.into_inner()?.sync_all()
}

impl From<wire::AuditEntry> for Entry {
    fn from(entry: wire::AuditEntry) -> Self {
        let wire::AuditEntry { at, scheduler, user, token, address, call, objects, detail, error } =
            entry;
        let at = rfc3339(at.us());
        Entry { at, scheduler, user, token, address, call, objects, detail, error }
    }
}
