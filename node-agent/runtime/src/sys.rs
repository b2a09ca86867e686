//! Every system call that no safe wrapper offers. Nothing else in this crate is unsafe.
#![expect(
    unsafe_code,
    reason = "clone3, fork and mount_setattr have no safe wrapper; this file is the one place"
)]

use std::ffi::CStr;
use std::io;
use std::mem::size_of;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use rustix::net::{AddressFamily, SocketType};
use seccompiler::BpfProgramRef;

/// What [`clone3`] should make.
#[derive(Debug, Default)]
pub(crate) struct CloneOptions<'a> {
    /// `CLONE_NEW*` flags, and `CLONE_PARENT`.
    pub namespaces: u64,
    /// A v2 cgroup directory the child is born into.
    pub cgroup: Option<BorrowedFd<'a>>,
}

/// Which side of a [`clone3`] we are on.
#[derive(Debug)]
pub(crate) enum Forked {
    /// The new process.
    Child,
    /// The old one: the child's pid, and a pidfd for it.
    Parent(i32, OwnedFd),
}

/// `struct clone_args`, clone3(2).
#[repr(C)]
#[derive(Default)]
struct CloneArgs {
    flags: u64,
    pidfd: u64,
    child_tid: u64,
    parent_tid: u64,
    exit_signal: u64,
    stack: u64,
    stack_size: u64,
    tls: u64,
    set_tid: u64,
    set_tid_size: u64,
    cgroup: u64,
}

const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

/// Forks with new namespaces. The caller must be single-threaded, as shim and exec processes are.
pub(crate) fn clone3(options: &CloneOptions<'_>) -> io::Result<Forked> {
    let mut pidfd: RawFd = -1;
    let into = options.cgroup.map_or(0, |_| CLONE_INTO_CGROUP);
    let args = CloneArgs {
        flags: options.namespaces | into | widen(libc::CLONE_PIDFD),
        pidfd: (&raw mut pidfd) as u64,
        // A sibling inherits the signal, and may not name one.
        exit_signal: if options.namespaces & widen(libc::CLONE_PARENT) == 0 {
            widen(libc::SIGCHLD)
        } else {
            0
        },
        cgroup: options.cgroup.map_or(0, |fd| widen(fd.as_raw_fd())),
        ..CloneArgs::default()
    };
    // SAFETY: `args` is a live clone_args of the size we name, `pidfd` a live i32. No stack and no CLONE_VM: the child
    // gets a copy of this memory, as after fork. The process has one thread (dispatch runs before any other is made),
    // so the copy holds no lock of a thread that isn't there.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of::<CloneArgs>()) };
    match i32::try_from(pid) {
        Ok(0) => Ok(Forked::Child),
        // SAFETY: clone3 returned a pid, so it stored a new file descriptor that nobody else owns.
        Ok(pid) if pid > 0 => Ok(Forked::Parent(pid, unsafe { OwnedFd::from_raw_fd(pidfd) })),
        _failed => Err(io::Error::last_os_error()),
    }
}

fn widen(value: i32) -> u64 {
    u64::from(value.cast_unsigned())
}

/// Ends this process at once: no destructors, no buffered output, for the child side of a fork.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: _exit never returns and touches no memory of ours.
    unsafe { libc::_exit(code) }
}

/// Closes every file descriptor but standard input, output, error and `kept`. It is for a forked child that is about to
/// enter a container, where a path such as `/proc/self/fd/5` leads to whatever is open.
///
/// Afterwards the child must not use or drop any other descriptor, and must end with an exec or [`exit_now`].
pub(crate) fn close_all_but(kept: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut kept: Vec<u32> = kept.iter().map(|fd| fd.as_raw_fd().cast_unsigned()).collect();
    kept.sort_unstable();
    let mut first = 3;
    for next in kept.into_iter().chain([u32::MAX]) {
        if first < next {
            // SAFETY: close_range takes three integers. What it closes belongs to values that this process, a fork, has
            // copies of; the caller promises neither to use nor to drop them.
            let rc = unsafe { libc::syscall(libc::SYS_close_range, first, next - 1, 0) };
            if rc != 0 {
                return Err(io::Error::last_os_error());
            }
        }
        first = first.max(next.saturating_add(1));
    }
    Ok(())
}

/// Sets every signal's action to the default, ignored ones included (they would survive an exec).
pub(crate) fn default_signal_actions() {
    for number in 1..=libc::SIGRTMAX() {
        // SAFETY: signal(2) with SIG_DFL installs no handler of ours. It fails for SIGKILL and SIGSTOP, which can't be
        // ignored anyway.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }
}

/// Lets a signal pass without effect on this process. Not by ignoring it, which our children would inherit: CRIU waits
/// for ever for a helper that it has sent a SIGTERM.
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
    /// New propagation type.
    pub propagation: u64,
    /// A user namespace's fd, with `MOUNT_ATTR_IDMAP`.
    pub userns_fd: u64,
}

/// How far a change of a mount goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// This mount.
    One,
    /// It and all mounts below it.
    Tree,
}

/// Changes the attributes of mounts.
pub(crate) fn mount_setattr(mount: BorrowedFd<'_>, attr: MountAttr, depth: Depth) -> io::Result<()> {
    const EMPTY: &CStr = c"";
    let flags = match depth {
        Depth::One => libc::AT_EMPTY_PATH,
        Depth::Tree => libc::AT_EMPTY_PATH | libc::AT_RECURSIVE,
    };
    // SAFETY: the path is a static C string, `attr` a live mount_attr of the size we name.
    let rc = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            EMPTY.as_ptr(),
            flags,
            &raw const attr,
            size_of::<MountAttr>(),
        )
    };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Installs a seccomp filter for this thread. Unlike the compiler crate's own function this leaves no-new-privileges
/// alone.
pub(crate) fn install_seccomp_filter(program: BpfProgramRef<'_>) -> io::Result<()> {
    let len = u16::try_from(program.len()).map_err(|_too_long| io::ErrorKind::InvalidInput)?;
    // Both types are the kernel's `struct sock_filter`.
    let filter = program.as_ptr().cast::<libc::sock_filter>().cast_mut();
    let program = libc::sock_fprog { len, filter };
    // SAFETY: the kernel copies `len` instructions from `filter`, which point into the caller's live slice, and writes
    // nothing.
    let rc =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program) };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Lets all threads share two heaps. By default there may be eight for each processor (mallopt(3)), each with unused
/// memory of its own. Call this before the first thread is started.
pub fn share_heaps() {
    // SAFETY: mallopt takes integers; it concerns only heaps that are made later.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 2) };
}

/// Gives unused memory of the heap back to the kernel.
pub fn trim_heap() {
    // SAFETY: malloc_trim takes an integer and keeps every live allocation where it is.
    unsafe { libc::malloc_trim(0) };
}

/// Takes over a file descriptor that this process inherited by its number (standard input of a re-exec).
pub(crate) fn take_stdin() -> io::Result<OwnedFd> {
    rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 3).map_err(io::Error::from)
}

/// Sends any signal, real-time ones too, to the process behind a pidfd.
pub(crate) fn send_signal(pidfd: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    let no_info = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: a null siginfo makes the kernel fill in one as kill(2) does; the other arguments are integers.
    let rc = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_raw_fd(), signal, no_info, 0) };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes a system call with one number, and returns only how it went.
#[cfg(test)]
pub(crate) fn try_call(call: libc::c_long, first: u64) -> io::Result<()> {
    // SAFETY: tests use it for calls that take numbers, and null pointers where they take one.
    let rc = unsafe { libc::syscall(call, first, 1, 0, std::ptr::null::<u8>()) };
    if rc >= 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Owns a file descriptor that a system call has just returned as a number.
pub(crate) fn own(fd: RawFd) -> OwnedFd {
    // SAFETY: callers pass a descriptor that the kernel has just made for them and that they hand over here.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// Brings a link of this process's network up or down (netdevice(7)).
pub(crate) fn set_link(name: &str, up: bool) -> io::Result<()> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    // SAFETY: the structure is plain numbers, and a union of such.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if name.len() >= request.ifr_name.len() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    for (to, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = byte.cast_signed();
    }
    let call = |what, request: &mut libc::ifreq| {
        // SAFETY: the request is what both calls take, and outlives them.
        let done = unsafe { libc::ioctl(socket.as_raw_fd(), what, &raw mut *request) };
        if done < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    call(libc::SIOCGIFFLAGS, &mut request)?;
    let flag = libc::c_short::try_from(libc::IFF_UP).map_err(io::Error::other)?;
    // SAFETY: the call before has written the flags.
    unsafe {
        let flags = &mut request.ifr_ifru.ifru_flags;
        *flags = if up { *flags | flag } else { *flags & !flag };
    }
    call(libc::SIOCSIFFLAGS, &mut request)
}
