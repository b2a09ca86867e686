//! The compatibility table: all process state that an application or its peers can observe, and how a
//! migration affects it.
//!
//! The tables in `docs/compatibility.md` are generated from this file:
//! `UPDATE_DOCS=1 cargo test -p checkpoint-inspect table`.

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
    ($($row:ident $name:literal $carrier:ident $what:literal)*) => {
        /// A category of process state that is compared between the original and the restored container
        /// before a migration commits. Any difference rolls the migration back.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum Row {
            $(#[doc = $what] $row,)*
        }

        const COMPARED: &[(Row, &str, RestoredBy, &str)] = &[$((Row::$row, $name, RestoredBy::$carrier, $what),)*];
    };
}

compared! {
    Processes "process tree" Criu "Processes and threads with their IDs, parents, process groups and sessions; zombie children"
    Names "names" Criu "The name of each thread, and the path of the executable"
    Credentials "credentials" Criu "User and group IDs of each thread; whether a non-root process is dumpable"
    Capabilities "capabilities" Criu "All five capability sets of each thread"
    Sandbox "sandbox" Criu "`no_new_privs`, the seccomp mode and the number of seccomp filters"
    Limits "limits" Both "All sixteen resource limits, soft and hard"
    Scheduling "scheduling" Both "Scheduling policy, nice value, `oom_score_adj`, the personality of the main thread"
    Tuning "tuning" Dray "CPU affinity (the target must have the same CPUs), I/O priority, timer slack, `coredump_filter`"
    Signals "signals" Criu "Which signals are blocked, ignored, caught and pending"
    Timers "timers" Both "POSIX timers with their clocks and signals; the clock and interval of a timerfd, and whether it is disarmed"
    Directories "directories" Criu "Working directory, root directory, umask"
    Terminals "terminal" Both "The controlling terminal, its foreground group, and the modes and size of open terminals"
    Mappings "mappings" Criu "Addresses, protection, file and offset of memory mappings; flags set by `mlock` and `madvise`"
    Descriptors "descriptors" Criu "The target, flags and offset of each file descriptor; size and seals of deleted files and memfds"
    Owners "ownership" Both "Owner and mode of sockets, pipes and deleted files"
    Locks "locks" Both "POSIX locks, open file description locks, `flock`, leases"
    Events "events" Criu "What epoll, inotify and signalfd watch for; the count of an eventfd"
    UnreadEvents "inotify events" Dray "Unread inotify events are replaced by one `IN_Q_OVERFLOW`, which tells the application to rescan"
    Sockets "sockets" Both "Socket type, addresses, the file of a Unix socket (even if renamed or linked), the peer, the backlog of a listener"
    Queues "queues" Both "The amount of data queued in pipes, Unix sockets and external TCP connections; end-of-file state; urgent data, which is never migrated. A pending error on a TCP connection becomes `ECONNRESET`"
    SocketOptions "socket options" Both "About a hundred socket, IP, IPv6, TCP, UDP and netlink options, including congestion control"
    Multicast "multicast groups" Dray "The multicast memberships of each socket, with their source filters"
    Peers "peer credentials" Dray "`SO_PEERCRED` of Unix connections, and the credentials that a listener reports to future clients"
    Namespaces "namespaces" Both "Hostname; mounts and their flags; System V objects; symlinks in `/dev`. Other new files in `/dev` and POSIX message queues are never migrated"
}

/// Process state that is migrated but not compared after the restore, each with the reason.
const NOT_COMPARED: &[(&str, &str)] = &[
    (
        "The contents of memory, files and queues",
        "Reading them twice would make the freeze time proportional to the task's size. [`verify: contents`](#verifying-contents) compares memory, files and volumes",
    ),
    (
        "Registers, the addresses of signal handlers and stacks, robust futexes, the rules of seccomp and socket filters",
        "CRIU restores them. Most can only be read by a tracer or by the thread itself",
    ),
    (
        "Securebits, subreapers, the parent-death signal, `SIGIO` owners",
        "CRIU restores them. `/proc` doesn't show them",
    ),
    (
        "Clocks and the next expiration of timers",
        "CRIU restores them. They advance between the inspections on the source and the target",
    ),
];

/// Kernel features that are disabled because they can't be migrated safely. Their system calls fail with
/// `ENOSYS`, as on an older kernel.
const DISABLED_FEATURES: &[(&str, &str)] = &[
    ("Landlock", "`landlock_create_ruleset`, `landlock_add_rule`, `landlock_restrict_self`"),
    ("Sealed mappings and protection keys", "`mseal`, `pkey_alloc`, `pkey_free`, `pkey_mprotect`"),
    (
        "Other restrictions that a thread applies to itself",
        "`PR_SET_MDWE`, `PR_SET_SYSCALL_USER_DISPATCH`, `PR_SET_TSC`",
    ),
    ("dnotify, which inotify has replaced", "`F_NOTIFY`"),
    (
        "Restartable sequences, which would allow a [sandbox escape](security.md#during-migrations-and-checkpoints). glibc doesn't need them; TCMalloc falls back to per-thread caches",
        "`rseq`",
    ),
];

/// State that a migration changes, with a description of the change.
const CHANGES: &[(&str, &str)] = &[
    (
        "Blocking system calls, such as `nanosleep`, `poll`, `epoll_wait` or a long `write`",
        "They may return early, as after a signal, with `EINTR` or a partial result. A rolled-back migration or a checkpoint has the same effect",
    ),
    (
        "The next PID; a stopped child",
        "Free PIDs are reused starting from the lowest. A parent is notified again that its child has stopped",
    ),
    (
        "An executable or mapped file with several hard links",
        "`/proc/PID/exe` and `maps` may show another of its names",
    ),
    ("`SO_RCVTIMEO`, `SO_SNDTIMEO`", "They are rounded up to the tick length of the target's kernel"),
    (
        "inotify events",
        "A watch loses `IN_EXCL_UNLINK`. It may also report the temporary names of restored sockets and deleted files",
    ),
    ("A file created with `O_TMPFILE`", "It keeps its contents, but `linkat` can no longer give it a name"),
    ("An empty Unix datagram queued behind others", "It is lost, along with all datagrams after it"),
    (
        "The sandbox of a task whose source has fewer restrictions",
        "It also gets the target's seccomp filter and masked paths",
    ),
    (
        "CPU time, start time, and counters such as those of `getrusage`",
        "They are reset. No system call can set them",
    ),
    (
        "Inode and device numbers outside of volumes; the `ctime` and directory order of such files",
        "They take the target's values, but are preserved in volumes. A partially read directory may skip or repeat entries",
    ),
    ("Host properties: kernel, CPUs, NUMA policies, boot ID", "They take the target's values"),
    ("Hard resource limits above those of the target's agent", "They are lowered to the agent's limits"),
    (
        "Unread and partially written UDP datagrams; pending errors on UDP sockets or behind unread data",
        "They are lost. Dray first tries to freeze the task while no datagrams are queued",
    ),
    (
        "A terminal's half-typed line, unread input of the container's own terminal, `TIOCEXCL`",
        "They are lost",
    ),
    ("TCP path estimates", "The congestion window and round-trip time are measured again"),
    (
        "Unix connections established before the migration",
        "They lose the listener's address. `SO_PEERGROUPS` and `SO_PEERPIDFD` may fail with `EPERM`. A peer that has exited is reported as PID 0",
    ),
    (
        "Sockets in flight through another socket (`SCM_RIGHTS`)",
        "They keep only the state that CRIU restores, and report root as their peer",
    ),
    (
        "Options that can't be read: TCP's MD5, AO and Fast Open keys, programs for `SO_REUSEPORT`",
        "They are lost",
    ),
    (
        "`SEM_UNDO`, the credentials of unread messages, `MCL_FUTURE`, `PR_SET_SPECULATION_CTRL`, `PR_SET_PTRACER`, names of anonymous and of deleted mappings",
        "They are lost",
    ),
];

impl Row {
    /// Returns all categories of process state that are compared after a restore.
    pub fn all() -> impl Iterator<Item = Self> {
        COMPARED.iter().map(|row| row.0)
    }
}

/// Formats the name of the state category, which starts a message about a difference between the original and
/// the restored container.
impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(COMPARED[*self as usize].1)
    }
}

/// Renders the tables of what a migration preserves and changes, as Markdown for `docs/compatibility.md`.
#[must_use]
pub fn markdown() -> String {
    let mut text =
        "### Carried and compared\n\n| name in messages | state | restored by |\n| --- | --- | --- |\n"
            .to_owned();
    for (_, name, carrier, what) in COMPARED {
        let carrier = match carrier {
            RestoredBy::Criu => "CRIU",
            RestoredBy::Dray => "Dray",
            RestoredBy::Both => "CRIU and Dray",
        };
        text += &format!("| {name} | {what} | {carrier} |\n");
    }
    for (title, column, rows) in [
        ("Carried, but not compared", "reason", NOT_COMPARED),
        ("Disabled kernel features", "calls that fail with `ENOSYS`", DISABLED_FEATURES),
        ("What a migration changes", "effect", CHANGES),
    ] {
        text += &format!("\n### {title}\n\n| what | {column} |\n| --- | --- |\n");
        text.extend(rows.iter().map(|(what, how)| format!("| {what} | {how} |\n")));
    }
    text
}

#[cfg(test)]
mod tests {
    const BEGIN: &str =
        "<!-- Made from node-agent/checkpoint/inspect/src/verify/table.rs: change it there. -->\n";
    const END: &str = "<!-- End of what is made. -->";

    #[test]
    fn compatibility_doc_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/compatibility.md");
        let page = std::fs::read_to_string(path).unwrap();
        let (before, after) = (page.split_once(BEGIN).unwrap().0, page.split_once(END).unwrap().1);
        let wanted = format!("{before}{BEGIN}\n{}\n{END}{after}", super::markdown());
        if std::env::var_os("UPDATE_DOCS").is_some() {
            return std::fs::write(path, wanted).unwrap();
        }
        assert!(page == wanted, "docs/compatibility.md is out of date: run this test with UPDATE_DOCS=1");
    }
}
