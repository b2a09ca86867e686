//! Waits for the pipes and terminals of containers without a thread.

use std::io;
use std::os::fd::OwnedFd;
use tokio::io::unix::AsyncFd;

#[expect(deprecated, reason = "an OwnedFd keeps its descriptor; what replaces this is unsafe")]
pub(super) fn watched(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::new(fd)
}

/// Writes to a descriptor that doesn't block.
pub(super) async fn write_all(input: &AsyncFd<OwnedFd>, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let mut ready = input.writable().await?;
        // A full terminal that the container has closed is "writable" for ever.
        if ready.ready().is_write_closed() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if let Ok(written) = ready.try_io(|fd| Ok(rustix::io::write(fd, bytes)?)) {
            bytes = &bytes[written?..];
        }
    }
    Ok(())
}
