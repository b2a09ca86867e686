//! Sends a migrating task's files to the target node, one pre-copy round at a time.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use dray_agent_core::converge::FileMeasurement;
use dray_host::clock::unix_us;
use dray_linux::background::drop_in_background;
use dray_migration::Freezer;
use dray_migration::files::{FileReadStats, TreeSender, TreeState, distinct_mappers};
use dray_runtime::Container;
use dray_volume::VolumeFreezeGuard;
use tokio::runtime::Handle;

use super::outgoing::OutgoingTransfer;
use super::volumes::{FreezingVolumes, VolumeSender};
use crate::instance::{archive_of, log_trees};
use crate::transfer::{Archive, Outbox};

/// How long a task's volumes stay frozen (`FIFREEZE`) while waiting for CRIU to finish its dump.
/// They are thawed after that, because CRIU may be blocked on one of them. Longer than most dumps,
/// but a blocked one adds this much to the freeze.
const DUMP_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// What a link of 1 Gbit/s sends while the target counts through one inode number of a tmpfs.
/// Counting it as data gets that work done before the freeze.
const TMPFS_INODE_COST_BYTES: u64 = 512;

/// Sends all files that migrate with a task: writable root filesystem layers, volumes, tmpfs mounts
/// and logs.
#[derive(Debug)]
pub(super) struct FileSender {
    containers: Vec<Container>,
    trees: Vec<(Archive, TreeSender)>,
    pub(super) volumes: VolumeSender,
    freezers: Vec<Freezer>,
    outbox: Outbox,
    /// Total bytes of files read and the time that took, as of the last scan for changed files.
    read_at_last_scan: FileReadStats,
}

impl FileSender {
    /// Opens all file trees of a task without sending anything.
    pub(super) fn open(transfer: &OutgoingTransfer<'_>) -> Result<FileSender> {
        let OutgoingTransfer { source, id, candidate: main, stream, .. } = transfer;
        // If the target takes over the mounts, only the logs are sent.
        let (copied_trees, volumes) = if stream.takes_mounts {
            (&[][..], VolumeSender::default())
        } else {
            (main.files.trees.as_slice(), VolumeSender::open(transfer)?)
        };

        let mut trees = Vec::new();
        for tree in copied_trees {
            let opened = TreeSender::open(&tree.filesystem.files)?;
            let opened = if tree.keeps_inodes { opened.keeping_inodes() } else { opened };
            trees.push((archive_of(&tree.member, &tree.filesystem), opened));
        }
        for (archive, dir) in log_trees(&source.machine, id)? {
            trees.push((archive, TreeSender::open(&dir)?));
        }

        Ok(FileSender {
            containers: main.with_sidecars().map(|member| member.container.clone()).collect(),
            trees,
            volumes,
            freezers: main.with_sidecars().map(|member| member.spec.freezer.clone()).collect(),
            outbox: stream.outbox.clone(),
            read_at_last_scan: FileReadStats::default(),
        })
    }

    /// Estimates how much file data the next pre-copy round would read and send, from names, sizes
    /// and timestamps only. Also returns how much was read since the last scan.
    pub(super) fn scan(&mut self) -> Result<FileMeasurement> {
        let started = Instant::now();
        let mut measurement = FileMeasurement::default();
        let mut total_read = FileReadStats::default();
        for (archive, tree) in &mut self.trees {
            let pending =
                tree.pending().with_context(|| format!("failed to scan archive `{archive}`"))?;
            // Each new inode number of a tmpfs takes the target time to reach. Counting that time
            // as bytes to send gets the work done before the freeze. The sums saturate, because a
            // sparse file can have any apparent size.
            let inode_bytes = pending.new_inodes.saturating_mul(TMPFS_INODE_COST_BYTES);
            let send_bytes = pending.send_bytes.saturating_add(inode_bytes);
            measurement.send_bytes = measurement.send_bytes.saturating_add(send_bytes);
            measurement.read_bytes = measurement.read_bytes.saturating_add(pending.read_bytes);

            total_read.bytes = total_read.bytes.saturating_add(tree.read_stats().bytes);
            total_read.took += tree.read_stats().took;
        }
        measurement.send_bytes =
            measurement.send_bytes.saturating_add(self.volumes.flush_and_scan()?);

        // The trees' read counters are totals since they were opened, so subtract the totals of the
        // previous scan.
        let previous_read = std::mem::replace(&mut self.read_at_last_scan, total_read);
        measurement.last_read_bytes = total_read.bytes.saturating_sub(previous_read.bytes);
        measurement.last_read_time = total_read.took.saturating_sub(previous_read.took);

        Ok(FileMeasurement { scan_time: started.elapsed(), ..measurement })
    }

    /// Sends changed files and volume blocks while `should_continue` returns true. Directory trees
    /// not started by then are left for the next pre-copy round.
    pub(super) fn send_while(&mut self, should_continue: &dyn Fn() -> bool) -> Result<()> {
        self.send_trees_while(should_continue)?;
        self.volumes.send_while(&self.outbox, should_continue)
    }

    pub(super) fn send_trees_while(&mut self, should_continue: &dyn Fn() -> bool) -> Result<()> {
        self.send_some(&|_| true, should_continue)
    }

    pub(super) fn send_page_cache(&self, should_continue: &dyn Fn() -> bool) -> Result<()> {
        self.volumes.send_page_cache(&self.outbox, &pids_in(&self.freezers)?, should_continue)
    }

    /// Sends changes to the containers' log files while `should_continue` returns true.
    pub(super) fn send_logs(&mut self, should_continue: &dyn Fn() -> bool) -> Result<()> {
        self.send_some(&Archive::is_log, should_continue)
    }

    fn send_some(
        &mut self,
        which: &dyn Fn(&Archive) -> bool,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<()> {
        for (archive, tree) in self.trees.iter_mut().filter(|(archive, _)| which(archive)) {
            if !should_continue() {
                return Ok(());
            }

            // A process that has started while an earlier tree was sent may map files of this one.
            let tasks = pids_in(&self.freezers)?;
            let mut writer = self.outbox.archive(archive.to_string());
            let sent = tree.send_while(&mut writer, archive.writers(&tasks), should_continue);
            sent.with_context(|| format!("failed to send archive `{archive}`"))?;
            writer.finish()?;
        }
        Ok(())
    }

    /// Returns the total bytes (memory, files and all other data) handed so far to the connections
    /// to the migration's target.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.outbox.sent().total()
    }

    pub(super) fn begin_freezing_volumes(&self) -> Option<FreezingVolumes> {
        self.volumes.begin_freezing()
    }

    /// Sends the remaining files of the frozen task, and freezes its volumes. Freezing a filesystem
    /// is slow, so this runs during the CRIU dump. `dumped` gets a message when the dump ends.
    ///
    /// `freezing` is set if the volumes are already being frozen in the background. That is the
    /// case in a pre-restore, the migration engine that works without CRIU. If the result has no
    /// frozen volumes, the caller must call [`Self::freeze_and_send_volumes`] after the dump.
    pub(super) fn finish(
        mut self,
        freezing: Option<FreezingVolumes>,
        dumped: &Receiver<()>,
    ) -> Result<SentFiles> {
        let began_us = unix_us();
        let started = Instant::now();
        if freezing.is_none() {
            // Flush first, so that little remains once the volumes are frozen.
            self.volumes.flush_and_scan()?;
            self.volumes.send_while(&self.outbox, &|| true)?;
        }
        self.flush_logs()?;
        self.send_remaining_files()?;

        // A pre-restore runs no CRIU that could write to the volumes, so there is no dump to wait
        // for. The guards of the background freeze keep the volumes frozen until
        // `freeze_and_send_volumes` has its own.
        if let Some(freezing) = freezing {
            let _guards = Handle::current().block_on(freezing)??;
            let volumes = Some(self.freeze_and_send_volumes()?);
            return Ok(SentFiles { trees: self, volumes, began_us, took: started.elapsed() });
        }

        // CRIU can't read an inotify watch while its filesystem is being frozen, so watched volumes
        // are frozen after the dump.
        let is_watched = self.volumes.are_watched_by(&pids_in(&self.freezers)?);
        let mut volumes = if is_watched { None } else { Some(self.freeze_and_send_volumes()?) };
        let took = started.elapsed();

        // Wait briefly for the dump to end. If it doesn't, CRIU may be blocked on a frozen volume,
        // where it creates links to deleted files, so the volumes must be thawed.
        if dumped.recv_timeout(DUMP_WAIT_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            // Dropping the guards thaws the volumes. They are frozen again after the dump.
            volumes = None;
        }
        Ok(SentFiles { trees: self, volumes, began_us, took })
    }

    fn flush_logs(&self) -> Result<()> {
        for container in &self.containers {
            container.flush_output().context("failed to save the container's unread input")?;
        }
        Ok(())
    }

    /// Sends the frozen task's remaining file changes: those made before the freeze, and those that
    /// CRIU has made since.
    pub(super) fn send_remaining_files(&mut self) -> Result<()> {
        let has_writers = self.trees.iter().any(|(archive, _)| !archive.is_log());
        let tasks =
            if has_writers { distinct_mappers(pids_in(&self.freezers)?) } else { Vec::new() };

        for (archive, tree) in &mut self.trees {
            send(&self.outbox, archive, tree, &tasks)?;
        }
        Ok(())
    }

    /// Freezes the volumes and sends their remaining blocks. They stay frozen until the returned
    /// guards are dropped.
    pub(super) fn freeze_and_send_volumes(&mut self) -> Result<Vec<VolumeFreezeGuard>> {
        self.volumes.finish(&self.outbox)
    }

    pub(super) fn into_volumes(self) -> VolumeSender {
        // Freeing what is known about many files takes long.
        drop_in_background(self.trees);
        self.volumes
    }

    /// Sends checksums of all files and volumes except logs. All other data must have been sent
    /// already.
    pub(super) fn send_checksums(&mut self, frozen: &[VolumeFreezeGuard]) -> Result<()> {
        let mut list = self.volumes.checksums(&self.outbox, frozen)?;
        for (archive, tree) in self.trees.iter().filter(|(archive, _)| !archive.is_log()) {
            let sums = tree.checksums(&archive.label());
            let sums = sums
                .with_context(|| format!("failed to compute checksums of archive `{archive}`"))?;
            list.insert(archive.to_string(), sums);
        }

        let mut writer = self.outbox.archive(Archive::Checksums.to_string());
        serde_json::to_writer(&mut writer, &list)?;
        writer.finish()
    }

    /// Fault injection: omits the latest volume writes from the migration, in a way that the block
    /// write tracker's own consistency check doesn't detect.
    pub(super) fn lose_volume_writes(&mut self) -> Result<()> {
        self.volumes.lose_pending_writes()
    }
}

/// The result of sending a frozen task's remaining files, with how long that took.
#[derive(Debug)]
pub(super) struct SentFiles {
    pub(super) trees: FileSender,
    /// The frozen volumes, or `None` if they are not frozen yet or CRIU may have written to them
    /// since.
    pub(super) volumes: Option<Vec<VolumeFreezeGuard>>,
    /// When sending the frozen task's remaining files started, in Unix µs.
    pub(super) began_us: u64,
    pub(super) took: Duration,
}

/// Sends a file tree that is no longer being written to.
pub(super) fn send(
    outbox: &Outbox,
    archive: &Archive,
    tree: &mut TreeSender,
    tasks: &[i32],
) -> Result<()> {
    let mut writer = outbox.archive(archive.to_string());
    tree.send(&mut writer, TreeState::Frozen, archive.writers(tasks))
        .with_context(|| format!("failed to send archive `{archive}`"))?;
    writer.finish()
}

/// Returns the PIDs of the processes in all containers.
fn pids_in(freezers: &[Freezer]) -> Result<Vec<i32>> {
    Ok(freezers.iter().map(Freezer::pids).collect::<Result<Vec<_>, _>>()?.concat())
}
