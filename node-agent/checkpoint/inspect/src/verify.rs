//! Post-restore verification: compares a restored container with the frozen original, and reapplies the state
//! that CRIU loses.
//!
//! ```text
//! source:  CRIU stops all threads ─► inspect ─► snapshot is sent with the CRIU images
//! target:  CRIU is done, container frozen ─► reapply ─► inspect ─► compare ─┬─ equal: container may run
//!                                                                           └─ different: restore fails
//! ```
//!
//! Both inspections query the kernel, never CRIU or its images. [`Row`] lists what is compared.
//!
//! A snapshot is untrusted input from another node. State is therefore reapplied only inside the container
//! and without host privileges, and the restored container is checked against this node's own security
//! context regardless of the snapshot.

mod carry;
mod confined;
mod container;
mod contents;
mod fifos;
mod ipc;
mod look;
mod multicast;
mod options;
mod peers;
mod snapshot;
mod socket_files;
mod table;
mod timers;

pub use crate::spec::Verify;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use thiserror::Error;

use crate::guard::Tightened;
use crate::manifest::{SNAPSHOT_FILE, StdioPipes};
use crate::spec::{Connections, DumpSpec, RestoreSpec};
use checkpoint_process::freezer::Freezer;
use container::{Container, Meanwhile, Side};
use contents::Contents;
pub use contents::has_contents;
use look::Look;
use snapshot::{Difference, Snapshot};
pub use table::{Row, markdown};

/// Maximum number of differences that an error message describes in detail.
const NAMED_DIFFERENCES_MAX: usize = 3;

/// The reason why a restored container couldn't be verified.
#[derive(Debug, Error)]
pub enum VerifyError {
    /// The container's state couldn't be read from the kernel.
    #[error("failed to inspect the container")]
    Look(#[source] io::Error),
    #[error("failed to read or write the verification snapshot of the frozen container")]
    Snapshot(#[source] io::Error),
    /// Essential state that CRIU lost couldn't be reapplied, so the container must not run.
    #[error("failed to reapply container state that CRIU does not restore")]
    Carry(#[source] io::Error),
    /// The restored container has privileges beyond its security context on this node.
    #[error("the restored task is outside of its sandbox: {0}")]
    Unconfined(String),
    /// The restored container differs from the frozen one.
    #[error("the migration would change the task: {0} (see \"Verified, or undone\" in docs/compatibility.md)")]
    Changed(String),
    /// The restored container's memory differs from the frozen one's.
    #[error(transparent)]
    Contents(#[from] checkpoint_process::checksums::ContentsDiffer),
}

/// The first phase of the source's inspection, which runs in the background while CRIU seizes the frozen
/// container.
pub struct Seizing(Meanwhile<(Container, Look)>);

/// The second phase of the source's inspection, which runs in the background while CRIU dumps the container.
pub struct Noting(Meanwhile<Noted>);

struct Noted {
    snapshot: Vec<u8>,
    linked_sockets: BTreeSet<u64>,
}

impl Seizing {
    /// Starts inspecting the memory mappings. A frozen thread may still complete the system call it is
    /// blocked in, but no such call changes mappings.
    pub fn begin(init: i32, freezer: Freezer) -> Self {
        Self(Meanwhile::begin(move || {
            let container = Container::find(init, &freezer, Side::Source)?;
            Look::mappings(&container).map(|look| (container, look))
        }))
    }

    /// Records the state that CRIU's dump will disturb, then inspects the rest in the background. CRIU must
    /// have stopped all threads.
    pub fn end(self, spec: &DumpSpec) -> Result<Noting, VerifyError> {
        // An exiting process isn't frozen and may be gone by now.
        let early = self.0.end().ok().filter(|(container, _)| container.is_current(&spec.freezer));
        let again = || Self::begin(spec.init, spec.freezer.clone()).0.end();
        let (container, mut look) = early.map_or_else(again, Ok).map_err(VerifyError::Look)?;
        if spec.checksums {
            // Compute checksums before CRIU continues and injects its parasite code into the processes.
            let contents = Contents::of_source(&container).map_err(VerifyError::Look)?;
            contents.write(&spec.images).map_err(VerifyError::Snapshot)?;
        }
        let (numbers, stdio) = (look.threads(&container).map_err(VerifyError::Look)?, spec.stdio);
        Ok(Noting(Meanwhile::begin(move || {
            let has = look.processes(&container, &numbers)?.rest(&container, stdio)?;
            Ok(Noted { snapshot: has.encode()?, linked_sockets: socket_files::linked(&has, &container)? })
        })))
    }
}

impl Noting {
    /// Waits for the inspection to finish and writes the snapshot next to the CRIU images.
    pub fn end(self, images: &Path) -> Result<(), VerifyError> {
        let noted = self.0.end().map_err(VerifyError::Look)?;
        socket_files::undelete(images, &noted.linked_sockets).map_err(VerifyError::Snapshot)?;
        std::fs::write(images.join(SNAPSHOT_FILE), noted.snapshot).map_err(VerifyError::Snapshot)
    }
}

/// The target's side of verification: the source's snapshot and the restored container to check against it.
pub struct Expected {
    had: Snapshot,
    container: Container,
    early: Option<Meanwhile<Look>>,
}

/// Reads the source's snapshot on a background thread while CRIU restores.
pub struct Reading(Meanwhile<Snapshot>);

impl Reading {
    pub fn begin(images: &Path) -> Self {
        let file = images.join(SNAPSHOT_FILE);
        Self(Meanwhile::begin(move || Snapshot::read(&file).map(carry::within_own_limits)))
    }

    /// Waits for the snapshot and reapplies the state that only the restored processes themselves can set.
    /// Call this in CRIU's `post-restore` hook.
    pub fn end(self, init: i32, freezer: &Freezer, verify: Verify) -> Result<Expected, VerifyError> {
        let had = self.0.end().map_err(VerifyError::Snapshot)?;
        let container = Container::find(init, freezer, Side::Target).map_err(VerifyError::Look)?;
        if verify != Verify::WithoutCarrying {
            socket_files::rename_again(&had, &container).map_err(VerifyError::Carry)?;
            fifos::open_again(&had, &container);
            carry::personalities(&had, &container).map_err(VerifyError::Carry)?;
            peers::listen_again(&had, &container).map_err(VerifyError::Carry)?;
        }
        Ok(Expected { had, container, early: None })
    }
}

impl Expected {
    /// Starts a background inspection of the state that CRIU has restored by the end of `post-restore`.
    pub fn look_early(&mut self, verify: Verify) {
        if self.is_compared(verify) {
            let (container, numbers) = (self.container.clone(), look::numbers(&self.had, &self.container));
            self.early =
                Some(Meanwhile::begin(move || Look::mappings(&container)?.processes(&container, &numbers)));
        }
    }

    fn is_compared(&self, verify: Verify) -> bool {
        verify != Verify::Security
    }

    /// Checks the sandbox, reapplies lost state and compares the container with the snapshot. CRIU must have
    /// finished, and the container must be frozen.
    pub fn verify(&mut self, spec: &RestoreSpec, tightened: &BTreeSet<Tightened>) -> Result<(), VerifyError> {
        let early = self.early.take();
        let (Self { had, container, .. }, RestoreSpec { verify, cgroups, images, .. }) = (&*self, spec);
        if let Some(grant) = &spec.grant
            && let Some(excess) =
                confined::excess(container, grant, &spec.mounts).map_err(VerifyError::Look)?
        {
            return Err(VerifyError::Unconfined(excess));
        }
        Contents::verify(container, images)?;
        let mut failures = carry::Failures::new();
        if *verify != Verify::WithoutCarrying {
            peers::answer_as_before(had, container, cgroups).map_err(VerifyError::Carry)?;
            failures = carry::give_back(had, container, images).map_err(VerifyError::Carry)?;
        }
        if !self.is_compared(*verify) {
            return Ok(());
        }
        // Connections are closed deliberately when a saved checkpoint is restored.
        let is_closed = |difference: &Difference<'_>| {
            spec.connections == Connections::Close
                && matches!(difference.row, Row::Sockets | Row::Queues | Row::SocketOptions)
                && look::sockets::was_connection(had, difference.subject)
        };
        let is_unwanted = |difference: &Difference<'_>| {
            !difference.is_rounding()
                && !is_closed(difference)
                && !tightened.iter().any(|one| difference.is_due_to(one))
        };
        let completed = early.map(|early| {
            let mut look = early.end()?;
            look.threads(container)?;
            look.rest(container, StdioPipes::default())
        });
        if matches!(completed, Some(Ok(has)) if !had.lacking_in(&has).any(|one| is_unwanted(&one))) {
            return Ok(());
        }
        // Inspect again: the early inspection may have seen CRIU's own mappings, or missed state that was
        // reapplied later.
        let has = look::all(container).map_err(VerifyError::Look)?;
        let differences: Vec<_> = had.lacking_in(&has).filter(is_unwanted).collect();
        if differences.is_empty() {
            Ok(())
        } else {
            Err(VerifyError::Changed(summary(had, &differences, &failures)))
        }
    }
}

/// Describes the first few differences in detail and lists only the categories of the rest.
fn summary(had: &Snapshot, differences: &[Difference<'_>], failures: &carry::Failures) -> String {
    let (first, others) = differences.split_at(differences.len().min(NAMED_DIFFERENCES_MAX));
    let describe = |difference: &Difference<'_>| match failures.get(&(difference.row, difference.subject)) {
        Some(cause) => format!("{} ({cause})", had.describe(difference)),
        None => had.describe(difference),
    };
    let rows: Vec<_> =
        others.chunk_by(|one, next| one.row == next.row).map(|same| same[0].row.to_string()).collect();
    let more = (!others.is_empty()).then(|| format!("and {} more, in {}", others.len(), rows.join(", ")));
    first.iter().map(describe).chain(more).collect::<Vec<_>>().join("; ")
}

/// Performs the slow once-per-process initialization ahead of time.
pub fn prepare() {
    checkpoint_process::vmas::prepare();
}
