//! Records which inode each inotify watch is on, and moves watches back onto symlinks.
//!
//! When CRIU restores a watch on a symlink, it follows the link and watches its target instead.
//! systemd, for example, would then miss a change of `/etc/localtime`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use dray_fixups::watches;
use dray_linux::process::{duplicate_fd, pidfd};
use dray_process::sys::set_next_watch;
use rustix::fs::inotify::{self, WatchFlags};
use rustix::io::ioctl_fionread;

use super::Row;
use super::container::{Container, open_dir_no_symlinks};
use super::property::Property;
use super::snapshot::{FactSubject, Snapshot};
use crate::proc::ProcDir;

/// A line of an inotify descriptor's `fdinfo`.
#[derive(Clone, Copy)]
struct Watch {
    number: i32,
    device: u64,
    inode: u64,
    mask: u32,
}

pub(super) fn record(
    container: &Container,
    subject: FactSubject,
    fdinfo: &str,
    into: &mut Snapshot,
) {
    for Watch { number, device, inode, .. } in fdinfo.lines().filter_map(Watch::parse) {
        if container.compares_inodes_on(device) {
            into.record(
                Row::Inodes,
                subject,
                Property::WatchedInode,
                format_args!("{number} {inode}"),
            );
        }
    }
}

/// Moves each restored watch that is on the wrong inode to the inode recorded in `snapshot`. Call
/// this in CRIU's `post-restore` hook.
pub(super) fn restore(snapshot: &Snapshot, container: &Container) -> io::Result<()> {
    // For each inotify descriptor, the inode that each watch number was on.
    let mut expected = BTreeMap::<FactSubject, BTreeMap<u64, u64>>::new();
    for fact in snapshot.facts(Row::Inodes).filter(|fact| fact.property == Property::WatchedInode) {
        let [number, inode] = fact.numbers()?;
        expected.entry(fact.subject).or_default().insert(number, inode);
    }

    for (subject, inodes) in expected {
        let FactSubject::Descriptor(_, fd) = subject else { continue };
        let pid = container.pid_of(subject)?;
        let fdinfo = ProcDir::of(pid)?.read(&format!("fdinfo/{fd}"))?;
        let restored: Vec<_> = fdinfo.lines().filter_map(Watch::parse).collect();
        let highest_number = restored.iter().map(|watch| watch.number).max().unwrap_or(0);

        for watch in restored {
            if let Some(&inode) = inodes.get(&watch.number.unsigned_abs().into())
                && inode != watch.inode
            {
                let queue = duplicate_fd(pidfd(pid)?, fd)?;
                watch.move_to(inode, &queue, pid)?;
                // To keep the watch's number, `move_to` has rewound the kernel's counter of watch
                // numbers. Advance it past all existing watches again.
                set_next_watch(queue.as_fd(), highest_number.saturating_add(1))?;
                // `move_to` has removed the old watch, which queues an event that the process must
                // not see.
                discard_events(&queue.into())?;
            }
        }
    }

    Ok(())
}

/// Empties an inotify queue.
pub(super) fn discard_events(queue: &File) -> io::Result<()> {
    discard_events_except_last(0, queue)
}

/// Empties an inotify queue, except for its last `kept_bytes`.
pub(super) fn discard_events_except_last(kept_bytes: u64, queue: &File) -> io::Result<()> {
    let before = ioctl_fionread(queue)?.saturating_sub(kept_bytes);
    io::copy(&mut queue.take(before), &mut io::sink()).map(drop)
}

impl Watch {
    fn parse(line: &str) -> Option<Self> {
        let (device, inode) = watches::inode(line)?;
        let field = |name| {
            line.split(' ')
                .find_map(|field| u32::from_str_radix(field.strip_prefix(name)?, 16).ok())
        };

        Some(Self {
            number: field("wd:")?.cast_signed(),
            device: dray_process::kernel::stat_device(device),
            inode,
            mask: field("mask:")?,
        })
    }

    fn move_to(self, inode: u64, queue: &OwnedFd, pid: i32) -> io::Result<()> {
        let path = watches::path_of(&open_dir_no_symlinks(pid, "/")?, inode).unwrap_or_default();
        let Some((parent, name)) = path.rsplit_once('/') else {
            return Err(io::Error::other(format!("failed to find the watched inode {inode}")));
        };
        let parent = open_dir_no_symlinks(pid, &format!("{parent}/"))?;

        inotify::remove_watch(queue, self.number)?;
        set_next_watch(queue.as_fd(), self.number)?;
        let flags = WatchFlags::from_bits_truncate(self.mask) | WatchFlags::DONT_FOLLOW;
        inotify::add_watch(queue, format!("/proc/self/fd/{}/{name}", parent.as_raw_fd()), flags)?;
        Ok(())
    }
}
