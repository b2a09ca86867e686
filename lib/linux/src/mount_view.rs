//! Shows a process's mount namespace from its root, even if the process has called chroot(2).

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, channel};
use std::thread::{self, JoinHandle};

use nix::sched::{CloneFlags, setns, unshare};

/// A directory in `/proc` whose `root` and `mountinfo` cover a whole mount namespace. For a
/// chrooted process, that is the directory of a thread which has entered the namespace, and waits
/// there until this value is dropped.
#[derive(Debug)]
pub struct MountView {
    dir: PathBuf,
    thread: Option<(Sender<()>, JoinHandle<()>)>,
}

/// Whether a process may have another root directory than its mount namespace.
pub fn is_chrooted(pid: i32) -> bool {
    !fs::read_link(format!("/proc/{pid}/root")).is_ok_and(|root| root == Path::new("/"))
}

impl MountView {
    /// Returns a view of the mount namespace of a process.
    ///
    /// # Errors
    /// Fails if the process has exited or can't be inspected, or if it is chrooted and no thread
    /// can enter its mount namespace (setns(2)).
    pub fn of(pid: i32) -> io::Result<Self> {
        let dir = PathBuf::from(format!("/proc/{pid}"));
        if !is_chrooted(pid) {
            return Ok(Self { dir, thread: None });
        }

        let namespace = File::open(dir.join("ns/mnt"))?;
        let (report, entered) = channel();
        let (stop, stopped) = channel();
        let thread = thread::Builder::new().name("mount-view".to_owned()).spawn(move || {
            let result = unshare(CloneFlags::CLONE_FS)
                .and_then(|()| setns(namespace, CloneFlags::CLONE_NEWNS));
            let _sent = report.send(result.map(|()| nix::unistd::gettid()));
            let _dropped = stopped.recv();
        })?;
        let tid = entered.recv().map_err(io::Error::other)??;
        Ok(Self { dir: format!("/proc/{tid}").into(), thread: Some((stop, thread)) })
    }

    /// Whether the process has another root directory than its namespace.
    pub fn is_chrooted(&self) -> bool {
        self.thread.is_some()
    }

    /// The link to the namespace's root directory.
    pub fn root(&self) -> PathBuf {
        self.dir.join("root")
    }

    /// The directory in `/proc`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

impl Drop for MountView {
    /// Waits for the thread, because the caller may need to be single-threaded again.
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            let _ended = thread.join();
        }
    }
}
