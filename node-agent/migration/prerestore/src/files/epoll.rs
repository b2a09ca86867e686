//! epoll(7). An edge-triggered watch on a file that is ready reports it once more after the
//! restore.

use dray_process::kernel::KernelStruct;
use serde::{Deserialize, Serialize};

use super::survey::RawFile;
use crate::error::{Result, Unsupported, require};
use crate::script::{Script, call};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Epoll(Vec<Watch>);

#[derive(Debug, Serialize, Deserialize)]
struct Watch {
    fd: i32,
    events: u32,
    data: u64,
}

impl Epoll {
    /// Reads the watches of an epoll instance. Fails if a watch's descriptor has since been closed
    /// or reused for another file, because the copy adds each watch by that descriptor. Only the
    /// kernel's red-black tree of watches shows which file was meant.
    pub(super) fn read(raw: &RawFile<'_>) -> Result<Self> {
        let table = &raw.survey.tables[&raw.process.id];
        let root = raw.file.follow("private_data", "eventpoll")?.get("rbr.rb_root.rb_node")?;

        let mut watches = Vec::new();
        let mut nodes: Vec<u64> = vec![root];
        while let Some(node) = nodes.pop() {
            // A null pointer is a missing child, or an empty tree.
            if node == 0 {
                continue;
            }
            // The tree node is the first member of a watch's `struct epitem`.
            let item = KernelStruct::read("epitem", node)?;
            nodes.extend([item.get::<u64>("rbn.rb_left")?, item.get("rbn.rb_right")?]);

            let fd = item.get("ffd.fd")?;
            let watched_file = raw.survey.ids_by_address.get(&item.get("ffd.file")?);
            let is_current =
                table.get(&fd).is_some_and(|descriptor| Some(&descriptor.file) == watched_file);
            // A descriptor has at most one current watch, which also bounds the walk.
            require(is_current && watches.len() < table.len(), Unsupported::EpollWatch)?;
            watches.push(Watch {
                fd,
                events: item.get("event.events")?,
                data: item.get("event.data")?,
            });
        }

        Ok(Self(watches))
    }

    pub(super) fn create(fd: i32, script: &mut Script) -> Result<()> {
        call!(script, epoll_create1(0)).returning(fd);
        Ok(())
    }

    pub(super) fn restore_watches(&self, epoll: i32, script: &mut Script) {
        // epoll_ctl(2) adds `EPOLLERR` to each watch, and only firing a one-shot watch removes it.
        let (fired, armed): (Vec<&Watch>, _) =
            self.0.iter().partition(|watch| watch.events & libc::EPOLLERR.cast_unsigned() == 0);

        for watch in fired {
            watch.set(epoll, libc::EPOLL_CTL_ADD, libc::EPOLLIN | libc::EPOLLOUT, script);
            call!(script, epoll_wait(epoll, [0_u32; 3], 1, 0));
            // A file that is ready for nothing can't fire.
            watch.set(epoll, libc::EPOLL_CTL_MOD, 0, script);
            script.if_previous_is_zero();
        }
        for watch in armed {
            watch.set(epoll, libc::EPOLL_CTL_ADD, 0, script);
        }
    }
}

impl Watch {
    fn set(&self, epoll: i32, operation: i32, more_events: i32, script: &mut Script) {
        let events = self.events | more_events.cast_unsigned();
        let event = [&events.to_ne_bytes()[..], &self.data.to_ne_bytes()].concat();
        call!(script, epoll_ctl(epoll, operation, self.fd, &event[..]));
    }
}
