//! The default seccomp profile: an allowlist modeled on Docker's.
//!
//! The profile allows the syscalls used by ordinary applications, language runtimes and databases.
//! These fail with `EPERM`:
//! - mount and namespace changes (`mount`, `pivot_root`, `unshare`, `setns`), so a process cannot
//!   leave its namespaces or create new ones;
//! - changes to the host (`reboot`, `swapon`, clocks, modules, `kexec`, `acct`, `syslog`, quotas);
//! - interfaces with a large attack surface and a history of vulnerabilities (`bpf`, `userfaultfd`,
//!   `perf_event_open`, `keyctl` and the non-namespaced keyring, `fanotify_init`,
//!   `open_by_handle_at`);
//! - `io_uring`, which bypasses seccomp and cannot be checkpointed;
//! - sockets of address families not in [`ALLOWED_SOCKET_FAMILIES`].
//!
//! All other syscalls fail with `ENOSYS`, as on an older kernel, so C libraries fall back to older
//! ones. This deliberately includes `clone3`, whose flags are behind a pointer that a filter cannot
//! follow. The flags of its fallback, `clone`, are checked.
//!
//! Features whose state a migration would silently lose also fail with `ENOSYS`: Landlock, `mseal`,
//! protection keys, and (with `EINVAL`) some options of other calls
//! ([`reject_unmigratable_options`]). An application that requests such a sandbox must learn that
//! it has none. `rseq` also fails with `ENOSYS`, unless the workload asks for it ([`with_rseq`]).
//!
//! `ptrace` and `process_vm_*` are allowed, because inside a user namespace they reach only the
//! container's own processes.

use oci_spec::runtime::{
    LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompArgBuilder,
    LinuxSeccompOperator, LinuxSyscall,
};

/// Syscalls allowed on every architecture.
const COMMON: &str = "
    accept accept4 bind connect getpeername getsockname getsockopt listen recvfrom recvmmsg recvmsg
    sendmmsg sendmsg
    sendto setsockopt shutdown socketpair
    faccessat faccessat2 fchmodat fchmodat2 fchownat linkat mkdirat
    mknodat name_to_handle_at newfstatat openat
    openat2 readlinkat renameat renameat2 statx symlinkat unlinkat utimensat
    chdir chroot fchdir getcwd fchmod fchown fstat fstatfs statfs truncate ftruncate umask
    close close_range copy_file_range dup dup3 fadvise64 fallocate
    fdatasync flock fsync ioctl lseek memfd_create
    pipe2 pread64 preadv preadv2 pwrite64 pwritev pwritev2 read readahead readv sendfile splice sync
    sync_file_range
    syncfs tee vmsplice write writev getdents64
    fgetxattr flistxattr fremovexattr fsetxattr getxattr lgetxattr
    listxattr llistxattr lremovexattr lsetxattr
    removexattr setxattr
    epoll_create1 epoll_ctl epoll_pwait epoll_pwait2 eventfd2
    inotify_add_watch inotify_init1 inotify_rm_watch
    ppoll pselect6 signalfd4 timerfd_create timerfd_gettime timerfd_settime
    io_cancel io_destroy io_getevents io_pgetevents io_setup io_submit
    execve execveat exit exit_group kcmp kill pidfd_getfd pidfd_open
    pidfd_send_signal ptrace tgkill tkill wait4
    waitid process_madvise process_mrelease process_vm_readv process_vm_writev
    capget capset getegid geteuid getgid getgroups getpgid getpid getppid
    getresgid getresuid getsid gettid getuid
    setfsgid setfsuid setgid setgroups setpgid setregid setresgid setresuid setreuid setsid setuid
    getcpu getpriority getrlimit getrusage ioprio_get ioprio_set
    prlimit64 sched_getaffinity sched_getattr
    sched_get_priority_max sched_get_priority_min sched_getparam
    sched_getscheduler sched_rr_get_interval
    sched_setaffinity sched_setattr sched_setparam sched_setscheduler sched_yield setpriority
    setrlimit sysinfo times
    uname
    futex futex_requeue futex_wait futex_waitv futex_wake get_robust_list membarrier restart_syscall
    set_robust_list set_tid_address
    brk get_mempolicy madvise mbind memfd_secret mincore mlock mlock2
    mlockall mmap mprotect mremap msync munlock
    munlockall munmap remap_file_pages set_mempolicy set_mempolicy_home_node
    map_shadow_stack
    adjtimex clock_adjtime clock_getres clock_gettime clock_nanosleep
    getitimer gettimeofday nanosleep setitimer
    timer_create timer_delete timer_getoverrun timer_gettime timer_settime
    rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo
    rt_sigreturn rt_sigsuspend rt_sigtimedwait
    rt_tgsigqueueinfo sigaltstack
    mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedsend mq_unlink msgctl msgget msgrcv
    msgsnd semctl semget
    semop semtimedop shmat shmctl shmdt shmget
    getrandom seccomp
";

/// Allowed legacy syscalls, which newer architectures lack.
const LEGACY: &str = "
    access chmod chown creat lchown link lstat mkdir mknod open readlink rename rmdir stat symlink
    unlink utime utimes
    futimesat
    alarm dup2 epoll_create epoll_wait epoll_ctl_old epoll_wait_old eventfd fork getdents getpgrp
    get_thread_area inotify_init pause pipe poll select
    set_thread_area signalfd time uretprobe vfork
";

/// Syscalls that fail with `EPERM` on every architecture.
const FORBIDDEN: &str = "
    fsconfig fsmount fsopen fspick mount mount_setattr move_mount
    open_tree pivot_root setns umount2 unshare
    acct clock_settime delete_module finit_module init_module kexec_file_load kexec_load quotactl
    quotactl_fd reboot
    setdomainname sethostname settimeofday swapoff swapon syslog vhangup
    add_key bpf fanotify_init fanotify_mark keyctl migrate_pages move_pages open_by_handle_at
    perf_event_open request_key
    userfaultfd
    io_uring_enter io_uring_register io_uring_setup
";

/// x86-only syscalls that fail with `EPERM`.
const FORBIDDEN_LEGACY: &str = "ioperm iopl modify_ldt";

/// Harmless `personality` arguments: native Linux, its 32-bit and old-uname variants, and the query
/// for the current value.
const PERSONALITIES: [u32; 5] = [0x0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];

/// The `CLONE_NEW*` flags that `clone` can carry: mount, cgroup, UTS, IPC, user, PID and network
/// namespace.
const NAMESPACE_FLAGS: [u32; 7] =
    [0x2_0000, 0x200_0000, 0x400_0000, 0x800_0000, 0x1000_0000, 0x2000_0000, 0x4000_0000];

/// Allowed socket address families: `AF_UNIX`, `AF_INET`, `AF_INET6`, `AF_NETLINK` and `AF_PACKET`.
/// CRIU cannot migrate any others. Excluded are, among others, `AF_VSOCK`, which is not namespaced
/// and reaches the hypervisor, and `AF_ALG`, which let any user write to the page cache
/// (CVE-2026-31431).
const ALLOWED_SOCKET_FAMILIES: [u32; 5] = [1, 2, 10, 16, 17];

/// The options of `prctl` and the commands of `fcntl` that migration accounts for. Pre-restore's
/// `syscalls.txt` has their names.
#[rustfmt::skip]
const PRCTL_OPTIONS: [u32; 35] = [
    1, 2, 3, 4, 7, 8, 13, 15, 16, 21, 22, 23, 24, 25, 27, 28, 29, 30, 34, 35, 36, 37, 38, 39,
    40, 41, 42, 47, 52, 53, 66, 67, 68, 0x4155_5856, 0x5961_6d61,
];
const FCNTL_COMMANDS: [u32; 28] = [
    0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 15, 16, 17, 36, 37, 38, 1024, 1025, 1027, 1028, 1030,
    1031, 1032, 1033, 1034, 1035,
];

/// `SO_PASSRIGHTS`. The options after it, such as `SO_INQ`, can't be read back.
const LAST_SOCKET_OPTION: u32 = 83;
/// From `asm-generic/socket.h`.
const SO_ZEROCOPY: u32 = 60;

/// Blocked `arch_prctl` options, whose state a migration would lose: `ARCH_SET_CPUID`,
/// `ARCH_REQ_XCOMP_PERM` (AMX) and `ARCH_ENABLE_TAGGED_ADDR`.
const BLOCKED_ARCH_OPTIONS: [u32; 3] = [0x1012, 0x1023, 0x4002];

/// Builds the default seccomp profile.
#[must_use]
pub fn default_seccomp() -> LinuxSeccomp {
    let names = |lists: [&str; 2]| {
        lists.iter().flat_map(|list| list.split_whitespace()).map(str::to_owned).collect()
    };
    let mut syscalls = vec![
        allow(names([COMMON, LEGACY]), Vec::new()),
        forbid(names([FORBIDDEN, FORBIDDEN_LEGACY]), Vec::new()),
        // Allow these three syscalls in general. `reject_unmigratable_options` adds rules that
        // reject some of their options. Those take precedence, because the strictest matching rule
        // applies.
        allow(vec!["arch_prctl".into(), "fcntl".into(), "prctl".into()], Vec::new()),
    ];
    syscalls.extend(reject_unmigratable_options());
    syscalls.extend(allow_only_values("socket", &ALLOWED_SOCKET_FAMILIES));
    syscalls.extend(allow_only_values("socketpair", &ALLOWED_SOCKET_FAMILIES));
    syscalls.extend(allow_only_values("personality", &PERSONALITIES));
    syscalls.extend(allow_without_flags("clone", &NAMESPACE_FLAGS));

    let mut profile = LinuxSeccomp::default();
    profile.set_default_action(LinuxSeccompAction::ScmpActErrno);
    profile.set_default_errno_ret(Some(libc::ENOSYS.unsigned_abs()));
    profile.set_syscalls(Some(syscalls));

    profile
}

/// Whether a profile may let a process call rseq(2).
pub(crate) fn allows_rseq(profile: &LinuxSeccomp) -> bool {
    let rule = profile
        .syscalls()
        .iter()
        .flatten()
        .find(|rule| rule.names().iter().any(|name| name == "rseq"));
    rule.map_or(profile.default_action(), LinuxSyscall::action) == LinuxSeccompAction::ScmpActAllow
}

/// Adds rseq(2) to a profile. With it, a process can make the kernel jump into its own code from
/// anywhere, including from CRIU's injected code, which runs while seccomp is suspended.
pub(crate) fn with_rseq(mut profile: LinuxSeccomp) -> LinuxSeccomp {
    let rseq = allow(vec!["rseq".into()], Vec::new());
    profile
        .set_syscalls(Some(profile.syscalls().iter().flatten().cloned().chain([rseq]).collect()));
    profile
}

/// Makes pidfd_open(2) fail. systemd identifies a process by its pidfd's inode number, which a
/// migration changes, and would then ignore its services' watchdog messages. It falls back to PIDs,
/// but only if it seems to be out of files.
pub(crate) fn without_pidfds(mut profile: LinuxSeccomp) -> LinuxSeccomp {
    let rule = fail(libc::ENFILE, vec!["pidfd_open".into()], Vec::new());
    profile
        .set_syscalls(Some(profile.syscalls().iter().flatten().cloned().chain([rule]).collect()));
    profile
}

/// Builds rules that reject the options whose state a migration would lose. They fail as on a
/// kernel that lacks the option. With another error, systemd would refuse to start a service.
fn reject_unmigratable_options() -> Vec<LinuxSyscall> {
    use LinuxSeccompOperator::{ScmpCmpEq, ScmpCmpGt, ScmpCmpNe};

    // Turning transparent huge pages off or on is allowed, but not with further flags.
    let huge_pages_with_flags = vec![
        compare_arg(0, ScmpCmpEq, libc::PR_SET_THP_DISABLE.unsigned_abs()),
        compare_arg(2, ScmpCmpNe, 0),
    ];
    // Socket options after `LAST_SOCKET_OPTION` can't be read back, so a migration couldn't copy
    // them. The arguments of setsockopt(2) start with the socket, the level and the option.
    let unreadable_socket_option = vec![
        compare_arg(1, ScmpCmpEq, libc::SOL_SOCKET.unsigned_abs()),
        compare_arg(2, ScmpCmpGt, LAST_SOCKET_OPTION),
    ];
    // A migration would lose the notifications that a zero-copy send is complete, and their count.
    let zero_copy = vec![
        compare_arg(1, ScmpCmpEq, libc::SOL_SOCKET.unsigned_abs()),
        compare_arg(2, ScmpCmpEq, SO_ZEROCOPY),
    ];

    let mut rules = vec![
        // Reject each prctl(2) option (argument 0) and fcntl(2) command (argument 1) that isn't on
        // the lists of those that migration accounts for.
        fail(libc::EINVAL, vec!["prctl".into()], none_of(0, &PRCTL_OPTIONS)),
        fail(libc::EINVAL, vec!["prctl".into()], huge_pages_with_flags),
        fail(libc::EINVAL, vec!["fcntl".into()], none_of(1, &FCNTL_COMMANDS)),
        fail(libc::ENOPROTOOPT, vec!["setsockopt".into()], unreadable_socket_option),
        fail(libc::ENOPROTOOPT, vec!["setsockopt".into()], zero_copy),
    ];

    for option in BLOCKED_ARCH_OPTIONS {
        rules.push(fail(
            libc::EINVAL,
            vec!["arch_prctl".into()],
            vec![compare_arg(0, ScmpCmpEq, option)],
        ));
    }

    rules
}

/// Builds rules that allow `call` only if its first argument is one of `values`.
fn allow_only_values(call: &str, values: &[u32]) -> Vec<LinuxSyscall> {
    let equals = |value: &u32| {
        allow(vec![call.into()], vec![compare_arg(0, LinuxSeccompOperator::ScmpCmpEq, *value)])
    };
    let other = forbid(vec![call.into()], none_of(0, values));
    values.iter().map(equals).chain([other]).collect()
}

/// Builds the seccomp condition that a syscall's argument is none of `values`.
fn none_of(index: usize, values: &[u32]) -> Vec<LinuxSeccompArg> {
    values.iter().map(|value| compare_arg(index, LinuxSeccompOperator::ScmpCmpNe, *value)).collect()
}

/// Builds rules that allow `call` only if its first argument contains none of `flags`.
fn allow_without_flags(call: &str, flags: &[u32]) -> Vec<LinuxSyscall> {
    let masked =
        |mask, value| vec![arg(0, LinuxSeccompOperator::ScmpCmpMaskedEq, mask, Some(value))];
    let none = allow(vec![call.into()], masked(flags.iter().sum(), 0));
    let any = flags.iter().map(|flag| forbid(vec![call.into()], masked(*flag, *flag)));
    any.chain([none]).collect()
}

/// Builds a rule that allows the syscalls when all conditions hold.
fn allow(names: Vec<String>, conditions: Vec<LinuxSeccompArg>) -> LinuxSyscall {
    let mut rule = LinuxSyscall::default();
    rule.set_names(names);
    rule.set_action(LinuxSeccompAction::ScmpActAllow);
    rule.set_args(Some(conditions).filter(|conditions| !conditions.is_empty()));
    rule
}

/// Builds a rule that fails the syscalls with `EPERM` when all conditions hold.
fn forbid(names: Vec<String>, conditions: Vec<LinuxSeccompArg>) -> LinuxSyscall {
    fail(libc::EPERM, names, conditions)
}

fn fail(errno: i32, names: Vec<String>, conditions: Vec<LinuxSeccompArg>) -> LinuxSyscall {
    let mut rule = allow(names, conditions);
    rule.set_action(LinuxSeccompAction::ScmpActErrno);
    rule.set_errno_ret(Some(errno.unsigned_abs()));
    rule
}

/// Builds the condition that the syscall argument at `index` compares to `value` as `op` says.
fn compare_arg(index: usize, op: LinuxSeccompOperator, value: u32) -> LinuxSeccompArg {
    arg(index, op, value, None)
}

/// Builds a condition on the syscall argument at `index`. Only a masked one has `value_two`.
fn arg(
    index: usize,
    op: LinuxSeccompOperator,
    value: u32,
    value_two: Option<u32>,
) -> LinuxSeccompArg {
    let arg = LinuxSeccompArgBuilder::default().index(index).op(op).value(value);
    let arg = if let Some(second) = value_two { arg.value_two(second) } else { arg };
    arg.build().unwrap_or_else(|error| unreachable!("every field is set: {error}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn table_entries() -> impl Iterator<Item = &'static str> {
        let table = include_str!("../../../migration/prerestore/syscalls.txt");
        table.lines().filter(|line| !line.starts_with('#')).flat_map(str::split_whitespace)
    }

    #[test]
    fn pre_restore_accounts_for_every_allowed_option() {
        for (prefix, allowed) in [("PR_", &PRCTL_OPTIONS[..]), ("F_", &FCNTL_COMMANDS)] {
            let options =
                table_entries().filter_map(|entry| entry.strip_prefix(prefix)?.split_once('='));
            let listed: BTreeSet<u32> =
                options.map(|(_, number)| number.parse().unwrap()).collect();
            assert_eq!(Vec::from_iter(listed), allowed);
        }
    }

    #[test]
    fn pre_restore_accounts_for_every_allowed_call() {
        let listed: BTreeSet<_> = table_entries().filter(|entry| !entry.contains('=')).collect();

        let profile = default_seccomp();
        let allowing = profile
            .syscalls()
            .iter()
            .flatten()
            .filter(|rule| rule.action() == LinuxSeccompAction::ScmpActAllow);
        let allowed: BTreeSet<_> =
            allowing.flat_map(LinuxSyscall::names).map(String::as_str).collect();

        assert_eq!(&allowed ^ &listed, BTreeSet::new());
    }
}
