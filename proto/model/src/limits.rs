//! The fixed limits that several components must agree on. `docs/limits.md` lists all limits.

use std::io;

use serde::Serialize;

/// Maximum [`stored_bytes`] of an object's labels and spec. Kubernetes allows as much for
/// annotations.
pub const SPEC_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of ports in all containers of a workload. Each adds to the catalog and the
/// firewall of every node. Fits a range of media ports.
pub const PORTS_MAX: usize = 1024;
/// Maximum number of volumes and host paths of a container. Each adds to the freeze of a migration.
/// An ordinary container has far fewer.
pub const MOUNTS_MAX: usize = 64;
/// Maximum size of the secrets and configs of a task, which its node keeps in memory. Each use
/// counts. This fits eight of the largest secrets.
pub const TASK_SECRET_BYTES_MAX: usize = 4 << 20;
/// Maximum [`stored_bytes`] of a user's command in the Raft log: the largest request, with its
/// defaults.
pub const COMMAND_BYTES_MAX: u64 = 8 << 20;
/// Maximum size of what all namespaces store. Each task counts with its spec, so this also bounds
/// assignments. Every scheduler keeps the state in memory, and sends it as one snapshot.
pub const CLUSTER_BYTES_MAX: u64 = 256 << 20;
/// Maximum size of a message that grows with the cluster's state: a snapshot or an assignment. It
/// has room for nodes, events and statuses besides [`CLUSTER_BYTES_MAX`].
pub const STATE_MESSAGE_BYTES_MAX: usize = 512 << 20;

/// Returns the size of a value's JSON. A value that has none exceeds every limit.
pub fn stored_bytes(value: &impl Serialize) -> u64 {
    let mut counter = ByteCounter(0);
    match serde_json::to_writer(&mut counter, value) {
        Ok(()) => counter.0,
        Err(_) => u32::MAX.into(),
    }
}

struct ByteCounter(u64);

impl io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
