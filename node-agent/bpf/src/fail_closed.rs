//! The program that keeps a task's ingress policy in force while the firewall's rules are missing.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use libbpf_rs::{TC_EGRESS, TcHook};

use crate::object::{Object, capture_log};

const ELF: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/fail_closed.bpf.o"));

/// The handle and priority of the traffic control filter. Fixed, so that a restarted agent replaces
/// the filter.
const FILTER_ID: u32 = 0xd7;

/// The loaded program of fail_closed.bpf.c.
#[derive(Debug)]
pub struct FailClosedProgram(OwnedFd);

impl FailClosedProgram {
    /// Loads the program. The firewall sets `filtered_mark` on the packets that it lets pass.
    ///
    /// # Errors
    /// Fails if the kernel rejects the program.
    pub fn load(filtered_mark: u32) -> io::Result<Self> {
        Object::load("fail_closed", ELF, &[filtered_mark])?.program("drop_unfiltered").map(Self)
    }

    /// Filters what the network interface with this index sends, for the interface's lifetime.
    ///
    /// # Errors
    /// Fails if the interface is gone, or the kernel lacks `sch_ingress` or `cls_bpf`.
    pub fn attach(&self, link: u32) -> io::Result<()> {
        capture_log();
        let mut hook = TcHook::new(self.0.as_fd());
        hook.ifindex(link.cast_signed()).attach_point(TC_EGRESS);
        hook.handle(FILTER_ID).priority(FILTER_ID).replace(true);

        hook.create().and_then(|mut hook| hook.attach()).map(drop).map_err(io::Error::other)
    }
}
