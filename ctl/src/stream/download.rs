//! Saves a download under its final name only once it is complete.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use dray_proto::rpc::Streaming;
use dray_proto::v1::Chunk;
use tokio::fs::File;
use tokio::io::AsyncWriteExt;

use super::container::next;
use crate::output::Printer;
use crate::output::progress::TransferProgress;
use crate::wait::unless_interrupted;

/// Saves a stream of chunks to `path`. Returns its size in bytes, or `None` after Ctrl-C.
pub(crate) async fn save(
    mut chunks: Streaming<Chunk>,
    path: &Path,
    out: &Printer,
) -> Result<Option<u64>> {
    let mut progress = TransferProgress::new(out);
    let saving = to_file(path, async |file: &mut File| {
        while let Some(chunk) = next(&mut chunks).await? {
            file.write_all(&chunk.data)
                .await
                .with_context(|| format!("failed to write {}", path.display()))?;
            progress.add(&chunk.data);
        }

        ensure!(progress.bytes > 0, "the scheduler sent an empty file");
        Ok(progress.bytes)
    });

    unless_interrupted(saving).await
}

/// Lets `write` fill a temporary file next to `path`, then syncs the file and renames it to `path`.
/// Only the owner can read the file, because exports may contain secrets. The temporary file is
/// removed if `write` fails or the future is dropped.
pub(crate) async fn to_file<T>(
    path: &Path,
    write: impl AsyncFnOnce(&mut File) -> Result<T>,
) -> Result<T> {
    let writing = || format!("failed to write {}", path.display());
    let dir = path.with_file_name(".");
    let name = path.file_name().unwrap_or_default();
    let part = tempfile::Builder::new().prefix(name).suffix(".part").tempfile_in(&dir);
    let (file, part) = part.with_context(writing)?.into_parts();
    let mut file = File::from_std(file);
    let written = write(&mut file).await?;

    // `sync_all` doesn't report the failure of a buffered write; `flush` does.
    file.flush().await.with_context(writing)?;
    file.sync_all().await.with_context(writing)?;
    part.persist(path).with_context(writing)?;
    // The user may delete the original next. Not every file system can sync a directory.
    if let Ok(dir) = File::open(dir).await {
        let _unsupported = dir.sync_all().await;
    }

    Ok(written)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn only_a_complete_download_leaves_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.ckpt");
        let files = || std::fs::read_dir(dir.path()).unwrap().count();
        assert!(to_file::<()>(&path, async |_| anyhow::bail!("connection lost")).await.is_err());
        let mut interrupted =
            Box::pin(to_file::<()>(&path, async |_| std::future::pending().await));
        assert!(futures::poll!(&mut interrupted).is_pending());
        assert_eq!(files(), 1);
        drop(interrupted);
        assert_eq!(files(), 0);

        to_file(&path, async |file| Ok(file.write_all(b"data").await?)).await.unwrap();
        assert_eq!((files(), std::fs::read(&path).unwrap()), (1, b"data".to_vec()));
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
}
