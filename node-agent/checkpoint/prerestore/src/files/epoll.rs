//! epoll(7). An edge-triggered watch on a file that is ready reports it once more after the restore.

use checkpoint_process::kernel::KernelStruct;
use serde::{Deserialize, Serialize};

use super::read::RawFile;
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
    /// Walks the kernel's tree, because only that says which file a watch's number once stood for.
    pub(super) fn read(raw: &RawFile<'_>) -> Result<Self> {
        let table = &raw.survey.tables[&raw.process.id];
        let root = raw.file.follow("private_data", "eventpoll")?.get("rbr.rb_root.rb_node")?;

        let mut watches = Vec::new();
        let mut nodes: Vec<u64> = vec![root];
        while let Some(node) = nodes.pop() {
            if node == 0 {
                continue;
            }
            let item = KernelStruct::read("epitem", node)?;
            nodes.extend([item.get::<u64>("rbn.rb_left")?, item.get("rbn.rb_right")?]);

            let fd = item.get("ffd.fd")?;
            let file = raw.survey.ids.get(&item.get("ffd.file")?);
            let is_current = table.get(&fd).is_some_and(|descriptor| Some(&descriptor.file) == file);
            require(is_current && watches.len() < table.len(), Unsupported::EpollWatch)?;
            watches.push(Watch { fd, events: item.get("event.events")?, data: item.get("event.data")? });
        }
        Ok(Self(watches))
    }

    pub(super) fn create(fd: i32, script: &mut Script) -> Result<()> {
        call!(script, epoll_create1(0)).returning(fd);
        Ok(())
    }

    pub(super) fn restore_watches(&self, epoll: i32, script: &mut Script) {
        for Watch { fd, events, data } in &self.0 {
            let event = [&events.to_ne_bytes()[..], &data.to_ne_bytes()].concat();
            call!(script, epoll_ctl(epoll, libc::EPOLL_CTL_ADD, *fd, &event[..]));
        }
    }
}
