//! Fetches the pages that the page store lacks through the node agent, which may disconnect and reconnect at
//! any time.
//!
//! The shim passes each agent connection to the pager, and the newest one replaces the previous. Fetched
//! pages are written to their slots in the store, and filled from there like any other page. Requests are
//! queued while the socket buffer is full.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{OwnedFd, RawFd};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use crate::pages::{Extent, Taken};
use checkpoint_process::ranges::Span;
use checkpoint_process::sys::fork::adopt;

use super::absent::Absent;
use super::serve::ServeError;
use super::supply::{Line, Supply, Want};

/// The pager's state for fetching absent pages through the node agent.
pub(super) struct Fetcher<'a> {
    absent: Absent,
    shim: &'a OwnedFd,
    line: Option<Line>,
    /// Requests waiting to be sent on the connection.
    unsaid: VecDeque<Want>,
    buffer: Vec<u8>,
}

impl<'a> Fetcher<'a> {
    pub(super) fn new(absent: Absent, shim: &'a OwnedFd) -> Self {
        Self { absent, shim, line: None, unsaid: VecDeque::new(), buffer: Vec::new() }
    }

    /// Whether any pages must still be fetched.
    pub(super) fn lacks_something(&self) -> bool {
        !self.absent.is_empty()
    }

    /// Returns the descriptors to poll: the shim's socket and the agent connection.
    pub(super) fn news(&self) -> impl Iterator<Item = PollFd<'_>> {
        let of_line = if self.unsaid.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
        let line = self.line.as_ref().map(|line| PollFd::new(line, of_line));
        std::iter::once(PollFd::new(self.shim, PollFlags::IN)).chain(line)
    }

    /// Returns the parts of `extent` that are already in the store.
    pub(super) fn present(&self, extent: Extent) -> Vec<Extent> {
        self.absent.present(extent)
    }

    /// Requests `extent` urgently, because a thread is blocked on it.
    pub(super) fn want(&mut self, extent: Extent) {
        if self.line.is_some() {
            self.unsaid.extend(self.absent.want(extent));
            self.say();
        }
    }

    /// Blocks until all of `extents` are in the store.
    pub(super) fn fetch(&mut self, store: &Taken, extents: &[Extent]) -> Result<(), ServeError> {
        let lacks = |fetcher: &Self, extent: &Extent| fetcher.present(*extent) != [*extent];
        while extents.iter().any(|extent| lacks(self, extent)) {
            extents.iter().for_each(|extent| self.want(*extent));
            let mut fds: Vec<PollFd<'_>> = self.news().collect();
            match poll(&mut fds, None) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(errno) => return Err(ServeError::Hear(errno.into())),
            }
            drop(fds);
            self.listen(store)?;
        }
        Ok(())
    }

    /// Processes pending messages from the shim and the agent, stores the received pages, and requests more.
    /// Returns the received pages by their addresses on the source.
    pub(super) fn listen(&mut self, store: &Taken) -> Result<Vec<Span>, ServeError> {
        while let Some(number) = self.handed_over() {
            self.hang_up();
            self.line = Some(Line::new(adopt(number)));
        }
        let mut came = Vec::new();
        while let Some(line) = self.line.take() {
            let mut buffer = std::mem::take(&mut self.buffer);
            let supplied = line.supplied(&mut buffer);
            let goes_on = match supplied {
                Ok(Some(supply)) => {
                    came.extend(self.store(store, supply)?);
                    true
                }
                Err(ref cause) if cause.kind() == io::ErrorKind::WouldBlock => {
                    self.line = Some(line);
                    break;
                }
                Ok(None) | Err(_) => false,
            };
            self.buffer = buffer;
            if goes_on {
                self.line = Some(line);
            } else {
                self.hang_up();
            }
        }
        self.say();
        self.ask_ahead();
        Ok(came)
    }

    /// Receives the descriptor number of a new agent connection from the shim. The pager takes ownership of
    /// the descriptor.
    fn handed_over(&self) -> Option<RawFd> {
        let mut bytes = [0; size_of::<RawFd>()];
        let (length, _) = recv(self.shim, &mut bytes, RecvFlags::DONTWAIT).ok()?;
        (length == bytes.len()).then(|| RawFd::from_ne_bytes(bytes))
    }

    fn store(&mut self, store: &Taken, supply: Supply<'_>) -> Result<Option<Span>, ServeError> {
        let (process, pages, bytes) = match supply {
            Supply::Pages { process, address, bytes } => {
                (process, Span { start: address, end: address + bytes.len() as u64 }, bytes)
            }
            Supply::Zero { process, pages } => (process, pages, &[][..]),
            Supply::Lost { .. } if self.absent.is_empty() => return Ok(None),
            Supply::Lost { reason } => return Err(ServeError::Lost(reason.to_owned())),
        };
        for extent in self.absent.arrived(process, pages) {
            let from = size(extent.span.start - pages.start);
            let kept = match bytes.get(from..from + size(extent.span.bytes())) {
                Some(part) => store.write(extent.offset, part),
                // Zero the slot, because it may have held another page.
                None => store.give_up(extent.offset, size(extent.span.bytes())),
            };
            kept.map_err(ServeError::Store)?;
        }
        Ok(Some(pages))
    }

    fn ask_ahead(&mut self) {
        while self.line.is_some()
            && let Some(want) = self.absent.next()
        {
            self.unsaid.push_back(want);
            self.say();
        }
    }

    /// Sends as many queued requests as possible without blocking, so that a slow agent doesn't delay other
    /// page faults.
    fn say(&mut self) {
        while let (Some(line), Some(want)) = (&self.line, self.unsaid.front()) {
            match line.want(want) {
                Ok(()) => drop(self.unsaid.pop_front()),
                Err(cause) if cause.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => self.hang_up(),
            }
        }
    }

    /// Drops the connection. All outstanding pages are requested again on the next one.
    fn hang_up(&mut self) {
        self.line = None;
        self.unsaid.clear();
        self.absent.forget_asked();
    }
}

/// Converts a byte count within one message to `usize`.
fn size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or_default()
}
