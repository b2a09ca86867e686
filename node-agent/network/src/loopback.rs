//! Keeps a task's loopback link quiet while its connections are restored.
//!
//! A restored socket with waiting data sends a packet at once. If the socket's peer isn't restored yet, the kernel answers with a
//! reset. The shield ([`crate::shield`]) doesn't help against that, because the packet never leaves the task.

use std::io;

use crate::netns::NetNs;
use crate::tool;

/// Drops TCP packets, except those with CRIU's mark, by which CRIU closes sockets half. The rule ends by itself if an agent is killed
/// before it has removed the rule.
const QUIET: &str = "table inet dray-restore {
    set quiet { type inet_proto; flags timeout; elements = { tcp timeout 2m }; }
    chain input { type filter hook input priority 0; iif lo meta l4proto @quiet meta mark != 0xc114 drop; }
}
";

impl NetNs {
    /// Lets no TCP packet pass the loopback link. Blocks for some milliseconds.
    pub fn close_loopback(&self) -> io::Result<()> {
        self.nft(QUIET)
    }

    /// Undoes [`NetNs::close_loopback`].
    pub fn open_loopback(&self) -> io::Result<()> {
        self.nft("delete table inet dray-restore\n")
    }

    fn nft(&self, rules: &str) -> io::Result<()> {
        let ended = self.run(|| tool::run("nft", &["--file", "-"], rules)).map_err(io::Error::other)??;
        if ended.status.success() {
            Ok(())
        } else {
            Err(io::Error::other(String::from_utf8_lossy(&ended.stderr).trim()))
        }
    }
}
