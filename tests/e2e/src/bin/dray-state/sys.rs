//! Safe wrappers for system calls that lack one. Each takes and returns plain values.
#![expect(unsafe_code, reason = "System V IPC, message queues and timers have no safe wrapper")]

use std::ffi::CStr;
use std::io;
use std::mem::{MaybeUninit, size_of};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

fn checked(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Takes ownership of the file descriptor that a system call returned.
fn owned(result: libc::c_int) -> io::Result<OwnedFd> {
    let fd = checked(result)?;
    // SAFETY: the system call just created the descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn duration(time: libc::timespec) -> Duration {
    Duration::new(time.tv_sec.cast_unsigned(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

fn timespec(time: Duration) -> libc::timespec {
    libc::timespec { tv_sec: time.as_secs().cast_signed(), tv_nsec: i64::from(time.subsec_nanos()) }
}

fn zeroed<T: Plain>() -> T {
    // SAFETY: all-zero bytes are a valid value of any `Plain` type.
    unsafe { MaybeUninit::zeroed().assume_init() }
}

/// A C struct that contains only integers and pointers.
///
/// # Safety
/// All-zero bytes must be a valid value of the type.
unsafe trait Plain {}
// SAFETY: contains only integers.
unsafe impl Plain for libc::timespec {}
// SAFETY: contains only integers.
unsafe impl Plain for libc::itimerspec {}
// SAFETY: contains only integers.
unsafe impl Plain for libc::itimerval {}
// SAFETY: contains only integers.
unsafe impl Plain for libc::signalfd_siginfo {}
// SAFETY: contains only integers and a union of an integer and a pointer.
unsafe impl Plain for libc::sigevent {}
// SAFETY: contains only integers.
unsafe impl Plain for libc::sigset_t {}
// SAFETY: contains only integers.
unsafe impl Plain for libc::mq_attr {}

/// Reads a clock with `clock_gettime`.
pub(crate) fn now(clock: libc::clockid_t) -> io::Result<Duration> {
    let mut time = zeroed::<libc::timespec>();
    // SAFETY: the kernel writes one timespec.
    checked(unsafe { libc::clock_gettime(clock, &raw mut time) })?;
    Ok(duration(time))
}

/// Creates a one-shot POSIX timer that sends `signal` once `after` has elapsed.
pub(crate) fn posix_timer(signal: libc::c_int, after: Duration) -> io::Result<libc::timer_t> {
    let mut event = zeroed::<libc::sigevent>();
    event.sigev_notify = libc::SIGEV_SIGNAL;
    event.sigev_signo = signal;

    let mut timer = std::ptr::null_mut();
    let mut setting = zeroed::<libc::itimerspec>();
    setting.it_value = timespec(after);

    // SAFETY: the kernel reads the event and writes the timer's id.
    checked(unsafe { libc::timer_create(libc::CLOCK_MONOTONIC, &raw mut event, &raw mut timer) })?;
    // SAFETY: the timer was just created; the kernel only reads `setting`.
    checked(unsafe { libc::timer_settime(timer, 0, &raw const setting, std::ptr::null_mut()) })?;
    Ok(timer)
}

/// Returns the time until a POSIX timer expires.
pub(crate) fn posix_timer_remaining(timer: libc::timer_t) -> io::Result<Duration> {
    let mut setting = zeroed::<libc::itimerspec>();
    // SAFETY: the kernel looks the timer up and writes the setting.
    checked(unsafe { libc::timer_gettime(timer, &raw mut setting) })?;
    Ok(duration(setting.it_value))
}

/// Arms `ITIMER_REAL`, rounding down to whole seconds.
pub(crate) fn set_interval_timer(after: Duration) -> io::Result<()> {
    let mut setting = zeroed::<libc::itimerval>();
    setting.it_value.tv_sec = after.as_secs().cast_signed();
    // SAFETY: the kernel reads the setting.
    checked(unsafe { libc::setitimer(libc::ITIMER_REAL, &raw const setting, std::ptr::null_mut()) })
        .map(drop)
}

/// Returns the time until `ITIMER_REAL` expires.
pub(crate) fn interval_timer_remaining() -> io::Result<Duration> {
    let mut setting = zeroed::<libc::itimerval>();
    // SAFETY: the kernel writes the setting.
    checked(unsafe { libc::getitimer(libc::ITIMER_REAL, &raw mut setting) })?;
    let micros = u32::try_from(setting.it_value.tv_usec).unwrap_or(0);
    Ok(Duration::new(setting.it_value.tv_sec.cast_unsigned(), micros * 1000))
}

/// Creates a timerfd that first expires after `after`, then every `interval` unless that is zero.
pub(crate) fn timerfd(after: Duration, interval: Duration) -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointers.
    let fd = owned(unsafe { libc::timerfd_create(libc::CLOCK_MONOTONIC, libc::TFD_NONBLOCK) })?;
    let setting = libc::itimerspec { it_interval: timespec(interval), it_value: timespec(after) };
    // SAFETY: the kernel reads the setting.
    checked(unsafe {
        libc::timerfd_settime(fd.as_raw_fd(), 0, &raw const setting, std::ptr::null_mut())
    })?;
    Ok(fd)
}

/// Returns the time until a timerfd expires.
pub(crate) fn timerfd_remaining(fd: BorrowedFd<'_>) -> io::Result<Duration> {
    let mut setting = zeroed::<libc::itimerspec>();
    // SAFETY: the kernel writes the setting.
    checked(unsafe { libc::timerfd_gettime(fd.as_raw_fd(), &raw mut setting) })?;
    Ok(duration(setting.it_value))
}

/// Creates a non-blocking eventfd.
pub(crate) fn eventfd(count: u32, flags: libc::c_int) -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointers.
    owned(unsafe { libc::eventfd(count, flags | libc::EFD_NONBLOCK) })
}

fn set_of(signal: libc::c_int) -> libc::sigset_t {
    let mut set = zeroed::<libc::sigset_t>();
    // SAFETY: `set` is a valid local variable.
    unsafe { libc::sigemptyset(&raw mut set) };
    // SAFETY: `set` is a valid local variable.
    unsafe { libc::sigaddset(&raw mut set, signal) };
    set
}

/// Blocks a signal in this thread.
pub(crate) fn block(signal: libc::c_int) -> io::Result<()> {
    let set = set_of(signal);
    // SAFETY: the kernel reads the set.
    checked(unsafe { libc::sigprocmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()) })
        .map(drop)
}

/// Creates a non-blocking signalfd for one signal.
pub(crate) fn signalfd(signal: libc::c_int) -> io::Result<OwnedFd> {
    let set = set_of(signal);
    // SAFETY: the kernel reads the set.
    owned(unsafe { libc::signalfd(-1, &raw const set, libc::SFD_NONBLOCK) })
}

/// Reads the next signal from a signalfd, and returns its value and the sender's PID.
pub(crate) fn next_signal(fd: BorrowedFd<'_>) -> io::Result<(libc::c_int, u32)> {
    let mut info = zeroed::<libc::signalfd_siginfo>();
    let length = size_of::<libc::signalfd_siginfo>();
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `info`.
    let read = unsafe { libc::read(fd.as_raw_fd(), (&raw mut info).cast(), length) };
    if read < 0 { Err(io::Error::last_os_error()) } else { Ok((info.ssi_int, info.ssi_pid)) }
}

/// Sends a signal with a value to this process.
pub(crate) fn queue_signal(signal: libc::c_int, value: usize) -> io::Result<()> {
    let value = libc::sigval { sival_ptr: std::ptr::without_provenance_mut(value) };
    // SAFETY: the value is used only as an integer and never dereferenced.
    checked(unsafe { libc::sigqueue(libc::getpid(), signal, value) }).map(drop)
}

/// Sends a signal to this process.
pub(crate) fn raise(signal: libc::c_int) -> io::Result<()> {
    // SAFETY: the call takes no pointers, and the caller has blocked the signal.
    checked(unsafe { libc::kill(libc::getpid(), signal) }).map(drop)
}

/// Whether a signal is pending.
pub(crate) fn is_pending(signal: libc::c_int) -> io::Result<bool> {
    let mut set = zeroed::<libc::sigset_t>();
    // SAFETY: the kernel writes the set.
    checked(unsafe { libc::sigpending(&raw mut set) })?;
    // SAFETY: `set` is a valid local variable.
    Ok(unsafe { libc::sigismember(&raw const set, signal) } == 1)
}

/// Creates an inotify instance that watches `dir` for `IN_CREATE`. Returns it and the watch
/// descriptor.
pub(crate) fn watch(dir: &CStr) -> io::Result<(OwnedFd, libc::c_int)> {
    // SAFETY: the call takes no pointers.
    let fd = owned(unsafe { libc::inotify_init1(libc::IN_NONBLOCK) })?;
    // SAFETY: the path is NUL-terminated.
    let number =
        checked(unsafe { libc::inotify_add_watch(fd.as_raw_fd(), dir.as_ptr(), libc::IN_CREATE) })?;
    Ok((fd, number))
}

/// Gets or creates the semaphore set for `key`, with mode 0600.
pub(crate) fn semget(key: libc::key_t, count: libc::c_int) -> io::Result<libc::c_int> {
    // SAFETY: the call takes no pointers.
    checked(unsafe { libc::semget(key, count, libc::IPC_CREAT | 0o600) })
}

/// Reads a semaphore's value with `semctl(GETVAL)`.
pub(crate) fn semaphore(set: libc::c_int, number: libc::c_int) -> io::Result<libc::c_int> {
    // SAFETY: this command has no fourth argument.
    checked(unsafe { libc::semctl(set, number, libc::GETVAL) })
}

/// Sets a semaphore's value with `semctl(SETVAL)`.
pub(crate) fn set_semaphore(
    set: libc::c_int,
    number: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
    // SAFETY: the fourth argument of `SETVAL` is an integer.
    checked(unsafe { libc::semctl(set, number, libc::SETVAL, value) }).map(drop)
}

/// Gets or creates the System V shared memory segment for `key`, `words` long, and attaches it for
/// the life of the process.
pub(crate) fn segment(
    key: libc::key_t,
    words: usize,
) -> io::Result<(libc::c_int, &'static [AtomicU64])> {
    // SAFETY: the call takes no pointers.
    let id =
        checked(unsafe { libc::shmget(key, words * size_of::<u64>(), libc::IPC_CREAT | 0o600) })?;
    // SAFETY: the kernel picks an unused address.
    let start = unsafe { libc::shmat(id, std::ptr::null(), 0) };
    if start.addr() == usize::MAX {
        return Err(io::Error::last_os_error());
    }

    // SAFETY: the segment is page-aligned, `words` long and initially zero; all access is atomic.
    Ok((id, unsafe { std::slice::from_raw_parts(start.cast(), words) }))
}

/// Temporarily attaches the segment for `key` a second time. Returns its ID if its contents equal
/// `here`.
pub(crate) fn reattach_and_compare(
    key: libc::key_t,
    here: &[AtomicU64],
) -> io::Result<Option<libc::c_int>> {
    let (id, again) = segment(key, here.len())?;
    let same =
        std::iter::zip(here, again).all(|(one, other)| one.load(Relaxed) == other.load(Relaxed));
    // SAFETY: the segment was just attached at this address, and `again` is not used afterwards.
    checked(unsafe { libc::shmdt(again.as_ptr().cast()) })?;
    Ok(same.then_some(id))
}

/// A System V message.
#[repr(C)]
struct Message {
    kind: libc::c_long,
    text: [u8; 64],
}

/// Gets or creates the System V message queue for `key`.
pub(crate) fn msgget(key: libc::key_t) -> io::Result<libc::c_int> {
    // SAFETY: the call takes no pointers.
    checked(unsafe { libc::msgget(key, libc::IPC_CREAT | 0o600) })
}

/// Sends a System V message of type `kind`.
pub(crate) fn send_message(
    queue: libc::c_int,
    kind: libc::c_long,
    text: [u8; 64],
) -> io::Result<()> {
    let message = Message { kind, text };
    // SAFETY: the kernel reads the type and `text.len()` bytes.
    checked(unsafe {
        libc::msgsnd(queue, (&raw const message).cast(), text.len(), libc::IPC_NOWAIT)
    })
    .map(drop)
}

/// Receives the first System V message of type `kind`.
pub(crate) fn receive_message(queue: libc::c_int, kind: libc::c_long) -> io::Result<[u8; 64]> {
    let mut message = Message { kind: 0, text: [0; 64] };
    // SAFETY: the kernel writes the type and at most `text.len()` bytes.
    let read = unsafe {
        libc::msgrcv(queue, (&raw mut message).cast(), message.text.len(), kind, libc::IPC_NOWAIT)
    };
    if read < 0 { Err(io::Error::last_os_error()) } else { Ok(message.text) }
}

/// Opens or creates a POSIX message queue for up to 8 messages of 64 bytes.
pub(crate) fn mq_open(name: &CStr) -> io::Result<OwnedFd> {
    let mut attributes = zeroed::<libc::mq_attr>();
    attributes.mq_maxmsg = 8;
    attributes.mq_msgsize = 64;
    let flags = libc::O_RDWR | libc::O_CREAT | libc::O_NONBLOCK;
    // SAFETY: the name is NUL-terminated; the kernel reads the attributes; on Linux, a queue handle
    // is a file descriptor.
    owned(unsafe { libc::mq_open(name.as_ptr(), flags, 0o600, &raw mut attributes) })
}

/// Returns a POSIX queue's capacity and current length, in messages.
pub(crate) fn mq_fill(queue: BorrowedFd<'_>) -> io::Result<(i64, i64)> {
    let mut attributes = zeroed::<libc::mq_attr>();
    // SAFETY: the kernel writes the attributes.
    checked(unsafe { libc::mq_getattr(queue.as_raw_fd(), &raw mut attributes) })?;
    Ok((attributes.mq_maxmsg, attributes.mq_curmsgs))
}

/// Sends a message with a priority.
pub(crate) fn mq_send(queue: BorrowedFd<'_>, text: &[u8], priority: u32) -> io::Result<()> {
    // SAFETY: the kernel reads `text.len()` bytes.
    checked(unsafe { libc::mq_send(queue.as_raw_fd(), text.as_ptr().cast(), text.len(), priority) })
        .map(drop)
}

/// Receives the highest-priority message, and returns it with its priority.
pub(crate) fn mq_receive(queue: BorrowedFd<'_>) -> io::Result<(Vec<u8>, u32)> {
    let mut text = vec![0; 64];
    let mut priority = 0;
    // SAFETY: the kernel writes the priority and at most `text.len()` bytes.
    let read = unsafe {
        libc::mq_receive(queue.as_raw_fd(), text.as_mut_ptr().cast(), text.len(), &raw mut priority)
    };
    let length = usize::try_from(read).map_err(|_| io::Error::last_os_error())?;
    text.truncate(length);

    Ok((text, priority))
}

/// Creates a memfd that allows sealing.
pub(crate) fn memfd(name: &CStr) -> io::Result<OwnedFd> {
    // SAFETY: the name is NUL-terminated.
    owned(unsafe { libc::memfd_create(name.as_ptr(), libc::MFD_ALLOW_SEALING) })
}

/// Adds seals to a memfd.
pub(crate) fn seal(fd: BorrowedFd<'_>, seals: libc::c_int) -> io::Result<()> {
    // SAFETY: the argument of `F_ADD_SEALS` is an integer.
    checked(unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_ADD_SEALS, seals) }).map(drop)
}

/// Returns a memfd's seals.
pub(crate) fn seals(fd: BorrowedFd<'_>) -> io::Result<libc::c_int> {
    // SAFETY: `F_GET_SEALS` takes no argument.
    checked(unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_GET_SEALS) })
}

/// Takes ownership of a file descriptor received via `SCM_RIGHTS`.
pub(crate) fn adopt(fd: libc::c_int) -> OwnedFd {
    // SAFETY: the kernel just installed the descriptor, so nothing else owns it.
    unsafe { OwnedFd::from_raw_fd(fd) }
}
