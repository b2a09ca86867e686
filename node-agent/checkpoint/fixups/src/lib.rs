//! Preserves what CRIU would lose: file locks, terminals, loopback connections and file watches.

pub mod locks;
pub mod loopback;
pub mod sockets;
pub mod terminals;
pub mod vfork;
pub mod watches;
