//! Hands descriptors to another process, over a pair of sockets that exists for only as long as that takes.

use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use super::{InjectError, Visit};

/// The offsets of what lies in the page that the process maps for this. The sizes are those of x86-64's ABI.
mod layout {
    pub(super) const SOCKETS: u64 = 0;
    pub(super) const MESSAGE: u64 = 64;
    pub(super) const PART: u64 = 128;
    pub(super) const DATA: u64 = 192;
    pub(super) const CONTROL: u64 = 256;
    /// The length of a control message: a header of 16 bytes and one descriptor, rounded up to eight bytes.
    pub(super) const CONTROL_BYTES: u64 = 24;
    /// The offset of the descriptor within the control message.
    pub(super) const DESCRIPTOR: u64 = CONTROL + 16;
}

impl Visit {
    /// Gives the process a duplicate of `fd` that is closed on exec. Returns the number that the duplicate has there.
    ///
    /// # Errors
    /// When the process can't have three more descriptors, or another page.
    pub fn hand_over(&mut self, fd: BorrowedFd<'_>) -> Result<i32, InjectError> {
        self.with_page(|visit, page| visit.hand_over_by(page, fd))
    }

    fn hand_over_by(&mut self, page: u64, fd: BorrowedFd<'_>) -> Result<i32, InjectError> {
        let kind = bits(libc::SOCK_SEQPACKET | libc::SOCK_CLOEXEC);
        self.call(libc::SYS_socketpair, [bits(libc::AF_UNIX), kind, 0, page + layout::SOCKETS, 0, 0])?;
        let ours = self.read_number(page + layout::SOCKETS)?;
        let theirs = self.read_number(page + layout::SOCKETS + 4)?;
        let received = self.send_to(ours, fd).and_then(|()| self.receive_from(theirs, page));
        let closed = self.close(ours).and(self.close(theirs));
        let number = received?;
        closed?;
        Ok(number)
    }

    fn send_to(&self, socket: i32, fd: BorrowedFd<'_>) -> Result<(), InjectError> {
        let socket = self.fetch(socket)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let descriptors = [fd];
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        let sent = sendmsg(socket.as_fd(), &[IoSlice::new(b"d")], &mut control, SendFlags::NOSIGNAL);
        self.trace("send a descriptor", sent.map(drop).map_err(Into::into))
    }

    fn receive_from(&mut self, socket: i32, page: u64) -> Result<i32, InjectError> {
        // struct iovec, and struct msghdr: name, its length, parts, their number, control, its length, flags.
        self.write_words(page + layout::PART, &[page + layout::DATA, 1])?;
        let message = [0, 0, page + layout::PART, 1, page + layout::CONTROL, layout::CONTROL_BYTES, 0];
        self.write_words(page + layout::MESSAGE, &message)?;
        self.write_words(page + layout::DESCRIPTOR, &[!0])?;
        let flags = bits(libc::MSG_CMSG_CLOEXEC | libc::MSG_DONTWAIT);
        self.call(libc::SYS_recvmsg, [bits(socket), page + layout::MESSAGE, flags, 0, 0, 0])?;
        match self.read_number(page + layout::DESCRIPTOR)? {
            // The message arrived without the descriptor. The process may have as many as it is allowed to.
            ..0 => self.trace("hand over a descriptor", Err(rustix::io::Errno::MFILE.into())),
            number => Ok(number),
        }
    }

    fn read_number(&self, address: u64) -> Result<i32, InjectError> {
        let mut bytes = [0; 4];
        self.read(address, &mut bytes)?;
        Ok(i32::from_ne_bytes(bytes))
    }

    fn write_words(&self, address: u64, words: &[u64]) -> Result<(), InjectError> {
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        self.write(address, &bytes)
    }
}

/// An int as a register holds it.
fn bits(value: i32) -> u64 {
    value.cast_unsigned().into()
}
