//! Reads userfaultfd events: page faults, forks and changes to mappings.
//!
//! A *client* is the address space of a restored process that still lacks pages. Besides serving
//! faults, the pager fills each client in the background, in address order, and has reached its
//! `cursor`. The cursor is *stale* if pages below it may have become fillable since it passed them.

use std::io;
use std::os::fd::AsFd;

use dray_process::ranges::Span;
use dray_process::sys::uffd::UffdEvent;
use nix::sys::resource::{UsageWho, getrusage};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use super::super::space::MappingChange;
use super::{Client, FaultServer, PollTimeout};
use crate::pager::error::ServeError;

/// Minimum number of address spaces being filled before the pager (userfaultfd handler) looks for
/// those of exited processes. Fewer cost too little to be worth the search.
pub(super) const PRUNE_THRESHOLD_MIN: usize = 32;

/// How much the memory usage of the pager (userfaultfd handler) may always grow, regardless of
/// container size. Far above what the pager needs unless a container forks on purpose.
const GROWTH_BYTES: u64 = 256 << 20;

/// Returns the memory budget for a pager (userfaultfd handler) that starts now. In the worst case
/// it must track each missing page as a separate range, which takes less than 1/64 of the page
/// size.
pub(super) fn memory_budget(missing_bytes: u64) -> u64 {
    peak_bytes() + GROWTH_BYTES + missing_bytes / 64
}

/// Returns the peak RSS of the current process.
fn peak_bytes() -> u64 {
    getrusage(UsageWho::RUSAGE_SELF).map_or(0, |usage| usage.max_rss().unsigned_abs() << 10)
}

impl FaultServer<'_> {
    /// Polls for and processes userfaultfd events and messages from the container's shim and the
    /// node agent, waiting up to `pause`.
    pub(super) fn poll_events(&mut self, pause: PollTimeout) -> Result<(), ServeError> {
        // A client is blocked in `fork` while we have no free descriptor for the child's
        // userfaultfd. Its fork event stays unread until then, so polling for the event would
        // return at once and spin. Such a client is read in every pass instead.
        let interest = |client: &Client| {
            if client.is_blocked_in_fork { PollFlags::empty() } else { PollFlags::IN }
        };
        let clients = self.clients.iter();
        let mut fds: Vec<PollFd<'_>> = clients
            .map(|client| PollFd::from_borrowed_fd(client.uffd.as_fd(), interest(client)))
            .collect();
        fds.extend(self.fetcher.poll_fds());

        let ready_count = match poll(&mut fds, Some(&pause.time())) {
            Ok(ready_count) => ready_count,
            Err(Errno::INTR) => 0,
            Err(errno) => return Err(ServeError::ReadEvents(errno.into())),
        };

        let client_count = self.clients.len();
        let is_ready =
            |at: &usize| self.clients[*at].is_blocked_in_fork || !fds[*at].revents().is_empty();
        let ready: Vec<usize> = (0..client_count).filter(is_ready).collect();
        drop(fds);

        if ready_count == 0 && pause == PollTimeout::Long {
            // The pager is idle, so restart the background fill of the clients whose cursor is
            // stale.
            for client in self.clients.iter_mut().filter(|client| client.is_cursor_stale) {
                client.cursor = 0;
                client.is_cursor_stale = false;
            }
        }

        // Pages that have just arrived from the source node may lie below any client's cursor.
        self.fetched = self.fetcher.receive(&self.store)?;
        for client in self.clients.iter_mut() {
            client.is_cursor_stale |= !self.fetched.is_empty();
        }

        for at in ready {
            self.read_events(at)?;
        }
        Ok(())
    }

    /// Reads the userfaultfd events of one address space. If no file descriptor is free for a
    /// forked child, the event stays unread and the parent blocks, until other processes exit or
    /// are completely filled.
    fn read_events(&mut self, at: usize) -> Result<(), ServeError> {
        let read = self.clients[at].uffd.read();
        self.clients[at].is_blocked_in_fork = read.as_ref().is_err_and(lacks_descriptor);
        match read {
            Ok(messages) => {
                for message in messages {
                    self.handle_event(at, message);
                }
            }
            Err(_) if self.clients[at].is_blocked_in_fork => {
                self.needs_retry = true;
                self.mark_exited_clients();
            }
            Err(cause) => return Err(ServeError::ReadEvents(cause)),
        }
        if peak_bytes() > self.budget_bytes { Err(ServeError::TooManyChanges) } else { Ok(()) }
    }

    /// Applies one userfaultfd event to the address space `self.clients[at]`.
    fn handle_event(&mut self, at: usize, message: UffdEvent) {
        let client = &mut self.clients[at];
        // A remap may move missing pages below the cursor. So may an unmap, because a remap to an
        // occupied range is applied only once that range has been unmapped.
        client.is_cursor_stale |=
            matches!(message, UffdEvent::Remapped { .. } | UffdEvent::Unmapped(_));

        match message {
            UffdEvent::Fault { address } => {
                client.faults.insert(address);
            }
            UffdEvent::Removed(span) => client.space.apply(MappingChange::Discarded(span)),
            UffdEvent::Unmapped(span) => client.space.apply(MappingChange::Unmapped(span)),
            UffdEvent::Remapped { from, to, bytes } => {
                client.space.apply(MappingChange::Moved {
                    from: Span { start: from, end: from + bytes },
                    to,
                });
            }
            UffdEvent::Forked(uffd) => {
                client.shares_stored_pages = true;
                // The child lacks the same pages as its parent, so it starts with the parent's
                // state. It goes to the end of the list and is filled last, because most children
                // call `exec` before their turn.
                let space = client.space.clone();
                let cursor = client.cursor;
                let is_cursor_stale = client.is_cursor_stale;

                self.clients.push(Client {
                    cursor,
                    is_cursor_stale,
                    shares_stored_pages: true,
                    ..Client::new(uffd, space)
                });
                // The kernel sends no event when a process exits, so look for exited ones whenever
                // the list has grown enough.
                if self.clients.len() >= self.prune_threshold {
                    self.mark_exited_clients();
                }
            }
        }
    }

    /// Marks the address spaces of exited processes as gone, so that their userfaultfds get closed.
    /// The kernel sends no userfaultfd event when a process exits.
    fn mark_exited_clients(&mut self) {
        for client in self.clients.iter_mut() {
            client.gone = client.gone || client.uffd.has_exited();
        }
        let alive = self.clients.iter().filter(|client| !client.gone).count();
        // Doubling the threshold keeps the amortized cost per new process constant.
        self.prune_threshold = self.clients.len().max(2 * alive).max(PRUNE_THRESHOLD_MIN);
    }
}

fn lacks_descriptor(cause: &io::Error) -> bool {
    matches!(cause.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}
