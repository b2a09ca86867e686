//! Watches the open file descriptions of a shared memory file for `O_NOATIME`, with which mmap(2) would
//! leave no trace on the file.
//!
//! The existing descriptions are found once. A new writable one raises the inode's count of writers while
//! it is open, and causes an inotify event when it is closed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use checkpoint_process::kernel::{KernelStruct, KernelThread};
use checkpoint_process::vmas::Vma;
use dray_linux::process::descriptors;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::ioctl_fionread;

use super::memfds::is_unnamed;

#[derive(Debug)]
pub(super) struct DescriptionWatch {
    /// The address of the file's `struct inode`.
    inode: u64,
    /// The address of each `struct file`.
    descriptions: BTreeSet<u64>,
    writers: u32,
    events: OwnedFd,
}

impl DescriptionWatch {
    /// `pids` are all processes that may have the file open, and `vmas` are their mappings of it.
    pub(super) fn start(file: &File, inode: u64, pids: &[i32], vmas: &[&Vma]) -> io::Result<Self> {
        let events = inotify::init(CreateFlags::CLOEXEC)?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        inotify::add_watch(&events, path, WatchFlags::CLOSE_WRITE)?;
        let writers = count_writers(inode)?;

        let mut descriptions: BTreeSet<_> = vmas.iter().map(|vma| vma.file).collect();
        for &pid in pids {
            for fd in descriptors(pid, is_unnamed)? {
                let description = KernelThread::get(pid)?.read_file(fd)?;
                if description.get::<u64>("f_inode")? == inode {
                    descriptions.insert(description.address());
                }
            }
        }

        Ok(Self { inode, descriptions, writers, events })
    }

    /// Returns whether no description has `O_NOATIME`, and no writable one was opened since the start.
    pub(super) fn all_record_access(&self) -> io::Result<bool> {
        for &address in &self.descriptions {
            let description = KernelStruct::read("file", address)?;
            let is_closed = description.get::<u64>("f_inode")? != self.inode;
            if is_closed || description.get::<i32>("f_flags")? & libc::O_NOATIME != 0 {
                return Ok(false);
            }
        }

        // The kernel queues the event before it lowers the count.
        Ok(count_writers(self.inode)? == self.writers && ioctl_fionread(&self.events)? == 0)
    }
}

fn count_writers(inode: u64) -> io::Result<u32> {
    KernelStruct::read("inode", inode)?.get("i_writecount")
}
