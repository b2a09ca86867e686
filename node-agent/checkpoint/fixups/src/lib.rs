//! Preserves what CRIU would lose: file locks, terminals, loopback connections, file watches, a container's own
//! cgroups, and SQLite's view of its files.

pub mod cgroups;
pub mod chroot;
pub mod locks;
pub mod loopback;
pub mod sockets;
pub mod sqlite;
pub mod terminals;
pub mod tracer;
mod vdso;
pub mod vfork;
pub mod watches;
mod zombies;
