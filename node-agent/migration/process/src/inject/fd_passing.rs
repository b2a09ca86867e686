//! Passes file descriptors to a tracee over a temporary socket pair.

use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use super::{InjectError, InjectionSession};

/// Offsets of the structures for passing a file descriptor, within a temporary page mapped in the
/// traced process. Sizes follow the x86-64 ABI.
mod layout {
    pub(super) const SOCKETS: u64 = 0;
    pub(super) const MESSAGE: u64 = 64;
    pub(super) const IOVEC: u64 = 128;
    pub(super) const DATA: u64 = 192;
    pub(super) const CONTROL: u64 = 256;
    /// Length of the control message: a 16-byte header and one descriptor, padded to a multiple of
    /// 8 bytes.
    pub(super) const CONTROL_BYTES: u64 = 24;
    /// Offset of the passed file descriptor, which follows the `SCM_RIGHTS` control message header.
    pub(super) const DESCRIPTOR: u64 = CONTROL + 16;
}

impl InjectionSession {
    /// Installs a close-on-exec duplicate of `fd` in the tracee and returns its descriptor number
    /// there.
    ///
    /// # Errors
    /// Fails if the tracee cannot open three more descriptors or map another page.
    pub fn install_fd(&mut self, fd: BorrowedFd<'_>) -> Result<i32, InjectError> {
        self.with_scratch_page(|session, page| session.install_fd_with_page(page, fd))
    }

    fn install_fd_with_page(&mut self, page: u64, fd: BorrowedFd<'_>) -> Result<i32, InjectError> {
        let kind = to_register(libc::SOCK_SEQPACKET | libc::SOCK_CLOEXEC);
        self.syscall(
            libc::SYS_socketpair,
            [to_register(libc::AF_UNIX), kind, 0, page + layout::SOCKETS, 0, 0],
        )?;

        let ours = self.read_i32(page + layout::SOCKETS)?;
        let theirs = self.read_i32(page + layout::SOCKETS + 4)?;
        let received = self.send_to(ours, fd).and_then(|()| self.receive_from(theirs, page));
        let closed = self.close(ours).and(self.close(theirs));
        let number = received?;
        closed?;

        Ok(number)
    }

    fn send_to(&self, socket: i32, fd: BorrowedFd<'_>) -> Result<(), InjectError> {
        let socket = self.duplicate_fd(socket)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let descriptors = [fd];
        control.push(SendAncillaryMessage::ScmRights(&descriptors));

        let sent =
            sendmsg(socket.as_fd(), &[IoSlice::new(b"d")], &mut control, SendFlags::NOSIGNAL);
        self.context("send a descriptor", sent.map(drop).map_err(Into::into))
    }

    /// Has the tracee receive a descriptor from its `socket`, and returns the descriptor's number
    /// there. `page` is the address of a scratch page in the tracee.
    fn receive_from(&mut self, socket: i32, page: u64) -> Result<i32, InjectError> {
        // Write a `struct iovec`, then a `struct msghdr`: name, namelen, iov, iovlen, control,
        // controllen, flags.
        self.write_words(page + layout::IOVEC, &[page + layout::DATA, 1])?;
        let message =
            [0, 0, page + layout::IOVEC, 1, page + layout::CONTROL, layout::CONTROL_BYTES, 0];
        self.write_words(page + layout::MESSAGE, &message)?;
        // This reads as -1 unless the kernel overwrites it with a descriptor.
        self.write_words(page + layout::DESCRIPTOR, &[!0])?;

        let flags = to_register(libc::MSG_CMSG_CLOEXEC | libc::MSG_DONTWAIT);
        self.syscall(
            libc::SYS_recvmsg,
            [to_register(socket), page + layout::MESSAGE, flags, 0, 0, 0],
        )?;

        match self.read_i32(page + layout::DESCRIPTOR)? {
            // The message arrived without the descriptor, probably because the tracee is at its
            // descriptor limit.
            ..0 => self.context("install a descriptor", Err(rustix::io::Errno::MFILE.into())),
            number => Ok(number),
        }
    }

    fn read_i32(&self, address: u64) -> Result<i32, InjectError> {
        let mut bytes = [0; 4];
        self.read(address, &mut bytes)?;
        Ok(i32::from_ne_bytes(bytes))
    }

    fn write_words(&self, address: u64, words: &[u64]) -> Result<(), InjectError> {
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        self.write(address, &bytes)
    }
}

/// Zero-extends a C `int` to a register value.
fn to_register(value: i32) -> u64 {
    value.cast_unsigned().into()
}
