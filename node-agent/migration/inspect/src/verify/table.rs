//! The categories of process state that are compared before and after a migration.
//!
//! Their table in `docs/internals/verification.md` is generated from this file:
//! `UPDATE_DOCS=1 cargo test -p dray-inspect table`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The component that restores a category of process state on a migration's target node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RestoredBy {
    Criu,
    Dray,
    /// CRIU restores part of the state, and Dray restores the rest.
    Both,
}

macro_rules! compared {
    ($($row:ident $name:literal $restored_by:ident $what:literal)*) => {
        /// A category of process state that is compared between the original and the restored
        /// container before a migration commits. Any difference rolls the migration back.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum Row {
            $(#[doc = $what] $row,)*
        }

        const COMPARED: &[(Row, &str, RestoredBy, &str)] =
            &[$((Row::$row, $name, RestoredBy::$restored_by, $what),)*];
    };
}

compared! {
    Processes "process tree" Both "Processes and threads with their IDs, parents, process groups \
                                   and sessions; zombie children with their exit codes or signals"
    Names "names" Criu "The name of each thread, and the path of the executable"
    Credentials "credentials" Criu "User and group IDs of each thread; whether a non-root process \
                                    is dumpable"
    Capabilities "capabilities" Criu "All five capability sets of each thread"
    Sandbox "sandbox" Criu "`no_new_privs`, the seccomp mode and the number of seccomp filters"
    Limits "limits" Both "All sixteen resource limits, soft and hard"
    Scheduling "scheduling" Both "Scheduling policy, nice value, `oom_score_adj`, the personality \
                                  of the main thread"
    Tuning "tuning" Dray "CPU affinity (the target must have the same CPUs), I/O priority, timer \
                          slack, `coredump_filter`"
    Signals "signals" Criu "Which signals are blocked, ignored, caught and pending"
    Timers "timers" Both "POSIX timers with their clocks and signals; the clock and interval of a \
                          timerfd, and whether it is disarmed"
    Directories "directories" Criu "Working directory, root directory, umask"
    Terminals "terminal" Both "The controlling terminal, its foreground group, and the modes and \
                               size of open terminals"
    Mappings "mappings" Criu "Addresses, protection, file and offset of memory mappings; flags \
                              set by `mlock` and `madvise`"
    Descriptors "descriptors" Both "The target, flags and offset of each file descriptor; size \
                                    and seals of deleted files and memfds; whether an `O_TMPFILE` \
                                    can be linked"
    Inodes "file identity" Dray "The inode numbers of open, mapped, locked and watched files. \
                                 Device numbers are checked for each mount"
    Owners "ownership" Both "Owner and mode of sockets, pipes and deleted files"
    Locks "locks" Both "POSIX locks, open file description locks, `flock`, leases; the `SEM_UNDO` \
                        adjustments of System V semaphores"
    Events "events" Criu "What epoll, inotify and signalfd watch for; the count of an eventfd"
    UnreadEvents "inotify events" Dray "Unread inotify events are replaced by one \
                                        `IN_Q_OVERFLOW`, which tells the application to rescan"
    Sockets "sockets" Both "Socket type, addresses, the file of a Unix socket (even if renamed or \
                            linked), the peer, the backlog of a listener"
    Queues "queues" Both "The amount of data queued in pipes, Unix sockets and external TCP \
                          connections; the number of Unix datagrams; end-of-file state; urgent \
                          data, sent or received, which is never migrated. A pending error on a \
                          TCP connection becomes `ECONNRESET`"
    SocketOptions "socket options" Both "About a hundred socket, IP, IPv6, TCP, UDP and netlink \
                                         options, including congestion control"
    Multicast "multicast groups" Dray "The multicast memberships of each socket, with their \
                                       source filters"
    Peers "peer credentials" Dray "`SO_PEERCRED` of Unix connections, and the credentials that a \
                                   listener reports to future clients"
    Namespaces "namespaces" Both "Hostname; mounts and their flags; System V objects; symlinks in \
                                  `/dev`. Other new files in `/dev` and POSIX message queues are \
                                  never migrated"
}

impl Row {
    /// Returns all categories of process state that are compared after a restore.
    pub fn all() -> impl Iterator<Item = Self> {
        COMPARED.iter().map(|row| row.0)
    }
}

/// Formats the name of the state category, which starts a message about a difference between the
/// original and the restored container.
impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(COMPARED[*self as usize].1)
    }
}

#[cfg(test)]
mod tests {
    use super::{COMPARED, RestoredBy};
    const BEGIN: &str =
        "<!-- Made from node-agent/migration/inspect/src/verify/table.rs: change it there. -->\n";
    const END: &str = "<!-- End of what is made. -->";

    /// Renders the table of compared state as Markdown.
    fn markdown() -> String {
        let mut text = "### Carried and compared\n\n| name in messages | state | restored by |\n\
             | --- | --- | --- |\n"
            .to_owned();
        for (_, name, restored_by, what) in COMPARED {
            let restored_by = match restored_by {
                RestoredBy::Criu => "CRIU",
                RestoredBy::Dray => "Dray",
                RestoredBy::Both => "CRIU and Dray",
            };
            text += &format!("| {name} | {what} | {restored_by} |\n");
        }

        text
    }

    #[test]
    fn compatibility_doc_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/internals/verification.md");
        let page = std::fs::read_to_string(path).unwrap();
        let before = page.split_once(BEGIN).unwrap().0;
        let after = page.split_once(END).unwrap().1;
        let wanted = format!("{before}{BEGIN}\n{}\n{END}{after}", markdown());
        if std::env::var_os("UPDATE_DOCS").is_some() {
            return std::fs::write(path, wanted).unwrap();
        }

        assert!(
            page == wanted,
            "docs/internals/verification.md is out of date: run this test with UPDATE_DOCS=1"
        );
    }
}
