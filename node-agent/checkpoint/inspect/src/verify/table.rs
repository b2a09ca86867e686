//! Everything that a program or its peers can notice of a process, and what a move does with it.
//!
//! The tables in `docs/compatibility.md` are made from this file: `UPDATE_DOCS=1 cargo test -p container-checkpoint table`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The program that brings the state of a row to the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Carrier {
    Criu,
    Dray,
    /// CRIU carries a part, and Dray the rest.
    Both,
}

macro_rules! compared {
    ($($row:ident $name:literal $carrier:ident $what:literal)*) => {
        /// What is compared before a move is committed. If it differs, the move is undone.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum Row {
            $(#[doc = $what] $row,)*
        }

        const COMPARED: &[(Row, &str, Carrier, &str)] = &[$((Row::$row, $name, Carrier::$carrier, $what),)*];
    };
}

compared! {
    Processes "relatives" Criu "Processes and threads with their numbers, parents, groups and sessions; children that have ended"
    Names "names" Criu "The name of each thread, and the program's file"
    Credentials "credentials" Criu "User and group ids of each thread; whether a process that isn't root is dumpable"
    Capabilities "capabilities" Criu "All five sets of each thread"
    Sandbox "sandbox" Criu "No-new-privileges, the seccomp mode and the number of filters"
    Limits "limits" Both "All sixteen resource limits, soft and hard"
    Scheduling "scheduling" Both "Policy, nice value, `oom_score_adj`, the personality of the first thread"
    Tuning "tuning" Dray "Pinned processors (the target must have them), I/O priority, timer slack, `coredump_filter`"
    Signals "signals" Criu "Which signals are blocked, ignored, caught and pending"
    Timers "timers" Both "POSIX timers with their clocks and signals; the clock and interval of a timerfd, and whether it is disarmed"
    Directories "directories" Criu "Working directory, root directory, umask"
    Terminals "terminal" Both "The controlling terminal, its foreground group, and the modes and size of open terminals"
    Mappings "mappings" Criu "Addresses, protection, file and offset; what `mlock` and `madvise` have set"
    Descriptors "descriptors" Criu "What each leads to, its flags and position; size and seals of deleted files and memfds"
    Owners "ownership" Both "Owner and mode of sockets, pipes and deleted files"
    Locks "locks" Both "POSIX locks, open file description locks, `flock`, leases"
    Events "events" Criu "What epoll, inotify and signalfd watch for; the count of an eventfd"
    UnreadEvents "inotify events" Dray "Unread events become one `IN_Q_OVERFLOW`, which tells the program to look again"
    Sockets "sockets" Both "Kind, addresses, the file of a Unix socket (also if it was renamed or linked), the other end, the backlog of a listener"
    Queues "queues" Both "How much waits in pipes, Unix sockets and TCP connections with others; whether the input has ended; urgent data, which is never carried. The unread error of a TCP connection becomes `ECONNRESET`"
    SocketOptions "socket options" Both "About a hundred options of sockets, IP, IPv6, TCP, UDP and netlink, with congestion control"
    Multicast "multicast groups" Dray "The groups of each socket, with their lists of sources"
    Peers "peer credentials" Dray "`SO_PEERCRED` of Unix connections, and what a listener's later clients are told"
    Namespaces "namespaces" Both "Host name; mounts with their flags; System V objects; links in `/dev`. Other new files there and POSIX message queues are never carried"
}

/// What is carried without being compared, and why.
const TRUSTED: &[(&str, &str)] = &[
    (
        "The contents of memory, files and queues",
        "Reading them twice would make the freeze as long as the task is large. [`verify: contents`](#verifying-contents) does that for memory, files and volumes",
    ),
    (
        "Registers, the addresses of signal handlers and stacks, robust futexes, the rules of seccomp and socket filters",
        "CRIU carries them. Only a tracer or the thread itself can read most of them",
    ),
    (
        "Secure bits, subreapers, the signal at the parent's death, owners for `SIGIO`",
        "CRIU carries them. `/proc` doesn't show them",
    ),
    ("The clocks, and when timers expire next", "CRIU carries them. They advance between the two looks"),
];

/// What a program isn't offered, because a move can't carry it safely. The calls answer `ENOSYS`, as an older kernel does.
const NOT_OFFERED: &[(&str, &str)] = &[
    ("Landlock", "`landlock_create_ruleset`, `landlock_add_rule`, `landlock_restrict_self`"),
    ("Sealed mappings and protection keys", "`mseal`, `pkey_alloc`, `pkey_free`, `pkey_mprotect`"),
    (
        "Other restrictions that a thread puts on itself",
        "`PR_SET_MDWE`, `PR_SET_SYSCALL_USER_DISPATCH`, `PR_SET_TSC`",
    ),
    ("dnotify, which inotify has replaced", "`F_NOTIFY`"),
    (
        "Restartable sequences, which would lead [out of the sandbox](security.md#while-it-is-moved-or-saved). glibc needs none; TCMalloc falls back to a cache for each thread",
        "`rseq`",
    ),
];

/// What a move changes, and how.
const CHANGES: &[(&str, &str)] = &[
    (
        "Calls that wait, such as `nanosleep`, `poll`, `epoll_wait` or a long `write`",
        "They may return early, as after a signal: with `EINTR`, or with a part done. An undone move and a checkpoint do that, too",
    ),
    (
        "The next process id; a stopped child",
        "Free ids are used again from the lowest on. A parent hears once more that its child has stopped",
    ),
    (
        "A program or mapped file with several hard links",
        "`/proc/PID/exe` and `maps` may show another of its names",
    ),
    ("`SO_RCVTIMEO`, `SO_SNDTIMEO`", "They are rounded up to the ticks of the target's kernel"),
    (
        "What inotify reports",
        "A watch loses `IN_EXCL_UNLINK`. It may also report the temporary names of restored sockets and deleted files",
    ),
    ("A file made with `O_TMPFILE`", "It keeps its contents, but `linkat` can't give it a name any more"),
    ("An empty Unix datagram that waits behind others", "It is lost, with those that follow it"),
    (
        "The sandbox of a task whose source has fewer restrictions",
        "It gets the target's seccomp filter and hidden paths, too",
    ),
    (
        "Processor time, start time, and counters such as those of `getrusage`",
        "They begin anew. No call sets them",
    ),
    (
        "Inode and device numbers outside of volumes; the `ctime` and directory order of such files",
        "They are the target's. In a volume they stay. A directory that is half read may skip or repeat names",
    ),
    ("What belongs to the machine: kernel, processors, NUMA policies, boot id", "They are the target's"),
    ("Hard limits above those of the target's agent", "They are lowered to those"),
    (
        "Unread and half-written UDP datagrams; errors in UDP sockets, and behind unread data",
        "They are lost. Dray first tries to freeze at a moment without datagrams",
    ),
    (
        "A terminal's half-typed line, unread input of the container's own terminal, `TIOCEXCL`",
        "They are lost",
    ),
    ("What TCP has learnt of the path", "Congestion window and round-trip time are measured anew"),
    (
        "Unix connections from before the move",
        "They lose the listener's name. `SO_PEERGROUPS` and `SO_PEERPIDFD` may answer `EPERM`. A peer that has ended is process 0",
    ),
    (
        "Sockets that are on their way through another socket",
        "They keep only what CRIU carries, and name root as their peer",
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
    /// All rows.
    pub fn all() -> impl Iterator<Item = Self> {
        COMPARED.iter().map(|row| row.0)
    }
}

/// The word with which a message about a difference begins.
impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(COMPARED[*self as usize].1)
    }
}

/// The whole table in Markdown.
#[must_use]
pub fn markdown() -> String {
    let mut text =
        "### Carried and compared\n\n| name in a message | what | carried by |\n| --- | --- | --- |\n"
            .to_owned();
    for (_, name, carrier, what) in COMPARED {
        let carrier = match carrier {
            Carrier::Criu => "CRIU",
            Carrier::Dray => "Dray",
            Carrier::Both => "CRIU and Dray",
        };
        text += &format!("| {name} | {what} | {carrier} |\n");
    }
    for (title, column, rows) in [
        ("Carried, but not compared", "why not", TRUSTED),
        ("Not offered", "the calls that answer `ENOSYS`", NOT_OFFERED),
        ("What a move changes", "how", CHANGES),
    ] {
        text += &format!("\n### {title}\n\n| what | {column} |\n| --- | --- |\n");
        text.extend(rows.iter().map(|(what, how)| format!("| {what} | {how} |\n")));
    }
    text
}

#[cfg(test)]
mod tests {
    const BEGIN: &str = "<!-- Made from node-agent/checkpoint/src/verify/table.rs: change it there. -->\n";
    const END: &str = "<!-- End of what is made. -->";

    #[test]
    fn the_documentation_has_this_table() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/compatibility.md");
        let page = std::fs::read_to_string(path).unwrap();
        let (before, after) = (page.split_once(BEGIN).unwrap().0, page.split_once(END).unwrap().1);
        let wanted = format!("{before}{BEGIN}\n{}\n{END}{after}", super::markdown());
        if std::env::var_os("UPDATE_DOCS").is_some() {
            return std::fs::write(path, wanted).unwrap();
        }
        assert!(page == wanted, "docs/compatibility.md is out of date: run this test with UPDATE_DOCS=1");
    }
}
