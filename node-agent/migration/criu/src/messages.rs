//! The messages of CRIU's images, with the fields that Dray reads or changes. Each type names its
//! counterpart in CRIU's `images/*.proto`.
//!
//! These are not prost messages, because prost drops the fields that it doesn't know, and accepts
//! encodings that CRIU reads differently. Each type is a view of a [`RawMessage`], which keeps all
//! fields and parses one only when it is read.
//!
//! # Errors
//! A getter fails if its field has the wrong type, is too large, or is duplicated without being
//! `repeated`. A missing `required` field is an error too, except for a number, which reads as
//! zero, as it does in CRIU.

mod declare;

use std::path::Path;

use declare::{accessors, messages};

use crate::wire::{MalformedMessage, Message, RawMessage};

/// The [`Task::state`] of a zombie.
pub const ZOMBIE: u32 = 2;

/// The bits of [`Mapping::status`].
pub mod mapping_status {
    pub const VDSO: u32 = 1 << 3;
    pub const PRIVATE_FILE: u32 = 1 << 6;
    pub const MEMFD: u32 = 1 << 14;
}

/// The values of [`FileEntry::kind`] and [`Descriptor::kind`].
pub mod file_kind {
    pub const REGULAR: u32 = 1;
    pub const PIPE: u32 = 2;
    pub const FIFO: u32 = 3;
    pub const INET_SOCKET: u32 = 4;
    pub const UNIX_SOCKET: u32 = 5;
    pub const EVENTFD: u32 = 6;
    pub const EPOLL: u32 = 7;
    pub const INOTIFY: u32 = 8;
    pub const SIGNALFD: u32 = 9;
    pub const PACKET_SOCKET: u32 = 10;
    pub const TERMINAL: u32 = 11;
    pub const NETLINK_SOCKET: u32 = 13;
    pub const NAMESPACE: u32 = 14;
    pub const TIMERFD: u32 = 17;
    pub const MEMFD: u32 = 18;
    pub const PIDFD: u32 = 20;
}

/// The values of [`Remap::kind`].
pub mod remap_kind {
    /// The deleted file is restored from another hard link to it.
    pub const LINKED: u32 = 0;
    /// The deleted file is recreated from a copy in the images.
    pub const GHOST: u32 = 1;
}

// Processes and threads
messages! {
    /// `inventory_entry`: how the dump was made.
    Inventory<'a> {
        required version: u32 = 1;
        /// The namespaces of the CRIU process that made the dump.
        required criu_namespaces, set_criu_namespaces: NamespaceIds<'a> = 3;
        required names_images_by_id: u32 = 4;
        required network_lock: u32 = 11;
        optional plugins: &[u8] = 12;
    }

    /// `pstree_entry`. Parents are listed before their children.
    Process<'a> {
        required pid, set_pid: u32 = 1;
        required parent, set_parent: u32 = 2;
        required group, set_group: u32 = 3;
        required session, set_session: u32 = 4;
        repeated threads: u32 = 5;
    }

    /// `core_entry`: one thread.
    Core<'a> {
        /// A zombie has none.
        optional registers, set_registers: Registers<'a> = 2;
        /// Only the main thread has this field.
        required task, set_task: Task<'a> = 3;
        required thread, set_thread: Thread<'a> = 5;
    }

    /// `task_core_entry`: what the threads of a process share.
    Task<'a> {
        required state: u32 = 1;
        required exit_status: u32 = 2;
        required timers, set_timers: Timers<'a> = 7;
        required limits: Limits<'a> = 8;
        optional pending_signals: SignalQueue<'a> = 10;
        /// CRIU prefers the legacy fields to those of [`Thread`].
        optional legacy_seccomp_mode: u64 = 11;
        optional legacy_seccomp_filter: u64 = 12;
    }

    /// `task_timers_entry`.
    Timers<'a> {
        required real, set_real: IntervalTimer<'a> = 1;
        editable posix, edit_posix: PosixTimer<'a> = 4;
    }

    /// `itimer_entry`.
    IntervalTimer<'a> {
        required seconds_left: u64 = 3;
        required microseconds_left, set_microseconds_left: u64 = 4;
    }

    /// `posix_timer_entry`.
    PosixTimer<'a> {
        required id: u32 = 1;
        required seconds_left: u64 = 9;
        required nanoseconds_left, set_nanoseconds_left: u64 = 10;
    }

    /// `signal_queue_entry`.
    SignalQueue<'a> {
        repeated signals: QueuedSignal<'a> = 1;
    }

    /// `siginfo_entry`.
    QueuedSignal<'a> {
        /// A `siginfo_t`.
        required info: &[u8] = 1;
    }

    /// `task_rlimits_entry`.
    Limits<'a> {
        /// In the order of the `RLIMIT_*` numbers.
        repeated all: Limit<'a> = 1;
    }

    /// `rlimit_entry`.
    Limit<'a> {
        required hard: u64 = 2;
    }

    /// `thread_core_entry`.
    Thread<'a> {
        required parent_death_signal, set_parent_death_signal: u32 = 8;
        optional pending_signals: SignalQueue<'a> = 9;
        required credentials: Credentials<'a> = 10;
        required seccomp_mode: u32 = 11;
        /// The index of the thread's oldest filter in [`Seccomp::filters`].
        required seccomp_filter: u32 = 12;
        optional rseq: Rseq<'a> = 15;
    }

    /// `rseq_entry`.
    Rseq<'a> {
        required address: u64 = 1;
    }

    /// `creds_entry`. A capability set is a list of 32-bit words, lowest first.
    Credentials<'a> {
        required uid: u32 = 1;
        required gid: u32 = 2;
        required effective_uid: u32 = 3;
        required effective_gid: u32 = 4;
        required saved_uid: u32 = 5;
        required saved_gid: u32 = 6;
        required filesystem_uid: u32 = 7;
        required filesystem_gid: u32 = 8;
        repeated inheritable_capabilities: u32 = 9;
        repeated permitted_capabilities: u32 = 10;
        repeated effective_capabilities: u32 = 11;
        repeated bounding_capabilities: u32 = 12;
        repeated groups: u32 = 14;
        required no_new_privileges: u32 = 18;
        repeated ambient_capabilities: u32 = 19;
    }

    /// `thread_info_x86`.
    Registers<'a> {
        required general: GeneralRegisters<'a> = 2;
        required fpu, set_fpu: FpuRegisters<'a> = 3;
    }

    /// `user_x86_regs_entry`.
    GeneralRegisters<'a> {
        required instruction_pointer: u64 = 17;
    }

    /// `user_x86_fpregs_entry`.
    FpuRegisters<'a> {
        optional xsave, set_xsave: Xsave<'a> = 13;
    }

    /// `user_x86_xsave_entry`: the registers of AVX (YMM) and of AVX-512 (opmask and ZMM).
    Xsave<'a> {
        repeated ymm_upper_halves: u64 = 2;
        repeated opmasks: u64 = 5;
        repeated zmm_upper_halves: u64 = 6;
        repeated zmm_16_to_31: u64 = 7;
    }

    /// `seccomp_entry`: the filters of all threads.
    Seccomp<'a> {
        repeated filters, set_filters: SeccompFilter<'a> = 1;
    }

    /// `seccomp_filter`.
    SeccompFilter<'a> {
        required program, set_program: &[u8] = 1;
        /// The index of the filter that was installed after this one.
        optional next, set_next: u32 = 2;
        required flags, set_flags: u32 = 3;
    }
}

// Memory
messages! {
    /// `mm_entry`: the address space of a process.
    Memory<'a> {
        required executable_id, set_executable_id: u32 = 12;
        editable mappings, edit_mappings: Mapping<'a> = 14;
    }

    /// `vma_entry`.
    Mapping<'a> {
        required start: u64 = 1;
        required end: u64 = 2;
        required offset: u64 = 3;
        required file_id, set_file_id: u64 = 4;
        required status, set_status: u32 = 7;
    }

    /// `pagemap_head`, which precedes the [`PageRun`]s of a process.
    PagemapHead<'a> {
        /// The number in the name of the `pages` image.
        required pages_id: u32 = 1;
    }

    /// `pagemap_entry`: adjacent pages.
    PageRun<'a> {
        required start: u64 = 1;
        required legacy_count: u64 = 2;
        optional flags: u32 = 4;
        optional count: u64 = 5;
    }
}

// Namespaces, mounts and cgroups
messages! {
    /// `task_kobj_ids_entry`. Processes with the same ID share that namespace.
    NamespaceIds<'a> {
        optional pid: u32 = 5;
        optional network, set_network: u32 = 6;
        optional ipc: u32 = 7;
        optional uts: u32 = 8;
        optional mount: u32 = 9;
        optional user: u32 = 10;
        optional time: u32 = 12;
    }

    /// `userns_entry`.
    UserNamespace<'a> {
        editable uid_map, edit_uid_map: IdExtent<'a> = 1;
        editable gid_map, edit_gid_map: IdExtent<'a> = 2;
    }

    /// `uid_gid_extent`: one line of an ID map.
    IdExtent<'a> {
        required first: u32 = 1;
        required first_on_host, set_first_on_host: u32 = 2;
        required count: u32 = 3;
    }

    /// `mnt_entry`.
    Mount<'a> {
        required kind, set_kind: u32 = 1;
        required id, set_id: u32 = 2;
        required device, set_device: u32 = 3;
        required parent_id, set_parent_id: u32 = 4;
        required flags, set_flags: u64 = 5;
        /// The directory of the filesystem that is mounted.
        required root, set_root: &Path = 6;
        required point, set_point: &Path = 7;
        required peer_group: u32 = 10;
        required master_group: u32 = 11;
        required uses_plugin: u32 = 12;
        required legacy_is_external: u32 = 13;
        required has_internal_sharing: u32 = 15;
        required is_source_deleted: u32 = 16;
        optional superblock_flags: u64 = 17;
        /// The name under which the restore is given the mount's source.
        optional external_key, set_external_key: &[u8] = 18;
    }

    /// `cgroup_entry`.
    Cgroups<'a> {
        repeated sets, set_sets: CgroupSet<'a> = 1;
    }

    /// `cg_set_entry`: the cgroups that a thread is in.
    CgroupSet<'a> {
        required id, set_id: u32 = 1;
    }
}

// Open files
messages! {
    /// `fdinfo_entry`.
    Descriptor<'a> {
        required file_id: u32 = 1;
        required kind, set_kind: u32 = 3;
    }

    /// `file_entry`: an open file. Of the nested messages, it has the one for its kind.
    FileEntry<'a> {
        required kind, set_kind: u32 = 1;
        required id, set_id: u32 = 2;
        required regular, set_regular: RegularFile<'a> = 3;
        required inet_socket: InetSocket<'a> = 4;
        required inotify: Inotify<'a> = 13;
        required unix_socket, set_unix_socket: UnixSocket<'a> = 16;
        required terminal, set_terminal: TerminalFile<'a> = 19;
        optional memfd, set_memfd: MemfdFile<'a> = 20;
    }

    /// `reg_file_entry`: a file that is opened by its path.
    RegularFile<'a> {
        required id, set_id: u32 = 1;
        required flags, set_flags: u32 = 2;
        required offset, set_offset: u64 = 3;
        required owner, set_owner: FileOwner<'a> = 5;
        required path, set_path: &Path = 6;
        /// A `sint32`, whose lowest bit is its sign.
        optional zigzag_mount_id: u32 = 7;
        /// If set, `path` is the key of a descriptor that CRIU inherits.
        required is_external, set_is_external: u32 = 9;
    }

    /// `fown_entry`: who gets a file's `SIGIO` (`F_SETOWN`).
    FileOwner<'a> {
        required uid, set_uid: u32 = 1;
        required effective_uid, set_effective_uid: u32 = 2;
        required signal, set_signal: u32 = 3;
        required pid_type, set_pid_type: u32 = 4;
        required pid, set_pid: u32 = 5;
    }

    /// `inet_sk_entry`.
    InetSocket<'a> {
        required socket_type: u32 = 4;
    }

    /// `unix_sk_entry`.
    UnixSocket<'a> {
        required inode: u64 = 2;
        required name: &[u8] = 11;
        /// The directory that a relative `name` starts from.
        optional directory: &Path = 14;
        optional is_deleted, set_is_deleted: u32 = 15;
    }

    /// `inotify_file_entry`.
    Inotify<'a> {
        repeated watches: InotifyWatch<'a> = 5;
    }

    /// `inotify_wd_entry`.
    InotifyWatch<'a> {
        required handle: FileHandle<'a> = 7;
    }

    /// `fh_entry`.
    FileHandle<'a> {
        optional path: &Path = 4;
    }

    /// `tty_file_entry`.
    TerminalFile<'a> {
        required flags: u32 = 3;
        required owner: FileOwner<'a> = 4;
        /// The [`RegularFile`] that holds the terminal's path.
        optional regular_id, set_regular_id: u32 = 6;
    }

    /// `tty_info_entry`.
    TerminalInfo<'a> {
        /// Twice the index under `/dev/pts`, plus one for the master side.
        required id: u32 = 1;
        required session, set_session: u32 = 6;
        required foreground_group, set_foreground_group: u32 = 7;
    }

    /// `memfd_file_entry`.
    MemfdFile<'a> {
        required id: u32 = 1;
        required flags: u32 = 2;
        required offset: u64 = 3;
        required owner: FileOwner<'a> = 4;
        required inode_id: u64 = 5;
    }

    /// `memfd_inode_entry`.
    MemfdInode<'a> {
        required uid: u32 = 2;
        required gid: u32 = 3;
        required size: u64 = 4;
        required inode_number: u64 = 5;
        required seals: u32 = 6;
        required id: u64 = 7;
        optional huge_page_flags: u64 = 8;
        required mode: u32 = 9;
    }
}

// Deleted files
messages! {
    /// `remap_file_path_entry`: how a file that was deleted while open is restored.
    Remap<'a> {
        required file_id: u32 = 1;
        /// The ID of a [`RegularFile`], or the number of a [`GhostFile`].
        required stand_in, set_stand_in: u32 = 2;
        required kind, set_kind: u32 = 3;
    }

    /// `ghost_file_entry`, which precedes the copy of a deleted file.
    GhostFile<'a> {
        required uid: u32 = 1;
        required gid: u32 = 2;
        required mode: u32 = 3;
        /// In the kernel's encoding, which has the minor number in the low 20 bits.
        required device: u32 = 4;
        required inode: u64 = 5;
        required accessed: Time<'a> = 7;
        required modified: Time<'a> = 8;
        required has_chunks: u32 = 9;
        optional size: u64 = 10;
    }

    /// `timeval`.
    Time<'a> {
        required seconds: u64 = 1;
        required microseconds: u64 = 2;
    }
}

// Entries that say how much raw data follows them
messages! {
    /// `ghost_chunk_entry`.
    GhostChunk<'a> {
        required bytes: u64 = 1;
    }

    /// `pipe_data_entry`, `sk_packet_entry` or `ipc_msg`.
    QueuedData<'a> {
        required bytes: u32 = 2;
    }

    /// `ipc_sem_entry`.
    SemaphoreSet<'a> {
        required count: u32 = 2;
    }

    /// `ipc_msg_entry`.
    MessageQueue<'a> {
        required count: u32 = 3;
    }

    /// `ipc_shm_entry`.
    SharedMemory<'a> {
        /// If not set, the segment's memory follows.
        required is_in_pagemap: u32 = 3;
    }
}
