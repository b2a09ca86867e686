//! The loop that gives threads the pages they wait for, and fills all other pages meanwhile.

mod copy;
mod hear;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use thiserror::Error;

use crate::pages::{Extent, Taken};
use checkpoint_process::ranges::{PAGE_BYTES, Span};
use checkpoint_process::sys::uffd::Uffd;

use super::fetch::Fetcher;
use super::space::{Answer, Space, WINDOW_BYTES};
use copy::{PATIENCE, Verdict, broken, judge};
use hear::{MANY, memory_budget};

/// How many bytes are filled between two looks at who waits. A thread waits no longer than that takes.
const CHUNK_BYTES: u64 = 128 << 10;

/// How long the loop waits for messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pause {
    /// The loop doesn't wait, because there is enough to do.
    None,
    /// The loop waits until the next attempt at something that the kernel doesn't allow at the moment.
    Short,
    /// The loop waits for pages that have to be fetched. Nothing else is left to do.
    Long,
}

impl Pause {
    fn time(self) -> Timespec {
        let tv_nsec = match self {
            Pause::None => 0,
            Pause::Short => 200_000,
            Pause::Long => 100_000_000,
        };
        Timespec { tv_sec: 0, tv_nsec }
    }
}

/// Why memory can't be filled any further. The container can't go on.
#[derive(Debug, Error)]
pub enum ServeError {
    /// The store can't be read.
    #[error("read the stored memory")]
    Store(#[source] io::Error),
    /// The kernel doesn't tell the faults any more.
    #[error("read the faults of a process")]
    Hear(#[source] io::Error),
    /// The kernel doesn't accept a page.
    #[error("fill memory at {address:#x}")]
    Fill {
        /// The address.
        address: u64,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// Pages that have to be fetched are lost.
    #[error("its memory is lost: {0}")]
    Lost(String),
    /// The container has been short of memory for a long time.
    #[error("there was no memory to fill for {} s", PATIENCE.as_secs())]
    NoMemory,
    /// The pager's lists have become too large. They don't count against the container's limit of memory.
    #[error("its processes forked and changed their mappings too often before their memory had arrived")]
    TooManyChanges,
}

/// What the pager has done so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Tally {
    /// How many pages were filled.
    pub(super) pages: u64,
    /// How many faults were answered.
    pub(super) faults: u64,
}

/// An address space that is being filled.
struct Client {
    uffd: Uffd,
    space: Space,
    /// The addresses of faults that are still to be answered. A thread that gets signals repeats its fault.
    faults: BTreeSet<u64>,
    /// All missing pages below this address have to be fetched, as far as is known.
    cursor: u64,
    /// Whether pages have been fetched or moved since the cursor was at the beginning.
    is_cursor_stale: bool,
    /// Whether another process uses the same pages of the store, because one of them has forked.
    shares: bool,
    /// Whether the process has forked, and there is no descriptor for its child.
    stuck: bool,
    gone: bool,
}

impl Client {
    fn new(uffd: Uffd, space: Space, shares: bool) -> Self {
        Self {
            uffd,
            space,
            faults: BTreeSet::new(),
            cursor: 0,
            is_cursor_stale: false,
            shares,
            stuck: false,
            gone: false,
        }
    }
}

/// All address spaces, and what they are filled from.
pub(super) struct Server<'a> {
    store: Taken,
    fetcher: Fetcher<'a>,
    clients: Vec<Client>,
    /// The processes that were restored.
    processes: Vec<OwnedFd>,
    /// Pages that have just been fetched, by their addresses at the source. Most of them still belong there.
    fetched: Vec<Span>,
    /// Whether something couldn't be done at the moment.
    held_up: bool,
    /// When there are this many address spaces, the pager looks which processes have ended.
    many: usize,
    /// How much memory the pager may use.
    budget_bytes: u64,
    buffer: Vec<u8>,
    tally: Tally,
    short_since: Option<Instant>,
}

impl<'a> Server<'a> {
    pub(super) fn new(
        store: Taken,
        fetcher: Fetcher<'a>,
        spaces: Vec<(Uffd, Space)>,
        processes: Vec<OwnedFd>,
    ) -> Self {
        let budget_bytes = memory_budget(spaces.iter().map(|(_, space)| space.missing_bytes()).sum());
        let client = |(uffd, space)| Client::new(uffd, space, false);
        let clients = spaces.into_iter().map(client).collect();
        let buffer = vec![0; usize::try_from(CHUNK_BYTES.max(WINDOW_BYTES)).unwrap_or_default()];
        let fetched = Vec::new();
        let tally = Tally::default();
        Self {
            store,
            fetcher,
            clients,
            processes,
            fetched,
            held_up: false,
            many: MANY,
            budget_bytes,
            buffer,
            tally,
            short_since: None,
        }
    }

    /// Fills until no page is missing, or no process is left.
    pub(super) fn run(&mut self) -> Result<Tally, ServeError> {
        let mut pause = Pause::None;
        loop {
            self.clients.retain(|client| !client.gone && !client.space.is_full());
            if self.clients.is_empty() || (pause != Pause::None && self.all_ended()) {
                return Ok(self.tally);
            }
            self.held_up = false;
            self.listen(pause)?;
            let answered = self.answer_faults()?;
            let filled = self.fill_fetched()? || self.fill_some()?;
            pause = match (answered && filled, filled || self.held_up || !self.fetcher.lacks_something()) {
                (true, _) => Pause::None,
                (false, true) => Pause::Short,
                (false, false) => Pause::Long,
            };
        }
    }

    /// Whether all restored processes have ended. When the container's init has ended, so have all others.
    fn all_ended(&self) -> bool {
        let ended = |process| {
            let now = Timespec { tv_sec: 0, tv_nsec: 0 };
            poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&now)).is_ok_and(|ready| ready > 0)
        };
        self.processes.iter().all(ended)
    }

    /// Answers the faults. Returns whether no thread waits any more.
    fn answer_faults(&mut self) -> Result<bool, ServeError> {
        let mut all = true;
        for at in 0..self.clients.len() {
            for address in std::mem::take(&mut self.clients[at].faults) {
                if self.answer(at, address)? {
                    self.tally.faults += 1;
                } else {
                    self.clients[at].faults.insert(address);
                    all = false;
                }
            }
        }
        Ok(all)
    }

    /// Answers one fault. Returns whether it needs no other answer.
    fn answer(&mut self, at: usize, address: u64) -> Result<bool, ServeError> {
        let client = &self.clients[at];
        let page = Span { start: address, end: address + PAGE_BYTES };
        let verdict = match client.space.answer(address) {
            Answer::Copy(extent) => {
                let parts = self.fetcher.present(extent);
                let Some(extent) = parts.into_iter().find(|part| !part.within(page).span.is_empty()) else {
                    self.fetcher.want(extent);
                    return Ok(false);
                };
                match self.copy(at, extent)? {
                    // Some neighbours of the page can't be filled. The page itself is tried alone.
                    Verdict::Apart => self.copy(at, extent.within(page))?,
                    verdict => verdict,
                }
            }
            Answer::Zero => {
                client.uffd.zero(address).map_or_else(|stopped| judge(stopped.cause), |()| Verdict::There)
            }
            Answer::Later => Verdict::Again,
        };
        match verdict {
            Verdict::There | Verdict::Apart => {
                // The page may have been there before, or may be nowhere. The thread finds out when it looks again.
                let _gone = self.clients[at].uffd.wake(page);
                Ok(true)
            }
            Verdict::Gone => {
                self.clients[at].gone = true;
                Ok(true)
            }
            Verdict::Again | Verdict::Short => {
                self.held_up = true;
                Ok(false)
            }
            Verdict::Broken => Err(broken(address, Errno::INVAL)),
        }
    }

    /// Fills the pages that have just been fetched. Returns whether there were any.
    fn fill_fetched(&mut self) -> Result<bool, ServeError> {
        let fetched = std::mem::take(&mut self.fetched);
        for (at, span) in (0..self.clients.len()).flat_map(|at| fetched.iter().map(move |span| (at, *span))) {
            for extent in self.clients[at].space.missing_in(span) {
                for part in self.fetcher.present(extent) {
                    self.fill(at, part)?;
                }
            }
        }
        Ok(!fetched.is_empty())
    }

    /// Fills some missing pages. Returns whether it could.
    fn fill_some(&mut self) -> Result<bool, ServeError> {
        for at in 0..self.clients.len() {
            if let Some(next) = self.next(at)
                && self.fill(at, next)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The next missing pages of an address space that the store has.
    fn next(&mut self, at: usize) -> Option<Extent> {
        let client = &mut self.clients[at];
        if !self.fetcher.lacks_something() {
            client.cursor = 0;
        }
        while let Some(next) = client.space.next(client.cursor, CHUNK_BYTES).filter(|_| !client.gone) {
            if let Some(part) = self.fetcher.present(next).first() {
                return Some(*part);
            }
            client.cursor = next.span.end;
        }
        None
    }

    /// Fills pages that the store has. Returns whether it could.
    fn fill(&mut self, at: usize, extent: Extent) -> Result<bool, ServeError> {
        let verdict = match self.copy(at, extent)? {
            Verdict::Apart => self.copy_singly(at, extent)?,
            verdict => verdict,
        };
        match verdict {
            Verdict::There => return Ok(true),
            Verdict::Gone => self.clients[at].gone = true,
            Verdict::Again | Verdict::Apart | Verdict::Short => self.held_up = true,
            Verdict::Broken => return Err(broken(extent.span.start, Errno::INVAL)),
        }
        Ok(false)
    }
}
