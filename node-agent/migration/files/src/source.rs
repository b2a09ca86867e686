//! The sending side of a directory tree transfer. The first round sends everything, and later
//! rounds send only changes.
//!
//! ```text
//! open -> live round, ... -> (the container is frozen) -> frozen round(s) -> dropped
//! ```
//!
//! While the container runs, the tree changes during a round. That is no error: vanished files are
//! skipped, shrunken files are sent partially, torn reads are sent as they are, and the next round
//! detects all of these as changed. This relies on changes updating a file's timestamps. In five
//! cases a file is *unsettled*, and is reread regardless of its timestamps:
//! - it changed within [`SETTLE_SECONDS`] before the round started: a clock tick may be 10 ms, and
//!   a write sets the timestamps before it copies its data;
//! - it is mapped with `MAP_SHARED` (see [`super::mapped`]);
//! - it had I/O with `O_DIRECT` in flight;
//! - it was sent only partially;
//! - the clock has been set back since it was sent.
//!
//! In a frozen round, any concurrent change is an error. Afterwards only CRIU is expected to change
//! the tree: it creates links to deleted files that are still open (`link_remap`), which updates
//! timestamps as usual.
//!
//! The *model* (`tree`) is the sender's in-memory record of what the target has. A scan compares
//! the real tree with the model to plan a round.

use std::collections::BTreeSet;
use std::io;
use std::io::Write;
use std::path::Path;

use dray_linux::inodes::FIRST_CONTAINER_INODE;
use nix::time::{ClockId, clock_gettime};

use crate::clock_steps::{ClockSteps, boot_time_ms};
use crate::error::TreeSendError;
use crate::frame::FrameWriter;
use crate::inode_table::InodeTable;
use crate::mapped::MappedFiles;
use crate::record::{End, FORMAT, Start, TreeRecord};
use crate::reserve::Reservations;
use crate::root::{ParentCache, TreeRoot};
use crate::round::RoundSender;
use crate::scan::{Recheck, RoundPlan, TreeScan};
use crate::stamp::Stamps;
use crate::suspects::Suspects;
use crate::tree::{PathUsage, TreeModel};
use crate::{FileReadStats, FileRoundStats, PendingFileChanges};

/// How long after a change a file's timestamps become reliable for change detection. Far above the
/// kernel's tick, by which timestamps advance.
const SETTLE_SECONDS: i64 = 1;

/// Whether the container can still write to a directory tree while it is being sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TreeState {
    /// The container is running and may write to the files being sent.
    Live,
    /// The container is frozen and must stay so. If it is thawed, a new file transfer must be
    /// started.
    Frozen,
}

/// Sends a directory tree to another node in rounds, each with the changes since the last. Tracking
/// the target node's copy takes about 300 bytes of memory per file, plus 0.1% of the content size.
#[derive(Debug)]
pub struct TreeSender {
    root: TreeRoot,
    tree: TreeModel,
    stamps: Stamps,
    clock_steps: ClockSteps,
    /// `None` if the files needn't keep their inode numbers.
    reservations: Option<Reservations>,
    /// Set for a writable layer.
    table: Option<InodeTable>,
    /// Number of scans of the directory tree so far.
    scans: u32,
    /// Number of completed file transfer rounds.
    rounds: u32,
    last_round_state: TreeState,
    read_stats: FileReadStats,
    poisoned: bool,
}

impl TreeSender {
    /// Opens the directory tree at `path` for a new transfer.
    ///
    /// # Errors
    /// Returns `Read` if `path` can't be opened as a directory.
    pub fn open(path: &Path) -> Result<Self, TreeSendError> {
        let failed = |cause| TreeSendError::Read { what: "open", path: path.to_owned(), cause };
        TreeRoot::open(path).map_err(failed).map(Self::of)
    }

    /// Makes the files keep their inode numbers. The receiver must do so too.
    #[must_use]
    pub fn keeping_inodes(self) -> Self {
        Self {
            reservations: Some(Reservations::default()),
            table: InodeTable::open(self.root.device),
            ..self
        }
    }

    fn of(root: TreeRoot) -> Self {
        Self {
            root,
            tree: TreeModel::default(),
            stamps: Stamps::new(),
            clock_steps: ClockSteps::default(),
            reservations: None,
            table: None,
            scans: 0,
            rounds: 0,
            last_round_state: TreeState::Live,
            read_stats: FileReadStats::default(),
            poisoned: false,
        }
    }

    /// Sends one file transfer round (the changes since the last one) to `out`. `pids` are the host
    /// PIDs of the processes that may have memory-mapped files of the directory tree.
    ///
    /// # Errors
    /// Fails if the tree can't be read or transferred, if writing to `out` fails, or if the tree
    /// changes during a frozen round. The sender is unusable afterwards.
    pub fn send(
        &mut self,
        out: impl Write,
        state: TreeState,
        pids: &[i32],
    ) -> Result<FileRoundStats, TreeSendError> {
        self.send_round(out, state, pids, &|| true)
    }

    /// Sends one file transfer round of a running container like [`TreeSender::send`], but stops
    /// once `should_continue` returns false, possibly in the middle of a large file. The remainder
    /// is deferred to the next round.
    ///
    /// # Errors
    /// Fails if the tree can't be read or transferred, or if writing to `out` fails. The sender is
    /// unusable afterwards. Stopping early is not an error.
    pub fn send_while(
        &mut self,
        out: impl Write,
        pids: &[i32],
        should_continue: &dyn Fn() -> bool,
    ) -> Result<FileRoundStats, TreeSendError> {
        self.send_round(out, TreeState::Live, pids, should_continue)
    }

    /// Scans the tree and sends one round: the start record, inode reservations, removals, new and
    /// changed files, and the digest of the resulting tree.
    fn send_round(
        &mut self,
        out: impl Write,
        state: TreeState,
        pids: &[i32],
        should_continue: &dyn Fn() -> bool,
    ) -> Result<FileRoundStats, TreeSendError> {
        // After an error, the model may not match the target's copy, so no further round may be
        // sent. Set the flag now and clear it at the end, so that every early return leaves it set.
        if self.poisoned {
            return Err(TreeSendError::Poisoned);
        }
        self.poisoned = true;

        // A file whose ctime (seconds, nanoseconds) isn't before this time is unsettled.
        let settled_before = (now()? - SETTLE_SECONDS, 0);
        // List the mappings before any stat, so that writes through later mappings show in the
        // timestamps.
        let mut mapped =
            MappedFiles::of_processes(pids, self.root.device).map_err(TreeSendError::Mapped)?;
        let plan = self.scan(state, &mapped)?;
        mapped.add_inodes(&plan.mapped_links);

        let mut out = FrameWriter::new(out);
        out.record(&TreeRecord::Start(Start { format: FORMAT, round: self.rounds }))?;
        // A tmpfs assigns inode numbers only in ascending order. To keep the numbers, the target
        // must create (reserve) the round's new inodes before it gets their paths.
        self.send_reservations(&mut out, plan.highest_inode, state)?;

        let mut round = RoundSender {
            root: &self.root,
            tree: &mut self.tree,
            stamps: &mut self.stamps,
            number: self.rounds,
            is_container_running: state == TreeState::Live,
            settled_before,
            mapped: &mapped,
            own_thread: None,
            reservations: self.reservations.as_ref(),
            link_targets: plan.link_targets,
            out,
            parent_cache: ParentCache::default(),
            buffer: Vec::new(),
            summary: FileRoundStats::default(),
            read_stats: &mut self.read_stats,
            should_continue,
        };
        // In reverse order, children are removed before their directories.
        for path in plan.remove.into_iter().rev() {
            round.remove(path)?;
        }

        // Consume the plan, so that each path is freed once it is sent.
        for path in plan.send {
            round.send(&path)?;
        }

        let RoundSender { mut out, summary, .. } = round;
        out.record(&TreeRecord::End(End { digest: self.tree.digest() }))?;
        let stats = FileRoundStats { stream_bytes: out.finish()?, ..summary };
        tracing::debug!(round = self.rounds, ?state, ?stats, "sent a round of files");

        self.rounds += 1;
        self.last_round_state = state;
        self.poisoned = false;

        Ok(stats)
    }

    /// Has the target create the new inodes of a tmpfs, up to the number `highest_inode`. Does
    /// nothing for other file systems, or if the files needn't keep their inode numbers.
    fn send_reservations(
        &mut self,
        out: &mut FrameWriter<impl Write>,
        highest_inode: u64,
        state: TreeState,
    ) -> Result<(), TreeSendError> {
        if self.root.tmpfs
            && let Some(reservations) = &mut self.reservations
        {
            let is_live = state == TreeState::Live;
            for entry in reservations.reserve_up_to(&self.root, highest_inode, is_live)? {
                out.record(&TreeRecord::Reserve(entry))?;
            }
        }
        Ok(())
    }

    /// Computes content checksums of the whole directory tree, which must not be modified
    /// meanwhile. `prefix` is prepended to each path.
    ///
    /// # Errors
    /// Fails at the first file that can't be read, for example because it was removed meanwhile.
    pub fn checksums(&self, prefix: &str) -> io::Result<dray_process::checksums::Checksums> {
        super::checksums::of_tree(&self.root, prefix, self.reservations.is_some())
    }

    /// Returns the bytes read and time spent to detect file changes, summed over all transfer
    /// rounds.
    #[must_use]
    pub fn read_stats(&self) -> FileReadStats {
        self.read_stats
    }

    /// Estimates what a file transfer round would send now, from file metadata only.
    ///
    /// # Errors
    /// Fails if the tree can't be scanned, or can't be transferred (`TooMany`, for example). The
    /// sender is unusable afterwards.
    pub fn pending(&mut self) -> Result<PendingFileChanges, TreeSendError> {
        let plan = self
            .scan(TreeState::Live, &MappedFiles::default())
            .inspect_err(|_| self.poisoned = true)?;
        let entries = (plan.send.len() + plan.remove.len()) as u64;

        let new_inodes = match &self.reservations {
            Some(reservations) if self.root.tmpfs => plan
                .highest_inode
                .saturating_sub(reservations.highest_reserved.max(FIRST_CONTAINER_INODE)),
            _ => 0,
        };

        Ok(PendingFileChanges {
            entries,
            new_inodes,
            read_bytes: plan.read_bytes,
            send_bytes: plan.send_bytes,
        })
    }

    fn scan(&mut self, state: TreeState, mapped: &MappedFiles) -> Result<RoundPlan, TreeSendError> {
        if self.clock_steps.was_set_back(boot_time_ms()?) {
            for stamp in self.stamps.values_mut() {
                stamp.settled = false;
            }
        }

        let suspects = self
            .table
            .as_ref()
            .and_then(|table| Suspects::find(table, &self.tree, &self.stamps, mapped));
        let plan = self.scan_paths(state, mapped, suspects)?;
        if plan.lacks_link_target { self.scan_paths(state, mapped, None) } else { Ok(plan) }
    }

    /// Plans a round by scanning the metadata of `suspects`, the paths that may have changed, or of
    /// every path if that is `None`.
    fn scan_paths(
        &mut self,
        state: TreeState,
        mapped: &MappedFiles,
        suspects: Option<Suspects>,
    ) -> Result<RoundPlan, TreeSendError> {
        // Choose which files to reread even if their timestamps are unchanged.
        let recheck = if self.last_round_state == TreeState::Frozen && state == TreeState::Frozen {
            // The container hasn't run since the last round.
            Recheck::Nothing
        } else if self.root.tmpfs {
            // On a tmpfs, writes through a mapping never update the timestamps, so reread all
            // files.
            Recheck::Files
        } else {
            Recheck::Unsettled
        };

        self.scans += 1;

        let scan = TreeScan {
            root: &self.root,
            tree: &mut self.tree,
            stamps: &mut self.stamps,
            recheck,
            suspects,
            new_links: BTreeSet::new(),
            mapped,
            is_container_running: state == TreeState::Live,
            generation: self.scans,
            plan: RoundPlan::default(),
            seen: PathUsage::default(),
        };

        scan.run()
    }
}

/// Returns the current time in seconds, from the coarse clock that the kernel uses for file
/// timestamps.
fn now() -> Result<i64, TreeSendError> {
    Ok(clock_gettime(ClockId::CLOCK_REALTIME_COARSE).map_err(TreeSendError::Clock)?.tv_sec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_reread_after_the_clock_is_set_back() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        std::fs::write(dir.path().join("file"), "content").unwrap();
        let mut sender = TreeSender::open(dir.path()).unwrap();
        sender.send(io::sink(), TreeState::Live, &[]).unwrap();
        for stamp in sender.stamps.values_mut() {
            stamp.settled = true;
        }
        assert_eq!(sender.pending().unwrap().read_bytes, 0);

        // The clock was a minute ahead until now.
        sender.clock_steps.was_set_back(boot_time_ms().unwrap() + 60_000);

        assert!(sender.pending().unwrap().read_bytes > 0);
    }
}
