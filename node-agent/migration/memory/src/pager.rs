//! The pager populates a restored container's memory lazily, while the container is already
//! running.
//!
//! CRIU restores the processes with empty mappings and keeps them stopped. The pager then takes
//! over their page faults with userfaultfd(2). A thread that touches a missing page, directly or in
//! a syscall, blocks until the pager has filled that page from the [page store](crate::pages). In
//! the background, the pager fills all other pages in ascending address order.
//!
//! ```text
//! start ─► attaching ─► Ready ─► serving, filling ─► Filled
//!              └── Failed: nothing may run   └── Failed: kill the container
//! ```
//!
//! The pager is a small process forked by the shim. **A process must never see zeros instead of its
//! memory contents, even if the pager dies.** The pager therefore shares the shim's file descriptor
//! table: the userfaultfds stay open as long as the shim lives, so a faulting thread blocks, if
//! necessary until it is killed. If the shim dies, the container is killed too. The pager exits
//! when all memory is filled or all processes have exited.
//!
//! In a post-copy migration, the node agent fetches the pages that the store lacks ([`supply`]).
//! While no agent is connected, threads that need those pages block.
//!
//! Known limitation: one race can't be detected. A thread in `mremap` is preempted after releasing
//! the address space lock but before queuing its userfaultfd event. Meanwhile another thread forks,
//! or remaps other memory to the same addresses and away again. The kernel then reports the second
//! event before the first.
//!
//! The kernel also sends no event for guard pages (`MADV_GUARD_INSTALL`). A page that becomes a
//! guard page before it is filled stays one. If the guard is also removed before the fill, the page
//! gets its old content where the application expects zeros.

mod absent;
mod attach;
mod error;
mod fetch;
mod missing;
mod present;
mod serve;
mod space;
pub mod supply;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, BorrowedFd, IntoRawFd, OwnedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use absent::AbsentPages;
pub use attach::AttachError;
use attach::{Attached, RestoredProcess};
use dray_linux::fork::{CloneOptions, Forked, clone3, exit_now};
use dray_linux::process::{has_exited, pidfd};
use dray_process::error::chain;
use dray_process::threads::map_in_parallel;
pub use error::ServeError;
use fetch::Fetcher;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair,
};
use rustix::process::{Resource, Rlimit, WaitId, WaitIdOptions, getrlimit, setrlimit, waitid};
use serde::{Deserialize, Serialize};
use serve::{FaultServer, PagerStats};
use thiserror::Error;

use crate::dirty::process::container_pid;
use crate::pages::{SealedStore, UnsealError};

/// Maximum size of an encoded [`PagerReport`]. One page, which fits any ordinary error message.
const REPORT_BYTES_MAX: usize = 4096;

/// Number of file descriptors that the pager (userfaultfd handler) leaves free for the container's
/// shim, whose descriptor table it shares. The shim needs them to accept node agent connections,
/// without which missing pages would never arrive. Twice the connections that the shim lets wait
/// (`PEERS_MAX`).
const SHIM_RESERVED_FDS: u64 = 64;

/// A handle to a running pager, held by the process that started it. The pager is the process that
/// fills a restored container's memory through userfaultfd.
#[derive(Debug)]
pub struct Pager {
    process: OwnedFd,
    reports: OwnedFd,
    finished: bool,
}

/// A status report from the pager (the process that fills a restored container's memory) to the
/// container's shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "report", rename_all = "kebab-case")]
pub enum PagerReport {
    /// The pager (userfaultfd handler) is handling the page faults of all restored processes, so
    /// the container may run.
    Ready,
    /// All of the restored container's memory is filled, and the pager (userfaultfd handler) has
    /// exited.
    Filled {
        /// Number of memory pages copied into the restored processes.
        pages: u64,
        /// Number of page faults handled.
        faults: u64,
        /// Milliseconds from the `Ready` report until all memory was filled.
        ms: u64,
    },
    /// The pager (userfaultfd handler) has failed and exited. The container must not start or
    /// continue running.
    Failed { message: String },
}

/// The pager process, which fills a restored container's memory, couldn't be started.
#[derive(Debug, Error)]
#[error("failed to start the pager, which loads the restored container's memory")]
pub struct PagerStartError(#[source] io::Error);

/// A fatal error in the pager process, which fills a restored container's memory.
#[derive(Debug, Error)]
enum PagerError {
    #[error(transparent)]
    Store(#[from] UnsealError),
    #[error("failed to open /dev/userfaultfd")]
    Device(#[source] io::Error),
    #[error(transparent)]
    Attach(#[from] AttachError),
    #[error(transparent)]
    Serve(#[from] ServeError),
}

impl Pager {
    /// Starts a pager (userfaultfd handler process) for a restored container that hasn't run yet.
    /// `pids` are host PIDs, and may include processes that have no pages in `store`. The caller
    /// must be single-threaded.
    ///
    /// # Errors
    /// Fails only if the pager process can't be created. All later failures arrive as a
    /// [`PagerReport`].
    pub fn start(store: SealedStore, pids: Vec<i32>) -> Result<Self, PagerStartError> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (reports, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
            .map_err(|errno| PagerStartError(errno.into()))?;

        // The pager shares the descriptor table, so it must touch only descriptors that it owns.
        let options =
            CloneOptions { flags: libc::CLONE_FILES.cast_unsigned().into(), cgroup: None };
        match clone3(&options).map_err(PagerStartError)? {
            Forked::Child => {
                // The child must not return, because the stack frames above belong to the parent.
                let outcome = catch_unwind(AssertUnwindSafe(|| run_pager(store, &pids, &theirs)));
                drop(theirs);
                exit_now(i32::from(outcome.is_err()))
            }
            Forked::Parent(_, process) => {
                // The descriptor table is shared, and the child owns and closes these descriptors.
                std::mem::forget((store, theirs));
                Ok(Self { process, reports, finished: false })
            }
        }
    }

    /// Passes the pager (userfaultfd handler) a connection to the node agent, which fetches missing
    /// pages from the source node. Replaces any previous connection. Must be called by the process
    /// that started the pager.
    ///
    /// # Errors
    /// Fails if the pager has exited.
    pub fn connect(&self, connection: OwnedFd) -> io::Result<()> {
        // If the send fails, the descriptor stays open until the shared descriptor table is closed.
        send(&self.reports, &connection.into_raw_fd().to_ne_bytes(), SendFlags::NOSIGNAL)?;
        Ok(())
    }

    /// Returns the descriptors to poll. When one is readable, [`Pager::report`] may return a
    /// report.
    #[must_use]
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.reports.as_fd(), self.process.as_fd()]
    }

    /// Returns the next status report from the pager (userfaultfd handler) without blocking.
    /// `Filled` or `Failed` is the last one.
    pub fn report(&mut self) -> Option<PagerReport> {
        if self.finished {
            return None;
        }

        // Check for exit first, so that a report sent just before exiting isn't missed.
        let had_exited = has_exited(&self.process);
        let report = match self.receive() {
            Some(report) => report,
            None if had_exited => PagerReport::Failed {
                message: "the pager, which loads the restored container's memory, was killed"
                    .to_owned(),
            },
            None => return None,
        };

        if report != PagerReport::Ready {
            self.finished = true;
            // The pager exits after its final report, and nobody else reaps it.
            let _ended = waitid(WaitId::PidFd(self.process.as_fd()), WaitIdOptions::EXITED);
        }

        Some(report)
    }

    fn receive(&self) -> Option<PagerReport> {
        let mut bytes = [0; REPORT_BYTES_MAX];
        let (length, _) = recv(&self.reports, &mut bytes, RecvFlags::DONTWAIT).ok()?;
        serde_json::from_slice(bytes.get(..length)?).ok()
    }
}

/// The main function of the forked pager process, which fills the restored container's memory.
fn run_pager(store: SealedStore, pids: &[i32], reports: &OwnedFd) {
    // The name only serves `ps` and similar tools, so failure is harmless.
    let _named = nix::sys::prctl::set_name(c"dray-pager");
    reserve_shim_descriptors();
    let report = fill(store, pids, reports)
        .unwrap_or_else(|error| PagerReport::Failed { message: chain(&error) });
    send_report(reports, &report);
}

/// Lowers the `RLIMIT_NOFILE` of the pager (userfaultfd handler) to reserve file descriptors for
/// the container's shim. The two processes share a descriptor table, but not the limit.
fn reserve_shim_descriptors() {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.current.map(|all| all - SHIM_RESERVED_FDS.min(all / 2));
    // Best effort: on failure, the shim merely has fewer descriptors available.
    let _spared = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
}

fn fill(store: SealedStore, pids: &[i32], reports: &OwnedFd) -> Result<PagerReport, PagerError> {
    // Drop the server only once no page is missing: closing its userfaultfds would turn missing
    // pages into zeros.
    let mut server = ManuallyDrop::new(attach(store, pids, reports)?);
    send_report(reports, &PagerReport::Ready);
    let begun = Instant::now();
    let PagerStats { pages, faults } = server.run()?;
    let ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    drop(ManuallyDrop::into_inner(server));
    Ok(PagerReport::Filled { pages, faults, ms })
}

/// Takes over the page faults of all restored processes, before any of them runs. `pids` are their
/// host PIDs, and `shim` is the pager's socket to the shim.
fn attach<'a>(
    store: SealedStore,
    pids: &[i32],
    shim: &'a OwnedFd,
) -> Result<FaultServer<'a>, PagerError> {
    let mut store = store.unseal()?;
    let device = File::options()
        .read(true)
        .write(true)
        .open("/dev/userfaultfd")
        .map_err(PagerError::Device)?;

    // The page store identifies processes by their PIDs in the container, so map those to host
    // PIDs. A process whose PID can't be read is an error below, if the store has pages for it.
    let pid_in_container = |pid: i32| container_pid(pid).ok().flatten();
    let host_pids: BTreeMap<u32, i32> =
        pids.iter().filter_map(|pid| Some((pid_in_container(*pid)?, *pid))).collect();
    let mut fetcher = Fetcher::new(AbsentPages::of(&store.processes), shim);

    // Register each process's memory with a userfaultfd.
    let results = map_in_parallel(std::mem::take(&mut store.processes), |(inner_pid, stored)| {
        let pid = *host_pids.get(&inner_pid).ok_or(AttachError::Missing { process: inner_pid })?;
        RestoredProcess { container_pid: inner_pid, pid }.attach(device.as_fd(), stored)
    });
    let processes = results.into_iter().collect::<Result<Vec<Attached>, AttachError>>()?;

    // A page won't fault if it exists already, or if its mapping isn't registered. Such pages must
    // be fetched and written eagerly, before anything runs.
    let mut eager_extents = Vec::new();
    for process in &processes {
        eager_extents.extend(process.eager_extents());
    }
    fetcher.fetch(&store, &eager_extents)?;
    let filled = map_in_parallel(&processes, |process| process.fill_eager(&store));
    filled.into_iter().collect::<Result<(), _>>()?;

    let spaces = processes.into_iter().map(Attached::into_space).collect();
    // The server watches these to stop once all processes have exited.
    let pidfds = pids.iter().filter_map(|pid| pidfd(*pid).ok()).collect();
    Ok(FaultServer::new(store, fetcher, spaces, pidfds))
}

fn send_report(reports: &OwnedFd, report: &PagerReport) {
    let mut bytes = serde_json::to_vec(report).unwrap_or_default();
    if bytes.len() > REPORT_BYTES_MAX {
        let message =
            "failed to load the restored container's memory (error message too long to report)"
                .to_owned();
        bytes = serde_json::to_vec(&PagerReport::Failed { message }).unwrap_or_default();
    }

    // If the send fails, the shim is gone and so is the container.
    let _sent = send(reports, &bytes, SendFlags::NOSIGNAL);
}
