//! Compares a restored container with the frozen one, and carries what CRIU doesn't.
//!
//! ```text
//! source: CRIU has stopped all threads ─► look ─► the snapshot goes with the images
//! target: CRIU is done, the container is frozen ─► carry ─► look ─► compare ─┬─ the same: it may run
//!                                                                            └─ different: the restore fails
//! ```
//!
//! Both looks ask the kernel, and never CRIU or its images. [`Row`] lists what is compared.
//!
//! A snapshot is another node's word. So `carry` acts only within the container, and without the node's privileges.
//! `confined` checks the restored container against this node's own grant, whatever the snapshot says.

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

/// How many differences an error names.
const NAMED_DIFFERENCES_MAX: usize = 3;

/// Why a container isn't known to be as it was.
#[derive(Debug, Error)]
pub enum VerifyError {
    /// The kernel doesn't tell something.
    #[error("look at the container")]
    Look(#[source] io::Error),
    /// The snapshot can't be written or read.
    #[error("use the snapshot of the frozen container")]
    Snapshot(#[source] io::Error),
    /// Something that CRIU has lost can't be given back, and the container must not run without it.
    #[error("give the container back what CRIU doesn't carry")]
    Carry(#[source] io::Error),
    /// The restored container has more than this node grants.
    #[error("the restored task is outside of its sandbox: {0}")]
    Unconfined(String),
    /// The restored container differs from the frozen one.
    #[error("the move would change the task: {0} (see \"Verified, or undone\" in docs/compatibility.md)")]
    Changed(String),
    /// The restored container's memory differs from the frozen one's.
    #[error(transparent)]
    Contents(#[from] checkpoint_process::checksums::ContentsDiffer),
}

/// The source's look at a container that is frozen, and that CRIU is seizing.
pub struct Seizing(Meanwhile<(Container, Look)>);

/// The source's look at a container that CRIU is dumping.
pub struct Noting(Meanwhile<Noted>);

struct Noted {
    snapshot: Vec<u8>,
    linked_sockets: BTreeSet<u64>,
}

impl Seizing {
    /// Looks at the mappings. A frozen thread may still complete the call in which it waits, but no such call changes them.
    pub fn begin(init: i32, freezer: Freezer) -> Self {
        Self(Meanwhile::begin(move || {
            let container = Container::find(init, &freezer, Side::Source)?;
            Look::mappings(&container).map(|look| (container, look))
        }))
    }

    /// Notes what CRIU's dump will disturb. CRIU must have stopped all threads.
    pub fn end(self, spec: &DumpSpec) -> Result<Noting, VerifyError> {
        // A process that was ending isn't frozen, and may have gone meanwhile.
        let early = self.0.end().ok().filter(|(container, _)| container.is_current(&spec.freezer));
        let again = || Self::begin(spec.init, spec.freezer.clone()).0.end();
        let (container, mut look) = early.map_or_else(again, Ok).map_err(VerifyError::Look)?;
        if spec.checksums {
            // Before CRIU goes on: it puts code of its own into the processes.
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
    /// Writes the snapshot beside the images.
    pub fn end(self, images: &Path) -> Result<(), VerifyError> {
        let noted = self.0.end().map_err(VerifyError::Look)?;
        socket_files::undelete(images, &noted.linked_sockets).map_err(VerifyError::Snapshot)?;
        std::fs::write(images.join(SNAPSHOT_FILE), noted.snapshot).map_err(VerifyError::Snapshot)
    }
}

/// The target's half: what the frozen container had, and the restored container.
pub struct Expected {
    had: Snapshot,
    container: Container,
    early: Option<Meanwhile<Look>>,
}

/// A snapshot that a thread reads while CRIU restores.
pub struct Reading(Meanwhile<Snapshot>);

impl Reading {
    pub fn begin(images: &Path) -> Self {
        let file = images.join(SNAPSHOT_FILE);
        Self(Meanwhile::begin(move || Snapshot::read(&file).map(carry::within_own_limits)))
    }

    /// Call this at `post-restore`. It also carries what only the processes themselves can do.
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
    /// Begins to look at what CRIU has finished by the end of `post-restore`.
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

    /// Checks the sandbox, carries, and compares. CRIU must be done with the container, which must be frozen.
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
        // A restored checkpoint's connections are closed on purpose.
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
        // The early look may have seen CRIU's own mappings, or something that was carried only afterwards.
        let has = look::all(container).map_err(VerifyError::Look)?;
        let differences: Vec<_> = had.lacking_in(&has).filter(is_unwanted).collect();
        if differences.is_empty() {
            Ok(())
        } else {
            Err(VerifyError::Changed(summary(had, &differences, &failures)))
        }
    }
}

/// Describes the first differences, and names the rows of the others.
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

/// Does beforehand what takes time once in each process.
pub fn prepare() {
    checkpoint_process::vmas::prepare();
}
