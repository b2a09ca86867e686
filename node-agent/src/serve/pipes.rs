//! Async I/O on containers' pipes and terminals, without blocking a thread.

use std::io;
use std::os::fd::OwnedFd;

use tokio::io::unix::AsyncFd;

#[expect(
    deprecated,
    reason = "an OwnedFd keeps its descriptor open, and the replacement API is unsafe"
)]
pub(super) fn async_fd(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::new(fd)
}

/// Writes all of `bytes` to a non-blocking file descriptor.
pub(super) async fn write_all(input: &AsyncFd<OwnedFd>, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let mut ready = input.writable().await?;
        // A full terminal that the container has closed polls as writable forever.
        if ready.ready().is_write_closed() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if let Ok(written) = ready.try_io(|fd| Ok(rustix::io::write(fd, bytes)?)) {
            bytes = &bytes[written?..];
        }
    }
    Ok(())
}
