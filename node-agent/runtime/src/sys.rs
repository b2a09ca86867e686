//! Syscalls that have no safe wrapper. This is the only unsafe code in the crate.
#![expect(
    unsafe_code,
    reason = "these system calls have no safe wrapper; this file is the one place"
)]

use std::io;
use std::mem::size_of;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::sched::{CloneFlags, clone};
use nix::unistd::Pid;
use rustix::net::{AddressFamily, SocketType};

/// Closes all file descriptors except stdio and `kept`. For a forked child about to enter a
/// container, where a path such as `/proc/self/fd/5` would expose any open descriptor.
///
/// Afterwards the child must not use or drop any other descriptor, and must end with an exec or
/// `exit_now`.
pub(crate) fn close_all_but(kept: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut kept: Vec<u32> = kept.iter().map(|fd| fd.as_raw_fd().cast_unsigned()).collect();
    kept.sort_unstable();
    let mut first = 3;
    for next in kept.into_iter().chain([u32::MAX]) {
        if first < next {
            // SAFETY: close_range takes three integers. The closed descriptors are owned by values
            // copied in the fork, which the caller promises neither to use nor to drop.
            Errno::result(unsafe { libc::syscall(libc::SYS_close_range, first, next - 1, 0) })?;
        }
        first = first.max(next.saturating_add(1));
    }

    Ok(())
}

/// Creates a child that exits at once, and keeps a new user namespace alive until it is reaped. It
/// shares the caller's memory and descriptors, which take a full node's agent 15 ms to copy.
pub(crate) fn exit_in_new_user_namespace() -> nix::Result<Pid> {
    let shared = CloneFlags::CLONE_VM | CloneFlags::CLONE_FILES | CloneFlags::CLONE_VFORK;
    let mut stack = vec![0; 64 << 10];

    // SAFETY: the child touches only its stack, which has room for a signal handler, and outlives
    // the child because CLONE_VFORK suspends this thread.
    unsafe {
        clone(Box::new(|| 0), &mut stack, shared | CloneFlags::CLONE_NEWUSER, Some(libc::SIGCHLD))
    }
}

/// Resets all signal actions to their defaults, including ignored signals, which would survive an
/// exec.
pub(crate) fn default_signal_actions() {
    for number in 1..=libc::SIGRTMAX() {
        // SAFETY: signal(2) with SIG_DFL installs no handler of ours. It fails for SIGKILL and
        // SIGSTOP, which can't be ignored anyway.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }
}

/// Installs a no-op handler, so that a signal does not kill this process. `SIG_IGN` would be
/// inherited by children, and CRIU would then wait forever for a helper that ignores its SIGTERM.
pub(crate) fn survive_signal(number: i32) {
    extern "C" fn nothing(_number: libc::c_int) {}
    let nothing: extern "C" fn(libc::c_int) = nothing;
    // SAFETY: the handler touches nothing, so it may run at any point.
    unsafe { libc::signal(number, nothing as libc::sighandler_t) };
}

/// `struct mount_attr`, mount_setattr(2).
#[repr(C)]
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct MountAttr {
    /// `MOUNT_ATTR_*` to set.
    pub set: u64,
    /// `MOUNT_ATTR_*` to clear.
    pub clear: u64,
    /// The mount's new propagation type, such as `MS_PRIVATE`.
    pub propagation: u64,
    /// A user namespace's fd, with `MOUNT_ATTR_IDMAP`.
    pub userns_fd: u64,
}

impl MountAttr {
    /// Sets the `MOUNT_ATTR_*` flags `set`, and changes nothing else.
    pub(crate) fn set(set: u64) -> Self {
        Self { set, ..Self::default() }
    }
}

/// Whether a mount attribute change is recursive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MountDepth {
    /// Only the given mount.
    One,
    /// The mount and all its submounts.
    Tree,
}

/// Changes the attributes of mounts.
pub(crate) fn mount_setattr(
    mount: BorrowedFd<'_>,
    attr: MountAttr,
    depth: MountDepth,
) -> io::Result<()> {
    let flags = match depth {
        MountDepth::One => libc::AT_EMPTY_PATH,
        MountDepth::Tree => libc::AT_EMPTY_PATH | libc::AT_RECURSIVE,
    };
    let fd = mount.as_raw_fd();
    let path = c"".as_ptr();
    let size = size_of::<MountAttr>();

    // SAFETY: the path is a static C string, `attr` a live mount_attr of the size we name.
    let rc =
        unsafe { libc::syscall(libc::SYS_mount_setattr, fd, path, flags, &raw const attr, size) };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Installs a seccomp filter for this thread. Does not set no-new-privileges.
pub(crate) fn install_seccomp_filter(program: &[libc::sock_filter]) -> io::Result<()> {
    let len = u16::try_from(program.len()).map_err(|_too_long| io::ErrorKind::InvalidInput)?;
    let program = libc::sock_fprog { len, filter: program.as_ptr().cast_mut() };
    // SAFETY: the kernel copies `len` instructions from `filter`, which point into the caller's
    // live slice, and writes nothing.
    let rc = unsafe {
        libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program)
    };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Limits glibc malloc to two arenas. The default is up to eight per CPU (mallopt(3)), each
/// retaining unused memory. Call this before spawning threads.
pub fn limit_malloc_arenas() {
    // SAFETY: mallopt takes integers and affects only arenas created later.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 2) };
}

/// Returns unused heap memory to the kernel.
pub fn trim_heap() {
    // SAFETY: malloc_trim takes an integer and keeps every live allocation where it is.
    unsafe { libc::malloc_trim(0) };
}

/// Duplicates stdin into an owned descriptor. Re-execed processes receive their control socket as
/// stdin.
pub(crate) fn take_stdin() -> io::Result<OwnedFd> {
    rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 3).map_err(io::Error::from)
}

/// Sends a signal to the process referenced by a pidfd. Supports real-time signals.
pub(crate) fn send_signal(pidfd: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    let no_info = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: a null siginfo makes the kernel fill in one as kill(2) does; the other arguments are
    // integers.
    let rc = unsafe {
        libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_raw_fd(), signal, no_info, 0)
    };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Invokes syscall `call` with the first argument `first`, and returns only success or the errno.
#[cfg(test)]
pub(crate) fn try_call(call: libc::c_long, first: u64) -> io::Result<()> {
    // SAFETY: tests use this only for syscalls whose arguments are integers or null pointers.
    let rc = unsafe { libc::syscall(call, first, 1, 0, std::ptr::null::<u8>()) };
    if rc >= 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Takes ownership of a raw descriptor that a syscall has just returned.
pub(crate) fn own(fd: RawFd) -> OwnedFd {
    // SAFETY: callers pass a descriptor that the kernel just created for them, and give up its
    // ownership.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// Sets a network interface in this process's network namespace up or down (netdevice(7)).
pub(crate) fn set_link(name: &str, up: bool) -> io::Result<()> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    // SAFETY: `ifreq` contains only integers and a union of plain data, so all zeros is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if name.len() >= request.ifr_name.len() {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    for (to, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = byte.cast_signed();
    }

    let call = |what, request: &mut libc::ifreq| {
        // SAFETY: both ioctls take an `ifreq`, and `request` outlives the call.
        let done = unsafe { libc::ioctl(socket.as_raw_fd(), what, &raw mut *request) };
        if done < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    call(libc::SIOCGIFFLAGS, &mut request)?;

    let flag = libc::c_short::try_from(libc::IFF_UP).map_err(io::Error::other)?;
    // SAFETY: SIOCGIFFLAGS has just initialized the union's flags field.
    unsafe {
        let flags = &mut request.ifr_ifru.ifru_flags;
        *flags = if up { *flags | flag } else { *flags & !flag };
    }

    call(libc::SIOCSIFFLAGS, &mut request)
}
