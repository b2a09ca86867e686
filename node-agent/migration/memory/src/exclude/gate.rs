//! Pauses CRIU at a precise point of a dump by blocking its open of a marker file, the gate.
//!
//! CRIU looks for the images of an earlier dump under the name `parent`, after reading the seccomp
//! filters of all threads and before reading any memory. A fanotify(7) permission event blocks that
//! open until we allow it. If this process exits, the kernel lets CRIU continue.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use dray_linux::process::wait_either;
use nix::sys::fanotify::{
    EventFFlags, Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags,
    Response,
};

/// File name under which CRIU looks for the images of a parent dump.
const PARENT_DUMP_NAME: &str = "parent";

/// A marker file that pauses a dump: fanotify blocks CRIU's attempt to open it until explicitly
/// allowed. The file is removed on drop, which then waits for an SRCU grace period: up to 15 ms.
pub(super) struct Gate {
    events: Fanotify,
    path: PathBuf,
}

impl Gate {
    /// Creates the marker file in CRIU's image directory, and sets up fanotify to pause CRIU when
    /// it opens the file.
    pub(super) fn create(images: &Path) -> io::Result<Self> {
        let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK;
        let events = Fanotify::init(flags, EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC)?;
        let gate = Self { events, path: images.join(PARENT_DUMP_NAME) };
        let file = File::create_new(&gate.path)?;

        gate.events.mark(
            MarkFlags::FAN_MARK_ADD,
            MaskFlags::FAN_OPEN_PERM,
            &file,
            None::<&Path>,
        )?;

        Ok(gate)
    }

    /// Waits until CRIU tries to open the marker file, where fanotify pauses it. Returns `None` if
    /// CRIU exits first.
    pub(super) fn wait(&self, criu: BorrowedFd<'_>) -> io::Result<Option<FanotifyEvent>> {
        let [is_waiting, _] = wait_either(&self.events, criu)?;
        Ok(if is_waiting { self.events.read_events()?.pop() } else { None })
    }

    /// Resumes CRIU by allowing its open of the marker file, which fanotify has blocked.
    pub(super) fn allow(&self, event: &FanotifyEvent) -> io::Result<()> {
        let waiting = event.fd().ok_or(io::ErrorKind::NotFound)?;
        Ok(self
            .events
            .write_response(FanotifyResponse::new(waiting.as_fd(), Response::FAN_ALLOW))?)
    }

    /// Removes the file, or CRIU would also look for parent pages there.
    pub(super) fn remove(&mut self) {
        // If the directory is gone, so is the file. Later the path may belong to another dump.
        let _gone = fs::remove_file(std::mem::take(&mut self.path));
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.remove();
    }
}
