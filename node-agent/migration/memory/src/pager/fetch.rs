//! Fetches the memory pages that are still on a post-copy migration's source node. Requests go
//! through the local node agent, which may disconnect and reconnect at any time.
//!
//! The container's shim passes each agent connection to the pager (userfaultfd handler), and the
//! newest one replaces the previous. Fetched pages are written to their reserved offsets in the
//! page store, and filled from there like any other page. Requests are queued while the socket
//! buffer is full.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{OwnedFd, RawFd};

use dray_process::ranges::Span;
use dray_process::sys::fork::adopt;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use super::absent::AbsentPages;
use super::error::ServeError;
use super::supply::{PageRequest, PageResponse, PagerConnection};
use crate::pages::{Extent, UnsealedStore};

/// Fetches missing memory pages from a post-copy migration's source node, through the local node
/// agent.
pub(super) struct Fetcher<'a> {
    absent: AbsentPages,
    shim: &'a OwnedFd,
    connection: Option<PagerConnection>,
    /// Page requests waiting to be sent to the node agent.
    outbox: VecDeque<PageRequest>,
    buffer: Vec<u8>,
}

impl<'a> Fetcher<'a> {
    pub(super) fn new(absent: AbsentPages, shim: &'a OwnedFd) -> Self {
        Self { absent, shim, connection: None, outbox: VecDeque::new(), buffer: Vec::new() }
    }

    /// Whether any memory pages must still be fetched from the migration's source node.
    pub(super) fn has_absent_pages(&self) -> bool {
        !self.absent.is_empty()
    }

    /// Returns the descriptors to poll: the socket to the container's shim and the connection to
    /// the node agent.
    pub(super) fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        let events =
            if self.outbox.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
        let connection = self.connection.as_ref().map(|connection| PollFd::new(connection, events));
        std::iter::once(PollFd::new(self.shim, PollFlags::IN)).chain(connection)
    }

    /// Returns the parts of `extent` whose pages have already arrived in the page store.
    pub(super) fn arrived_parts(&self, extent: Extent) -> Vec<Extent> {
        self.absent.present(extent)
    }

    /// Requests the pages of `extent` from the source node with priority, because a thread is
    /// blocked on them.
    pub(super) fn request_urgent(&mut self, extent: Extent) {
        if self.connection.is_some() {
            self.outbox.extend(self.absent.request_urgent(extent));
            self.send_requests();
        }
    }

    /// Blocks until all pages of `extents` have arrived from the source node and are in the page
    /// store.
    pub(super) fn fetch(
        &mut self,
        store: &UnsealedStore,
        extents: &[Extent],
    ) -> Result<(), ServeError> {
        while !extents.iter().all(|extent| self.has_fully_arrived(*extent)) {
            // Requests are repeated in each pass, because a lost connection forgets them.
            for extent in extents.iter() {
                self.request_urgent(*extent);
            }

            let mut fds: Vec<PollFd<'_>> = self.poll_fds().collect();
            match poll(&mut fds, None) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(errno) => return Err(ServeError::ReadEvents(errno.into())),
            }

            drop(fds);
            self.receive(store)?;
        }

        Ok(())
    }

    fn has_fully_arrived(&self, extent: Extent) -> bool {
        self.arrived_parts(extent) == [extent]
    }

    /// Processes pending messages from the container's shim and the node agent, writes the received
    /// pages to the page store, and requests more. Returns the received pages by their addresses on
    /// the source node.
    pub(super) fn receive(&mut self, store: &UnsealedStore) -> Result<Vec<Span>, ServeError> {
        // Switch to the newest agent connection that the shim has passed, if there is one.
        while let Some(raw_fd) = self.receive_connection() {
            self.disconnect();
            self.connection = Some(PagerConnection::new(adopt(raw_fd)));
        }

        let mut received = Vec::new();
        // Move the buffer out of `self`, because a response borrows it while `store_response` needs
        // `&mut self`.
        let mut buffer = std::mem::take(&mut self.buffer);
        while let Some(connection) = &self.connection {
            match connection.recv_response(&mut buffer) {
                Ok(Some(response)) => {
                    if let Some(pages) = self.store_response(store, response)? {
                        received.push(pages);
                    }
                }
                Err(cause) if cause.kind() == io::ErrorKind::WouldBlock => break,
                // A broken connection isn't fatal, because the agent connects again.
                Ok(None) | Err(_) => self.disconnect(),
            }
        }

        self.buffer = buffer;
        self.send_requests();
        self.prefetch();

        Ok(received)
    }

    /// Receives the descriptor number of a new node agent connection from the container's shim,
    /// which shares this process's descriptor table. This process takes ownership of the
    /// descriptor.
    fn receive_connection(&self) -> Option<RawFd> {
        let mut bytes = [0; size_of::<RawFd>()];
        let (length, _) = recv(self.shim, &mut bytes, RecvFlags::DONTWAIT).ok()?;
        (length == bytes.len()).then(|| RawFd::from_ne_bytes(bytes))
    }

    /// Writes those pages of a response that haven't arrived before to the page store. Returns the
    /// addresses that the response covers, or `None` if it has no pages.
    fn store_response(
        &mut self,
        store: &UnsealedStore,
        response: PageResponse<'_>,
    ) -> Result<Option<Span>, ServeError> {
        let (process, pages, bytes) = match response {
            PageResponse::Pages { process, address, bytes } => {
                (process, Span { start: address, end: address + bytes.len() as u64 }, bytes)
            }
            PageResponse::Zero { process, pages } => (process, pages, &[][..]),
            // The source no longer matters once all pages have arrived.
            PageResponse::Lost { .. } if self.absent.is_empty() => return Ok(None),
            PageResponse::Lost { reason } => return Err(ServeError::Lost(reason.to_owned())),
        };

        for extent in self.absent.mark_arrived(process, pages) {
            let from = size(extent.span.start - pages.start);
            let length = size(extent.span.bytes());
            let stored = match bytes.get(from..from + length) {
                Some(part) => store.write(extent.offset, part),
                // A `Zero` response has no bytes. Zero the slot, because it may have held another
                // page.
                None => store.discard(extent.offset, length),
            };
            stored.map_err(ServeError::Store)?;
        }

        Ok(Some(pages))
    }

    fn prefetch(&mut self) {
        while self.connection.is_some()
            && let Some(request) = self.absent.next_prefetch()
        {
            self.outbox.push_back(request);
            self.send_requests();
        }
    }

    /// Sends as many queued page requests as possible without blocking, so that a slow node agent
    /// doesn't delay other page faults.
    fn send_requests(&mut self) {
        while let (Some(connection), Some(request)) = (&self.connection, self.outbox.front()) {
            match connection.send_request(request) {
                Ok(()) => drop(self.outbox.pop_front()),
                Err(cause) if cause.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => self.disconnect(),
            }
        }
    }

    /// Drops the connection to the node agent. All outstanding pages are requested again on the
    /// next one.
    fn disconnect(&mut self) {
        self.connection = None;
        self.outbox.clear();
        self.absent.forget_requests();
    }
}

/// Converts a byte count within one message to `usize`.
fn size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or_default()
}
