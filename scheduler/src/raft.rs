//! The I/O side of a Raft voter: its durable log, its host thread, and the transport to its peers.

pub mod error;
pub mod host;
pub mod log;
pub mod peers;
pub mod ring;
pub mod snapshot_file;
pub mod submit;
pub mod transport;
pub mod wal;
