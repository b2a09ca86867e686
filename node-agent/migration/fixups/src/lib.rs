//! Preserves what CRIU would lose: file locks, terminals, loopback connections, file watches, exit
//! statuses, and a container's own cgroups.

pub mod cgroups;
pub mod chroot;
pub mod locks;
pub mod loopback;
pub mod signals;
pub mod sockets;
mod syscall_entry;
pub mod terminals;
pub mod tracer;
pub mod vdso;
pub mod vfork;
pub mod waits;
pub mod watches;
mod zombies;
