//! The post-copy protocol between the pager (userfaultfd handler) and the node agent that fetches
//! memory pages for it from the source node, over a `SOCK_SEQPACKET` socket.
//!
//! The pager requests pages. The agent responds in any order, possibly more than once. Unanswered
//! requests are repeated on the next connection. Integers are 64-bit little-endian.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use dray_process::ranges::Span;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, recv, sendmsg};

/// Maximum bytes of page data per message. Well within a Unix socket's default send buffer, into
/// which a message must fit.
pub const SUPPLY_BYTES_MAX: usize = 64 << 10;

const HEADER_BYTES: usize = 32;

/// The first number in a response's header, for each variant of [`PageResponse`].
const KIND_PAGES: u64 = 0;
const KIND_ZERO: u64 = 1;
const KIND_LOST: u64 = 2;

/// A request from the pager (userfaultfd handler) for memory pages that are still on the
/// migration's source node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageRequest {
    /// Container PID of the process that owns the pages.
    pub process: u32,
    /// The addresses of the pages in the original process on the source node.
    pub pages: Span,
    /// Whether a thread is blocked on the pages.
    pub urgent: bool,
    /// Total bytes of memory that must still be fetched from the source node.
    pub left_bytes: u64,
}

/// The agent's response to a [`PageRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageResponse<'a> {
    /// Page data, at most [`SUPPLY_BYTES_MAX`] bytes.
    Pages {
        /// Container PID of the process that owns the pages.
        process: u32,
        /// The address of the first page in the original process on the source node.
        address: u64,
        bytes: &'a [u8],
    },
    /// Memory pages that are all zeros on the migration's source node.
    Zero {
        /// Container PID of the process that owns the pages.
        process: u32,
        /// The addresses of the pages in the original process on the source node.
        pages: Span,
    },
    /// The missing memory pages can no longer be fetched from the migration's source node.
    Lost {
        /// A human-readable explanation.
        reason: &'a str,
    },
}

/// One end of a connection between the pager (userfaultfd handler) and the node agent that fetches
/// pages for it. All calls are non-blocking, and may fail with `WouldBlock`.
#[derive(Debug)]
pub struct PagerConnection(OwnedFd);

impl AsFd for PagerConnection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for PagerConnection {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

impl PagerConnection {
    /// Wraps a connected `SOCK_SEQPACKET` socket.
    #[must_use]
    pub fn new(socket: OwnedFd) -> Self {
        Self(socket)
    }

    /// Called by the node agent: receives the next page request from the pager (userfaultfd
    /// handler). Returns `None` if the pager has closed the connection.
    ///
    /// # Errors
    /// Fails if the message is malformed, or with `WouldBlock` if no request is pending.
    pub fn recv_request(&self) -> io::Result<Option<PageRequest>> {
        let mut bytes = [0; HEADER_BYTES];
        if self.receive(&mut bytes)? == 0 {
            return Ok(None);
        }

        let [process, start, end, rest] = decode_header(&bytes);
        let pages = Span { start, end };
        Ok(Some(PageRequest {
            process: container_pid(process)?,
            pages,
            urgent: rest & 1 == 1,
            left_bytes: rest >> 1,
        }))
    }

    /// Called by the node agent: answers a page request from the pager (userfaultfd handler).
    ///
    /// # Errors
    /// Fails if the pager has closed the connection, or with `WouldBlock` if the socket buffer is
    /// full.
    pub fn send_response(&self, response: PageResponse<'_>) -> io::Result<()> {
        match response {
            PageResponse::Pages { process, address, bytes } => self
                .send([KIND_PAGES, process.into(), address, address + bytes.len() as u64], bytes),
            PageResponse::Zero { process, pages } => {
                self.send([KIND_ZERO, process.into(), pages.start, pages.end], &[])
            }
            PageResponse::Lost { reason } => {
                let shown = reason.floor_char_boundary(SUPPLY_BYTES_MAX);
                self.send([KIND_LOST, 0, 0, 0], &reason.as_bytes()[..shown])
            }
        }
    }

    /// Called by the pager (userfaultfd handler): sends a page request to the node agent.
    pub(super) fn send_request(&self, request: &PageRequest) -> io::Result<()> {
        let rest = request.left_bytes << 1 | u64::from(request.urgent);
        self.send([request.process.into(), request.pages.start, request.pages.end, rest], &[])
    }

    /// Called by the pager (userfaultfd handler): receives the node agent's next response to a page
    /// request into `buffer`. Returns `None` if the agent has closed the connection.
    pub(super) fn recv_response<'a>(
        &self,
        buffer: &'a mut Vec<u8>,
    ) -> io::Result<Option<PageResponse<'a>>> {
        buffer.resize(HEADER_BYTES + SUPPLY_BYTES_MAX, 0);
        let length = self.receive(buffer)?;
        // A closed connection reads as an empty message.
        let Some((header, bytes)) = buffer[..length].split_first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };

        let [kind, process, start, end] = decode_header(header);
        let process = container_pid(process)?;
        let pages = Span { start, end };
        match kind {
            KIND_PAGES if pages.bytes() == bytes.len() as u64 => {
                Ok(Some(PageResponse::Pages { process, address: start, bytes }))
            }
            KIND_ZERO => Ok(Some(PageResponse::Zero { process, pages })),
            KIND_LOST => Ok(Some(PageResponse::Lost {
                reason: std::str::from_utf8(bytes).map_err(io::Error::other)?,
            })),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn send(&self, header: [u64; 4], bytes: &[u8]) -> io::Result<()> {
        let header: Vec<u8> = header.iter().flat_map(|number| number.to_le_bytes()).collect();
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        let parts = [IoSlice::new(&header), IoSlice::new(bytes)];
        sendmsg(&self.0, &parts, &mut SendAncillaryBuffer::default(), flags)?;
        Ok(())
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match recv(&self.0, buffer, RecvFlags::DONTWAIT) {
            // The peer closed the connection with unread data.
            Err(rustix::io::Errno::CONNRESET) => Ok(0),
            received => Ok(received?.0),
        }
    }
}

fn decode_header(bytes: &[u8; HEADER_BYTES]) -> [u64; 4] {
    let (chunks, _) = bytes.as_chunks::<8>();
    std::array::from_fn(|at| u64::from_le_bytes(chunks[at]))
}

fn container_pid(process: u64) -> io::Result<u32> {
    u32::try_from(process).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    fn connection_pair() -> (PagerConnection, PagerConnection) {
        let (a, b) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
                .unwrap();
        (PagerConnection::new(a), PagerConnection::new(b))
    }

    #[test]
    fn messages_round_trip() {
        let (pager, agent) = connection_pair();
        let pages = Span { start: 0x1000, end: 0x3000 };
        let request = PageRequest { process: 7, pages, urgent: true, left_bytes: 1 << 40 };
        pager.send_request(&request).unwrap();
        assert_eq!(agent.recv_request().unwrap(), Some(request));

        let bytes = vec![5; 0x2000];
        let mut buffer = Vec::new();
        for response in [
            PageResponse::Pages { process: 7, address: 0x1000, bytes: &bytes },
            PageResponse::Zero { process: 7, pages },
            PageResponse::Lost { reason: "it is gone" },
        ] {
            agent.send_response(response).unwrap();
            assert_eq!(pager.recv_response(&mut buffer).unwrap(), Some(response));
        }

        assert_eq!(pager.recv_response(&mut buffer).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(agent);
        assert_eq!(pager.recv_response(&mut buffer).unwrap(), None);
    }
}
