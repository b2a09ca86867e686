//! Holds CRIU up at the right moment: when it opens a file that we have put in its way.
//!
//! CRIU looks for the images of an earlier dump, which it calls `parent`. It does so after it has read the filters of all
//! tasks, and before it looks at the first task's memory. The kernel lets it open that file only when we say so
//! (fanotify(7)). If this process ends, the kernel lets CRIU go on.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use nix::sys::fanotify::{
    EventFFlags, Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags, Response,
};
use rustix::event::{PollFd, PollFlags, poll};

/// The name under which CRIU looks for the images of an earlier dump.
const NAME: &str = "parent";

/// A file that CRIU can't open yet. It is removed when this is dropped.
pub(super) struct Gate {
    events: Fanotify,
    path: PathBuf,
}

impl Gate {
    /// Puts the file into the directory to which CRIU dumps.
    pub(super) fn close(images: &Path) -> io::Result<Self> {
        let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK;
        let events = Fanotify::init(flags, EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC)?;
        let gate = Self { events, path: images.join(NAME) };
        let file = File::create_new(&gate.path)?;
        gate.events.mark(MarkFlags::FAN_MARK_ADD, MaskFlags::FAN_OPEN_PERM, &file, None::<&Path>)?;
        Ok(gate)
    }

    /// Waits until CRIU opens the file. Returns nothing if CRIU ends before that.
    pub(super) fn wait(&self, criu: BorrowedFd<'_>) -> io::Result<Option<FanotifyEvent>> {
        loop {
            let mut either =
                [PollFd::new(&self.events, PollFlags::IN), PollFd::from_borrowed_fd(criu, PollFlags::IN)];
            match poll(&mut either, None) {
                Ok(_) if either[0].revents().is_empty() => return Ok(None),
                Ok(_) => return Ok(self.events.read_events()?.pop()),
                Err(rustix::io::Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    /// Lets CRIU open the file.
    pub(super) fn open(&self, event: &FanotifyEvent) -> io::Result<()> {
        let waiting = event.fd().ok_or(io::ErrorKind::NotFound)?;
        Ok(self.events.write_response(FanotifyResponse::new(waiting.as_fd(), Response::FAN_ALLOW))?)
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        // Else CRIU would look there for pages, too. If the directory is gone, so is the file.
        let _gone = fs::remove_file(&self.path);
    }
}
