//! Post-restore verification: compares a restored container with the frozen original, and reapplies
//! the state that CRIU loses.
//!
//! ```text
//! source:  CRIU stops all threads ─► inspect ─► snapshot is sent with the CRIU images
//! target:  CRIU is done, container frozen ─► reapply ─► inspect ─► compare
//!                                                                  ├─ equal: container may run
//!                                                                  └─ different: restore fails
//! ```
//!
//! Both inspections query the kernel, never CRIU or its images. [`Row`] lists what is compared.
//!
//! The snapshot (the recorded state of the frozen processes) is untrusted input from another node.
//! State is therefore reapplied only inside the container and without host privileges, and the
//! restored container is checked against this node's own security context regardless of the
//! snapshot.

mod confinement;
mod container;
mod contents;
mod directories;
mod fifos;
mod inspect;
mod ipc;
mod multicast;
mod options;
mod peers;
mod poll;
mod property;
mod reapply;
mod root;
mod semaphores;
mod snapshot;
mod socket_files;
mod table;
mod timers;
mod tmpfiles;
mod watches;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use container::{Container, Side};
use contents::ContentChecksums;
pub use contents::has_content_checksums;
use dray_criu::image_file::ImagePatchError;
use dray_process::freezer::Freezer;
use dray_process::threads::{BackgroundJob, THIS_THREAD, raise_priority};
use inspect::Inspection;
pub use options::{Socket, SocketOption};
use snapshot::{Difference, Snapshot};
pub use socket_files::bound_sockets;
pub use table::Row;
use thiserror::Error;

use crate::manifest::{SNAPSHOT_FILE, StdioPipes};
pub use crate::spec::VerifyMode;
use crate::spec::{DumpSpec, RestoreSpec, TcpRestoreMode};
use crate::validation::AddedRestriction;

/// Maximum number of differences between the original and the restored container that an error
/// message describes in detail. Few, because one cause tends to produce many.
const NAMED_DIFFERENCES_MAX: usize = 3;

/// The reason why a restored container couldn't be verified.
#[derive(Debug, Error)]
pub enum VerifyError {
    /// The container's state couldn't be read from the kernel.
    #[error("failed to inspect the container")]
    Inspect(#[source] io::Error),
    #[error("failed to read or write the verification snapshot of the frozen container")]
    Snapshot(#[source] io::Error),
    #[error(transparent)]
    Images(#[from] ImagePatchError),
    /// Essential state that CRIU lost couldn't be reapplied, so the container must not run.
    #[error("failed to reapply container state that CRIU does not restore")]
    Reapply(#[source] io::Error),
    /// The restored container has privileges beyond its security context on this node.
    #[error("the restored task is outside of its sandbox: {0}")]
    Unconfined(String),
    /// The restored container differs from the frozen one.
    #[error(
        "the restore would change the task: {0} (see \"Verification\" in docs/compatibility.md)"
    )]
    Changed(String),
    /// The restored container's memory differs from the frozen one's.
    #[error(transparent)]
    Contents(#[from] dray_process::checksums::ContentsDiffer),
}

/// The first phase of recording a container's state on the source node, for comparison after the
/// restore. It runs in the background while CRIU seizes the frozen container.
pub struct EarlyInspection(BackgroundJob<(Container, Inspection)>);

/// The second phase of recording a container's state on the source node, for comparison after the
/// restore. It runs in the background while CRIU dumps the container.
pub struct PendingSnapshot(BackgroundJob<CapturedSnapshot>);

struct CapturedSnapshot {
    snapshot: Vec<u8>,
    linked_sockets: BTreeSet<u64>,
}

impl EarlyInspection {
    /// Starts recording the frozen container's memory mappings. This is safe before CRIU has
    /// stopped the threads: a frozen thread may still complete the system call it is blocked in,
    /// but no such call changes mappings.
    pub fn start(spec: &DumpSpec) -> Self {
        let DumpSpec { init, freezer, stable_devices, max_downtime, .. } = spec.clone();
        Self(BackgroundJob::spawn(move || {
            raise_priority(THIS_THREAD);
            let mut container = Container::find(init, &freezer, Side::Source, max_downtime)?;
            container.stable_devices = stable_devices;
            Inspection::of_mappings(&container).map(|inspection| (container, inspection))
        }))
    }

    /// Records what [`Self::start`] has left out, which is everything but the memory mappings. The
    /// threads are recorded before this returns, because CRIU's dump will disturb them, and the
    /// rest in the background. CRIU must have stopped all threads.
    ///
    /// # Errors
    /// Returns `Inspect` if the container can't be read, and `Snapshot` if its checksums can't be
    /// written. [`PendingSnapshot::finish`] reports errors of the background work.
    pub fn finish(self, spec: &DumpSpec) -> Result<PendingSnapshot, VerifyError> {
        // Repeat the early inspection if it has failed or the set of processes has changed: an
        // exiting process isn't frozen, and may be gone by now.
        let early = self.0.join().ok().filter(|(container, _)| container.is_current(&spec.freezer));
        let (container, mut inspection) = match early {
            Some(inspected) => inspected,
            None => {
                tracing::debug!("repeating the early inspection, which has failed or is outdated");
                Self::start(spec).0.join().map_err(VerifyError::Inspect)?
            }
        };

        if spec.checksums {
            // Compute checksums before CRIU continues and injects its parasite code into the
            // processes.
            let contents = ContentChecksums::of_source(&container).map_err(VerifyError::Inspect)?;
            contents.write(&spec.images).map_err(VerifyError::Snapshot)?;
        }

        let process_fds = inspection.record_threads(&container).map_err(VerifyError::Inspect)?;
        let stdio = spec.stdio;
        Ok(PendingSnapshot(BackgroundJob::spawn(move || {
            raise_priority(THIS_THREAD);
            let snapshot =
                inspection.record_processes(&container, &process_fds)?.finish(&container, stdio)?;
            Ok(CapturedSnapshot {
                snapshot: snapshot.encode()?,
                linked_sockets: socket_files::linked(&snapshot, &container)?,
            })
        })))
    }
}

impl PendingSnapshot {
    /// Waits until the container's state has been recorded, and writes this verification snapshot
    /// next to the CRIU images.
    ///
    /// # Errors
    /// Returns `Inspect` if the background inspection has failed, `Images` if the sockets in the
    /// images can't be patched, and `Snapshot` if the file can't be written.
    pub fn finish(self, images: &Path) -> Result<(), VerifyError> {
        let captured = self.0.join().map_err(VerifyError::Inspect)?;
        socket_files::undelete(images, &captured.linked_sockets)?;
        std::fs::write(images.join(SNAPSHOT_FILE), captured.snapshot).map_err(VerifyError::Snapshot)
    }
}

/// Verifies a restore on the target node: holds the process state recorded on the source node, and
/// the restored container to check against it.
pub struct RestoreVerifier {
    expected: Snapshot,
    container: Container,
    early_inspection: Option<BackgroundJob<Inspection>>,
}

/// Reads the verification snapshot (the process state recorded on the source node) on a background
/// thread while CRIU restores.
pub struct SnapshotLoader(BackgroundJob<Snapshot>);

impl SnapshotLoader {
    pub fn start(images: &Path) -> Self {
        let file = images.join(SNAPSHOT_FILE);
        Self(BackgroundJob::spawn(move || Snapshot::read(&file).map(reapply::clamp_limits)))
    }

    /// Waits for the process state recorded on the source node to load, and reapplies the parts
    /// that only the restored processes themselves can set. Call this in CRIU's `post-restore`
    /// hook.
    ///
    /// # Errors
    /// Returns `Snapshot` if the recorded state can't be loaded, `Inspect` if the container can't
    /// be read, and `Reapply` if state can't be set. The container must then not run.
    pub fn finish(
        self,
        init: i32,
        freezer: &Freezer,
        spec: &RestoreSpec,
    ) -> Result<RestoreVerifier, VerifyError> {
        let expected = self.0.join().map_err(VerifyError::Snapshot)?;
        let container = Container::find(init, freezer, Side::Target, spec.max_downtime)
            .map_err(VerifyError::Inspect)?;

        if reapplies_state(spec.verify) {
            socket_files::restore_paths(&expected, &container).map_err(VerifyError::Reapply)?;
            fifos::reopen(&expected, &container);
            directories::restore(&expected, &container).map_err(VerifyError::Reapply)?;
            watches::restore(&expected, &container).map_err(VerifyError::Reapply)?;
            tmpfiles::restore(&expected, &container).map_err(VerifyError::Reapply)?;
            semaphores::restore(&expected, &container).map_err(VerifyError::Reapply)?;
            reapply::restore_personalities(&expected, &container).map_err(VerifyError::Reapply)?;
            peers::restore_listener_credentials(&expected, &container)
                .map_err(VerifyError::Reapply)?;
        }

        // If init had called chroot(2), repeat that last, because the steps above need init to see
        // the whole file system.
        root::restore(&expected, &container).map_err(VerifyError::Reapply)?;
        Ok(RestoreVerifier { expected, container, early_inspection: None })
    }
}

impl RestoreVerifier {
    /// Starts a background inspection of the state that CRIU has restored by the end of
    /// `post-restore`.
    pub fn start_early_inspection(&mut self, verify: VerifyMode) {
        if verify != VerifyMode::Security {
            let container = self.container.clone();
            let process_fds = inspect::expected_fds(&self.expected, &self.container);
            self.early_inspection = Some(BackgroundJob::spawn(move || {
                Inspection::of_mappings(&container)?.record_processes(&container, &process_fds)
            }));
        }
    }

    /// Checks the restored container's sandbox, reapplies the state that CRIU loses, and compares
    /// the container with the state recorded on the source node. CRIU must have finished, and the
    /// container must be frozen.
    ///
    /// # Errors
    /// Returns `Unconfined` if the container exceeds its security context, and `Changed` or
    /// `Contents` if it differs from the original. After any error, the container must not run.
    pub fn verify(
        &mut self,
        spec: &RestoreSpec,
        added_restrictions: &BTreeSet<AddedRestriction>,
    ) -> Result<(), VerifyError> {
        let early_inspection = self.early_inspection.take();
        let Self { expected, container, .. } = &*self;

        if let Some(security) = &spec.security_context
            && let Some(violation) = confinement::find_violation(container, security, &spec.mounts)
                .map_err(VerifyError::Inspect)?
        {
            return Err(VerifyError::Unconfined(violation));
        }
        ContentChecksums::verify(container, &spec.images)?;

        // Only tests skip this step. A property that can't be reapplied is no error yet:
        // `reapply_errors` explains the difference if the comparison below finds one.
        let reapply_errors = if reapplies_state(spec.verify) {
            peers::restore_peer_credentials(expected, container, &spec.cgroups)
                .map_err(VerifyError::Reapply)?;
            reapply::reapply_all(expected, container, &spec.images).map_err(VerifyError::Reapply)?
        } else {
            reapply::ReapplyErrors::new()
        };

        if spec.verify == VerifyMode::Security {
            return Ok(());
        }
        self.compare_state(early_inspection, spec, added_restrictions, &reapply_errors)
    }

    /// Fails if the container's state differs from the original's in a way that isn't excused.
    fn compare_state(
        &self,
        early_inspection: Option<BackgroundJob<Inspection>>,
        spec: &RestoreSpec,
        added_restrictions: &BTreeSet<AddedRestriction>,
        reapply_errors: &reapply::ReapplyErrors,
    ) -> Result<(), VerifyError> {
        let Self { expected, container, .. } = self;
        let is_unwanted = |difference: &Difference<'_>| {
            !is_excused(difference, expected, spec, added_restrictions)
        };

        // Fast path: use the inspection that `start_early_inspection` began in the background while
        // CRIU was finishing. If that shows no difference, the container needn't be read again.
        if let Some(early) = early_inspection
            && let Ok(actual) = complete_inspection(early, container)
            && !expected.missing_from(&actual).any(|difference| is_unwanted(&difference))
        {
            return Ok(());
        }

        // Inspect again: the early inspection may have seen CRIU's own mappings, or missed state
        // that was reapplied later.
        let actual = inspect::all(container).map_err(VerifyError::Inspect)?;
        let differences: Vec<_> = expected.missing_from(&actual).filter(is_unwanted).collect();
        if differences.is_empty() {
            Ok(())
        } else {
            Err(VerifyError::Changed(summary(expected, &differences, reapply_errors)))
        }
    }
}

/// Whether the state that CRIU loses is reapplied in this mode.
fn reapplies_state(mode: VerifyMode) -> bool {
    mode != VerifyMode::WithoutCarrying
}

/// Waits for the phases that [`RestoreVerifier::start_early_inspection`] has started, and runs the
/// others.
fn complete_inspection(
    early: BackgroundJob<Inspection>,
    container: &Container,
) -> io::Result<Snapshot> {
    let mut inspection = early.join()?;
    inspection.record_threads(container)?;
    inspection.finish(container, StdioPipes::default())
}

/// Whether a restore may differ from the dumped container in this way.
fn is_excused(
    difference: &Difference<'_>,
    expected: &Snapshot,
    spec: &RestoreSpec,
    added_restrictions: &BTreeSet<AddedRestriction>,
) -> bool {
    // Connections are closed deliberately when a saved checkpoint is restored.
    let is_closed = spec.connections == TcpRestoreMode::Close
        && matches!(difference.row, Row::Sockets | Row::Queues | Row::SocketOptions)
        && inspect::objects::sockets::was_connection(expected, difference.subject);

    difference.is_rounding()
        || difference.is_other_link()
        || is_closed
        || (spec.shares_files && difference.is_file_lock())
        || added_restrictions.iter().any(|one| difference.is_due_to(one))
}

/// Records a frozen container in `spec.images`, for [`compare`].
///
/// # Errors
/// Returns `Inspect` if the container can't be read, and `Snapshot` if the record can't be written.
pub fn record(spec: &DumpSpec) -> Result<(), VerifyError> {
    let captured =
        EarlyInspection::start(spec).finish(spec)?.0.join().map_err(VerifyError::Inspect)?;
    std::fs::write(spec.images.join(SNAPSHOT_FILE), captured.snapshot)
        .map_err(VerifyError::Snapshot)
}

/// Compares a frozen container that was restored without CRIU (by pre-restore) with the original's
/// state, which [`record`] has written to `dir`. If the container `shares_files` with the original,
/// missing file locks are excused, because it can take them only once the original is dead.
///
/// # Errors
/// Returns `Changed` or `Contents` if the container differs from the record, and `Snapshot` or
/// `Inspect` if one of the two can't be read.
#[tracing::instrument(name = "verify", level = "debug", skip_all)]
pub fn compare(
    init: i32,
    freezer: &Freezer,
    dir: &Path,
    shares_files: bool,
) -> Result<(), VerifyError> {
    let expected = Snapshot::read(&dir.join(SNAPSHOT_FILE)).map_err(VerifyError::Snapshot)?;
    // No container may exceed this node's hard resource limits, so expect at most those.
    let expected = reapply::clamp_limits(expected);
    let max_downtime = None;
    let container =
        Container::find(init, freezer, Side::Target, max_downtime).map_err(VerifyError::Inspect)?;
    let actual = inspect::all(&container).map_err(VerifyError::Inspect)?;

    let is_excused = |difference: &Difference<'_>| {
        difference.is_rounding() || (shares_files && difference.is_file_lock())
    };
    let differences: Vec<_> =
        expected.missing_from(&actual).filter(|difference| !is_excused(difference)).collect();
    if !differences.is_empty() {
        let no_reapply_errors = reapply::ReapplyErrors::new();
        return Err(VerifyError::Changed(summary(&expected, &differences, &no_reapply_errors)));
    }

    ContentChecksums::verify(&container, dir)
}

/// Describes the first few differences between the original and the restored container in detail,
/// and lists only the categories of the rest.
fn summary(
    had: &Snapshot,
    differences: &[Difference<'_>],
    failures: &reapply::ReapplyErrors,
) -> String {
    let (first, others) = differences.split_at(differences.len().min(NAMED_DIFFERENCES_MAX));
    let describe =
        |difference: &Difference<'_>| match failures.get(&(difference.row, difference.subject)) {
            Some(cause) => format!("{} ({cause})", had.describe(difference)),
            None => had.describe(difference),
        };

    let rows: Vec<_> = others
        .chunk_by(|one, next| one.row == next.row)
        .map(|same| same[0].row.to_string())
        .collect();
    let more =
        (!others.is_empty()).then(|| format!("and {} more, in {}", others.len(), rows.join(", ")));
    first.iter().map(describe).chain(more).collect::<Vec<_>>().join("; ")
}
