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
mod ipc;
mod look;
mod multicast;
mod options;
mod peers;
mod snapshot;
mod socket_files;
mod table;
mod timers;

use std::collections::BTreeSet;
use std::io;
use std::panic::resume_unwind;
use std::path::Path;
use std::thread::{self, JoinHandle};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::freezer::Freezer;
use crate::guard::Tightened;
use crate::manifest::StdioPipes;
use crate::restore::RestoreSpec;
use container::{Container, Side};
pub(crate) use snapshot::FILE as SNAPSHOT_FILE;
use snapshot::{Difference, Snapshot};
pub use table::{Row, markdown};

/// How many differences an error names.
const NAMED_DIFFERENCES_MAX: usize = 3;

/// How much of a restored container is verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verify {
    /// The container must be as it was, and within its sandbox.
    #[default]
    Everything,
    /// The container must be within its sandbox. What CRIU loses is carried, but nothing is compared.
    Security,
    /// For tests: everything is compared, and nothing is carried.
    WithoutCarrying,
}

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
}

/// The source's look at a container.
pub(crate) struct Noting(JoinHandle<Result<Vec<u8>, VerifyError>>);

impl Noting {
    /// Notes what CRIU's dump will disturb. A thread notes the rest while CRIU dumps.
    ///
    /// CRIU must have stopped all threads. Before that, a frozen thread may still complete the call in which it waits.
    pub(crate) fn begin(init: i32, freezer: &Freezer, stdio: StdioPipes) -> Result<Self, VerifyError> {
        let container = Container::find(init, freezer, Side::Source).map_err(VerifyError::Look)?;
        let first = look::first(&container).map_err(VerifyError::Look)?;
        let rest = move || {
            let snapshot = look::rest(&container, first, stdio).map_err(VerifyError::Look)?;
            snapshot.encode().map_err(VerifyError::Snapshot)
        };
        thread::Builder::new().name("snapshot".to_owned()).spawn(rest).map(Self).map_err(VerifyError::Look)
    }

    /// Writes the snapshot beside the images.
    pub(crate) fn end(self, images: &Path) -> Result<(), VerifyError> {
        let encoded = self.0.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        std::fs::write(images.join(snapshot::FILE), encoded).map_err(VerifyError::Snapshot)
    }
}

/// The target's half: what the frozen container had, and the restored container.
pub(crate) struct Expected {
    /// Empty if an earlier version of Dray has dumped the container.
    had: Snapshot,
    container: Container,
}

/// A snapshot that a thread reads while CRIU restores.
pub(crate) struct Reading(io::Result<JoinHandle<io::Result<Snapshot>>>);

impl Reading {
    pub(crate) fn begin(images: &Path) -> Self {
        let file = images.join(snapshot::FILE);
        let read = move || Snapshot::read(&file).map(carry::within_own_limits);
        Self(thread::Builder::new().name("snapshot".to_owned()).spawn(read))
    }

    /// Call this at `post-restore`. It also carries what only the processes themselves can do.
    pub(crate) fn end(self, init: i32, freezer: &Freezer, verify: Verify) -> Result<Expected, VerifyError> {
        let had = self.0.and_then(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
        let had = had.map_err(VerifyError::Snapshot)?;
        let container = Container::find(init, freezer, Side::Target).map_err(VerifyError::Look)?;
        if verify != Verify::WithoutCarrying {
            socket_files::rename_again(&had, &container).map_err(VerifyError::Carry)?;
            carry::personalities(&had, &container).map_err(VerifyError::Carry)?;
            peers::listen_again(&had, &container).map_err(VerifyError::Carry)?;
        }
        Ok(Expected { had, container })
    }
}

impl Expected {
    /// Checks the sandbox, carries, and compares. CRIU must be done with the container, which must be frozen.
    pub(crate) fn verify(
        &self,
        spec: &RestoreSpec,
        tightened: &BTreeSet<Tightened>,
    ) -> Result<(), VerifyError> {
        let (Self { had, container }, RestoreSpec { verify, cgroups, images, .. }) = (self, spec);
        if let Some(grant) = &spec.grant
            && let Some(excess) =
                confined::excess(container, grant, &spec.mounts).map_err(VerifyError::Look)?
        {
            return Err(VerifyError::Unconfined(excess));
        }
        let mut failures = carry::Failures::new();
        if *verify != Verify::WithoutCarrying {
            peers::answer_as_before(had, container, cgroups).map_err(VerifyError::Carry)?;
            failures = carry::give_back(had, container, images).map_err(VerifyError::Carry)?;
        }
        if *verify == Verify::Security || had.is_empty() {
            return Ok(());
        }
        let has = look::all(container).map_err(VerifyError::Look)?;
        let is_unwanted =
            |difference: &Difference<'_>| !tightened.iter().any(|one| difference.is_due_to(one));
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
pub(crate) fn prepare() {
    crate::vmas::prepare();
}
