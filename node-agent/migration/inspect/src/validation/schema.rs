//! The protobuf fields of CRIU's images that Dray knows, by their numbers in `images/*.proto` of
//! CRIU 4.2.1. Other architectures and the forbidden types of open files are left out.
//!
//! Before adding a field, read what CRIU's restore does with it, and validate it if necessary.

use std::ops::RangeInclusive;

/// The known fields of one type of protobuf message.
pub(super) struct Schema {
    /// The message's name in CRIU's source.
    pub(super) name: &'static str,
    fields: RangeInclusive<u32>,
    gaps: &'static [u32],
    nested: &'static [(u32, Schema)],
}

impl Schema {
    pub(super) fn knows(&self, field: u32) -> bool {
        self.fields.contains(&field) && !self.gaps.contains(&field)
    }

    /// Returns the schema of a field that holds a message.
    pub(super) fn of_field(&self, field: u32) -> Option<&Schema> {
        self.nested.iter().find(|(number, _)| *number == field).map(|(_, schema)| schema)
    }

    const fn except(self, gaps: &'static [u32]) -> Schema {
        Schema { gaps, ..self }
    }

    const fn nested(self, nested: &'static [(u32, Schema)]) -> Schema {
        Schema { nested, ..self }
    }
}

const fn message(name: &'static str, fields: RangeInclusive<u32>) -> Schema {
    Schema { name, fields, gaps: &[], nested: &[] }
}

// Processes

pub(super) const INVENTORY: Schema =
    message("inventory_entry", 1..=14).except(&[7]).nested(&[(3, TASK_KOBJ_IDS), (12, PLUGINS)]);
pub(super) const TASK_KOBJ_IDS: Schema = message("task_kobj_ids_entry", 1..=12);
const PLUGINS: Schema = message("plugins_entry", 12..=12);
pub(super) const PSTREE: Schema = message("pstree_entry", 1..=5);
pub(super) const CORE: Schema = message("core_entry", 1..=5).nested(&[
    (2, THREAD_INFO_X86),
    (3, TASK_CORE),
    (4, TASK_KOBJ_IDS),
    (5, THREAD_CORE),
]);
const THREAD_INFO_X86: Schema = message("thread_info_x86", 1..=4).nested(&[
    (2, USER_X86_REGS),
    (3, USER_X86_FPREGS),
    (4, USER_DESC_T),
]);
const USER_X86_REGS: Schema = message("user_x86_regs_entry", 1..=28);
const USER_X86_FPREGS: Schema =
    message("user_x86_fpregs_entry", 1..=13).except(&[12]).nested(&[(13, USER_X86_XSAVE)]);
const USER_X86_XSAVE: Schema = message("user_x86_xsave_entry", 1..=9).nested(&[(9, USER_X86_CET)]);
const USER_X86_CET: Schema = message("user_x86_cet_entry", 1..=2);
const USER_DESC_T: Schema = message("user_desc_t", 1..=10);
const TASK_CORE: Schema = message("task_core_entry", 1..=22).except(&[16, 17, 19]).nested(&[
    (7, TASK_TIMERS),
    (8, TASK_RLIMITS),
    (10, SIGNAL_QUEUE),
    (15, SA),
]);
const TASK_TIMERS: Schema = message("task_timers_entry", 1..=4).nested(&[
    (1, ITIMER),
    (2, ITIMER),
    (3, ITIMER),
    (4, POSIX_TIMER),
]);
const ITIMER: Schema = message("itimer_entry", 1..=4);
const POSIX_TIMER: Schema = message("posix_timer_entry", 1..=11);
const TASK_RLIMITS: Schema = message("task_rlimits_entry", 1..=1).nested(&[(1, RLIMIT)]);
const RLIMIT: Schema = message("rlimit_entry", 1..=2);
const SIGNAL_QUEUE: Schema = message("signal_queue_entry", 1..=1).nested(&[(1, SIGINFO)]);
const SIGINFO: Schema = message("siginfo_entry", 1..=1);
const SA: Schema = message("sa_entry", 1..=6);
const THREAD_CORE: Schema = message("thread_core_entry", 1..=16).nested(&[
    (7, THREAD_SAS),
    (9, SIGNAL_QUEUE),
    (10, CREDS),
    (15, RSEQ),
]);
const THREAD_SAS: Schema = message("thread_sas_entry", 1..=3);
const CREDS: Schema = message("creds_entry", 1..=19);
const RSEQ: Schema = message("rseq_entry", 1..=4);

// Memory

pub(super) const MM: Schema = message("mm_entry", 1..=17).nested(&[(14, VMA), (16, AIO_RING)]);
const VMA: Schema = message("vma_entry", 1..=10);
const AIO_RING: Schema = message("aio_ring_entry", 1..=3);
pub(super) const PAGEMAP_HEAD: Schema = message("pagemap_head", 1..=1);
pub(super) const PAGEMAP: Schema = message("pagemap_entry", 1..=5);

// Confinement and namespaces

pub(super) const FS: Schema = message("fs_entry", 1..=3);
pub(super) const SECCOMP: Schema = message("seccomp_entry", 1..=1).nested(&[(1, SECCOMP_FILTER)]);
const SECCOMP_FILTER: Schema = message("seccomp_filter", 1..=3);
/// The nested messages never reach CRIU: see `ImageDir::finish`.
pub(super) const CGROUP: Schema = message("cgroup_entry", 1..=2);
pub(super) const USERNS: Schema =
    message("userns_entry", 1..=2).nested(&[(1, UID_GID_EXTENT), (2, UID_GID_EXTENT)]);
const UID_GID_EXTENT: Schema = message("uid_gid_extent", 1..=3);
pub(super) const PIDNS: Schema = message("pidns_entry", 1..=1);
pub(super) const TIMENS: Schema =
    message("timens_entry", 1..=2).nested(&[(1, TIMESPEC), (2, TIMESPEC)]);
const TIMESPEC: Schema = message("timespec", 1..=2);
pub(super) const UTSNS: Schema = message("utsns_entry", 1..=2);
pub(super) const MNT: Schema = message("mnt_entry", 1..=18);

// System V IPC

pub(super) const IPC_VAR: Schema = message("ipc_var_entry", 1..=17);
pub(super) const IPC_SHM: Schema = message("ipc_shm_entry", 1..=4).nested(&[(1, IPC_DESC)]);
const IPC_DESC: Schema = message("ipc_desc_entry", 1..=7);
pub(super) const IPC_MSG_QUEUE: Schema = message("ipc_msg_entry", 1..=3).nested(&[(1, IPC_DESC)]);
pub(super) const IPC_MSG: Schema = message("ipc_msg", 1..=2);
pub(super) const IPC_SEM: Schema = message("ipc_sem_entry", 1..=2).nested(&[(1, IPC_DESC)]);

// Open files

pub(super) const FILE: Schema = message("file_entry", 1..=22).except(&[11, 14, 15, 21]).nested(&[
    (3, REG_FILE),
    (4, INET_SK),
    (5, NS_FILE),
    (6, PACKET_SOCK),
    (7, NETLINK_SK),
    (8, EVENTFD_FILE),
    (9, EVENTPOLL_FILE),
    (10, SIGNALFD),
    (12, TIMERFD),
    (13, INOTIFY_FILE),
    (16, UNIX_SK),
    (17, FIFO),
    (18, PIPE),
    (19, TTY_FILE),
    (20, MEMFD_FILE),
    (22, PIDFD),
]);
const REG_FILE: Schema = message("reg_file_entry", 1..=14).except(&[4]).nested(&[(5, FOWN)]);
const FOWN: Schema = message("fown_entry", 1..=5);
const INET_SK: Schema = message("inet_sk_entry", 1..=20).nested(&[
    (13, FOWN),
    (14, SK_OPTS),
    (16, IP_OPTS),
    (20, TCP_OPTS),
]);
const SK_OPTS: Schema = message("sk_opts_entry", 1..=25);
const IP_OPTS: Schema = message("ip_opts_entry", 1..=7).except(&[2, 3]).nested(&[(4, IP_OPTS_RAW)]);
const IP_OPTS_RAW: Schema = message("ip_opts_raw_entry", 1..=4);
const TCP_OPTS: Schema = message("tcp_opts_entry", 1..=5);
const NS_FILE: Schema = message("ns_file_entry", 1..=4);
const PACKET_SOCK: Schema = message("packet_sock_entry", 1..=20).nested(&[
    (6, FOWN),
    (7, SK_OPTS),
    (16, PACKET_MCLIST),
    (18, PACKET_RING),
    (19, PACKET_RING),
]);
const PACKET_MCLIST: Schema = message("packet_mclist", 1..=3);
const PACKET_RING: Schema = message("packet_ring", 1..=7);
const NETLINK_SK: Schema =
    message("netlink_sk_entry", 1..=13).except(&[5]).nested(&[(11, FOWN), (12, SK_OPTS)]);
const EVENTFD_FILE: Schema = message("eventfd_file_entry", 1..=4).nested(&[(3, FOWN)]);
const EVENTPOLL_FILE: Schema =
    message("eventpoll_file_entry", 1..=4).nested(&[(3, FOWN), (4, EVENTPOLL_TFD)]);
const EVENTPOLL_TFD: Schema = message("eventpoll_tfd_entry", 1..=7);
const SIGNALFD: Schema = message("signalfd_entry", 1..=4).nested(&[(3, FOWN)]);
const TIMERFD: Schema = message("timerfd_entry", 1..=10).nested(&[(3, FOWN)]);
const INOTIFY_FILE: Schema =
    message("inotify_file_entry", 1..=5).except(&[3]).nested(&[(4, FOWN), (5, INOTIFY_WD)]);
const INOTIFY_WD: Schema = message("inotify_wd_entry", 1..=7).nested(&[(7, FH)]);
const FH: Schema = message("fh_entry", 1..=5);
const UNIX_SK: Schema =
    message("unix_sk_entry", 1..=17).nested(&[(9, FOWN), (10, SK_OPTS), (13, FILE_PERMS)]);
const FILE_PERMS: Schema = message("file_perms_entry", 1..=3);
const FIFO: Schema = message("fifo_entry", 1..=3);
const PIPE: Schema = message("pipe_entry", 1..=4).nested(&[(4, FOWN)]);
const TTY_FILE: Schema = message("tty_file_entry", 1..=6).except(&[5]).nested(&[(4, FOWN)]);
const MEMFD_FILE: Schema = message("memfd_file_entry", 1..=5).nested(&[(4, FOWN)]);
const PIDFD: Schema = message("pidfd_entry", 1..=5).nested(&[(5, FOWN)]);
pub(super) const FDINFO: Schema = message("fdinfo_entry", 1..=5);
pub(super) const FILE_LOCK: Schema = message("file_lock_entry", 1..=6);

// The contents of files, pipes, sockets and terminals

pub(super) const REMAP_FILE_PATH: Schema = message("remap_file_path_entry", 1..=3);
pub(super) const GHOST_FILE: Schema =
    message("ghost_file_entry", 1..=11).nested(&[(7, TIMEVAL), (8, TIMEVAL)]);
const TIMEVAL: Schema = message("timeval", 1..=2);
pub(super) const GHOST_CHUNK: Schema = message("ghost_chunk_entry", 1..=2);
pub(super) const MEMFD_INODE: Schema = message("memfd_inode_entry", 1..=9);
pub(super) const PIPE_DATA: Schema = message("pipe_data_entry", 1..=3);
pub(super) const SK_PACKET: Schema =
    message("sk_packet_entry", 1..=4).except(&[3]).nested(&[(4, SCM)]);
const SCM: Schema = message("scm_entry", 1..=2);
pub(super) const TCP_STREAM: Schema = message("tcp_stream_entry", 1..=17);
pub(super) const TTY_INFO: Schema = message("tty_info_entry", 1..=15).nested(&[
    (9, TERMIOS),
    (10, TERMIOS),
    (11, WINSIZE),
    (12, TTY_PTY),
]);
const TERMIOS: Schema = message("termios_entry", 1..=8);
const WINSIZE: Schema = message("winsize_entry", 1..=4);
const TTY_PTY: Schema = message("tty_pty_entry", 1..=1);
pub(super) const TTY_DATA: Schema = message("tty_data_entry", 1..=2);
