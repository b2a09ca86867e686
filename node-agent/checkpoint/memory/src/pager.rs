//! The pager gives a restored container its memory while the container already runs.
//!
//! CRIU has restored the processes with empty mappings, and holds them. The pager takes over the faults of each process
//! (userfaultfd(2)). From then on, a thread that touches a missing page waits until the pager has filled that page from the
//! [store](crate::pages). This also holds when the kernel touches the page for the thread. Meanwhile the pager fills the
//! pages that nobody has touched, from the lowest address on.
//!
//! ```text
//! start ─► attaching ─► Ready ─► serving, filling ─► Filled
//!              └── Failed: nothing may run   └── Failed: kill the container
//! ```
//!
//! The pager is a small process of its own, which the shim has forked. **Whatever the pager does, and even if it dies, a
//! process must never see zeros in place of its contents.** So the pager shares the shim's table of descriptors. As long as
//! the shim lives, the userfaultfds stay open, and a thread that touches a missing page waits, if need be until it is
//! killed. If the shim dies, the container is killed with it. The pager ends when no memory is left to fill, or no process.
//!
//! If the store lacks pages, an agent fetches them ([`supply`]). While there is no agent, threads that need those pages
//! wait.
//!
//! One case can't be recognised. A thread moves memory, and the scheduler stops it after it has released the address space
//! and before it has announced the move. Meanwhile another thread forks, or moves other memory to the same addresses and on
//! again. The kernel then announces the second move before the first.
//!
//! The kernel doesn't announce guard pages (`MADV_GUARD_INSTALL`) either. If a page becomes a guard before it has been
//! filled, it stays one. If the guard is also removed before that, the page's old content comes back, and the program
//! should have found zeros.

mod absent;
mod attach;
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
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair};
use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, WaitId, WaitIdOptions, getrlimit, pidfd_open, setrlimit, waitid,
};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::dirty::process::number_inside;
use crate::pages::{SealedStore, TakenProcess, UnsealError};
use checkpoint_process::error::chain;
use checkpoint_process::sys::fork::{Forked, exit_now, fork_sharing_descriptors, leave};

use absent::Absent;
pub use attach::AttachError;
use attach::{Attached, Process};
use fetch::Fetcher;
pub use serve::ServeError;
use serve::{Server, Tally};

/// The length of the longest report.
const REPORT_BYTES: usize = 4096;

/// How many descriptors are left to the shim, however many processes there are. It needs some for the connections of
/// agents, without which the missing memory would never arrive.
const SPARED: u64 = 64;

/// A pager at work, as seen by the process that has started it.
#[derive(Debug)]
pub struct Pager {
    process: OwnedFd,
    reports: OwnedFd,
    over: bool,
}

/// What a pager reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "report", rename_all = "kebab-case")]
pub enum Report {
    /// The pager has taken over the faults of all processes. The container may run.
    Ready,
    /// All memory has been filled. The pager has ended.
    Filled {
        /// How many pages were filled.
        pages: u64,
        /// How many faults were answered.
        faults: u64,
        /// How many milliseconds it took, from the first report on.
        ms: u64,
    },
    /// The container must not run, or not run any further. The pager has ended.
    Failed {
        /// The reason.
        message: String,
    },
}

/// Why a pager can't be started.
#[derive(Debug, Error)]
#[error("start a pager")]
pub struct StartError(#[source] io::Error);

/// Why a pager gives up.
#[derive(Debug, Error)]
enum PagerError {
    #[error(transparent)]
    Store(#[from] UnsealError),
    #[error("open /dev/userfaultfd")]
    Device(#[source] io::Error),
    #[error(transparent)]
    Attach(#[from] AttachError),
    #[error(transparent)]
    Serve(#[from] ServeError),
}

impl Pager {
    /// Starts a pager for the processes `pids` of a held container, by their ids on this machine. Processes without stored
    /// memory may be among them. The calling process must have no other threads.
    ///
    /// # Errors
    /// When no process can be made. All other failures come as a [`Report`].
    pub fn start(store: SealedStore, pids: Vec<i32>) -> Result<Self, StartError> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (reports, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
            .map_err(|errno| StartError(errno.into()))?;
        match fork_sharing_descriptors().map_err(StartError)? {
            Forked::Child => {
                // The child must not return: the frames further up on the stack belong to the parent.
                let ended = catch_unwind(AssertUnwindSafe(|| work(store, &pids, &theirs)));
                drop(theirs);
                exit_now(i32::from(ended.is_err()))
            }
            Forked::Parent(process) => {
                // The child uses these descriptors, and closes them.
                std::mem::forget((store, theirs));
                Ok(Self { process, reports, over: false })
            }
        }
    }

    /// Gives the pager the connection of an agent that brings missing pages. It replaces the connection that the pager had.
    /// The calling process must be the one that has started the pager.
    ///
    /// # Errors
    /// When the pager has ended.
    pub fn connect(&self, line: OwnedFd) -> io::Result<()> {
        // If the pager can't be told any more, the descriptor is closed together with all others.
        send(&self.reports, &leave(line).to_ne_bytes(), SendFlags::NOSIGNAL)?;
        Ok(())
    }

    /// The descriptors to wait for. When one of them is readable, there may be a report.
    #[must_use]
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.reports.as_fd(), self.process.as_fd()]
    }

    /// The next report, if there is one. The report that the pager has ended is the last one.
    pub fn report(&mut self) -> Option<Report> {
        if self.over {
            return None;
        }
        // This is asked first, so that a report from just before the end isn't missed.
        let ended = self.has_ended();
        let report = match self.receive() {
            None if !ended => return None,
            None => Report::Failed { message: "the pager has been killed".to_owned() },
            Some(report) => report,
        };
        if report != Report::Ready {
            self.over = true;
            // The pager ends by itself now. Nobody else waits for it.
            let _ended = waitid(WaitId::PidFd(self.process.as_fd()), WaitIdOptions::EXITED);
        }
        Some(report)
    }

    fn has_ended(&self) -> bool {
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut [PollFd::new(&self.process, PollFlags::IN)], Some(&now)).is_ok_and(|ready| ready > 0)
    }

    fn receive(&self) -> Option<Report> {
        let mut bytes = [0; REPORT_BYTES];
        let (length, _) = recv(&self.reports, &mut bytes, RecvFlags::DONTWAIT).ok()?;
        serde_json::from_slice(bytes.get(..length)?).ok()
    }
}

/// The work of the forked process.
fn work(store: SealedStore, pids: &[i32], reports: &OwnedFd) {
    // The name is only for people who list processes.
    let _named = nix::sys::prctl::set_name(c"dray-pager");
    spare_descriptors();
    let report = fill(store, pids, reports).unwrap_or_else(|error| Report::Failed { message: chain(&error) });
    say(reports, &report);
}

/// Lowers our own limit of descriptors. The table is also the shim's, but the limit isn't.
fn spare_descriptors() {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.current.map(|all| all - SPARED.min(all / 2));
    // Without the lower limit, fewer descriptors are left to the shim.
    let _spared = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
}

fn fill(store: SealedStore, pids: &[i32], reports: &OwnedFd) -> Result<Report, PagerError> {
    // The server is dropped only when no page is missing any more. To close its descriptors is to let go of the memory.
    let mut server = ManuallyDrop::new(attach(store, pids, reports)?);
    say(reports, &Report::Ready);
    let begun = Instant::now();
    let Tally { pages, faults } = server.run()?;
    let ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    drop(ManuallyDrop::into_inner(server));
    Ok(Report::Filled { pages, faults, ms })
}

/// Takes over the faults of all processes. None of them runs yet.
fn attach<'a>(store: SealedStore, pids: &[i32], shim: &'a OwnedFd) -> Result<Server<'a>, PagerError> {
    let mut store = store.take()?;
    let device =
        File::options().read(true).write(true).open("/dev/userfaultfd").map_err(PagerError::Device)?;
    let number = |pid: i32| number_inside(pid).ok().flatten();
    let processes: BTreeMap<u32, i32> = pids.iter().filter_map(|pid| Some((number(*pid)?, *pid))).collect();
    let mut fetcher = Fetcher::new(Absent::of(&store.processes), shim);
    let mut attached = Vec::new();
    for (number, stored) in std::mem::take(&mut store.processes) {
        let pid = *processes.get(&number).ok_or(AttachError::Missing { process: number })?;
        let process = Process { number, pid };
        attached.push((process, process.attach(device.as_fd(), &stored)?, stored));
    }
    let hasty = |(_, attached, stored): &(Process, Attached, TakenProcess)| {
        let extents = attached.at_once.iter().flat_map(|span| stored.pages.within(span));
        extents.collect::<Vec<_>>()
    };
    fetcher.fetch(&store, &attached.iter().flat_map(hasty).collect::<Vec<_>>())?;
    let complete = |(process, attached, stored): (Process, _, _)| process.complete(attached, &stored, &store);
    let spaces = attached.into_iter().map(complete).collect::<Result<_, _>>()?;
    let open = |pid| pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok();
    let processes = pids.iter().filter_map(|pid| open(*pid)).collect();
    Ok(Server::new(store, fetcher, spaces, processes))
}

fn say(reports: &OwnedFd, report: &Report) {
    let mut bytes = serde_json::to_vec(report).unwrap_or_default();
    if bytes.len() > REPORT_BYTES {
        let message = "the memory can't be filled, for a reason too long to tell".to_owned();
        bytes = serde_json::to_vec(&Report::Failed { message }).unwrap_or_default();
    }
    // If nobody hears the report, there is no shim any more, and no container.
    let _heard = send(reports, &bytes, SendFlags::NOSIGNAL);
}
