//! Acquires a file lock in another process by making it execute syscalls through ptrace.

use dray_process::inject::{InjectError, InjectionSession};

use super::{FileLock, LockAccess, LockKind};

/// Makes the tracee acquire `lock` through its descriptor `fd`. Fails instead of blocking if the
/// lock is contended.
pub(super) fn acquire(
    session: &mut InjectionSession,
    fd: i32,
    lock: FileLock,
) -> Result<(), InjectError> {
    let fd = fd.cast_unsigned().into();
    let lock_type = match lock.access {
        LockAccess::Read => libc::F_RDLCK,
        LockAccess::Write => libc::F_WRLCK,
    };
    let mut call_on_fd = |number, command: i32, argument| {
        session.syscall(number, [fd, command.cast_unsigned().into(), argument, 0, 0, 0]).map(drop)
    };

    match (lock.kind, lock.access) {
        (LockKind::Flock, LockAccess::Read) => {
            call_on_fd(libc::SYS_flock, libc::LOCK_SH | libc::LOCK_NB, 0)
        }
        (LockKind::Flock, LockAccess::Write) => {
            call_on_fd(libc::SYS_flock, libc::LOCK_EX | libc::LOCK_NB, 0)
        }
        (LockKind::Lease, _) => {
            call_on_fd(libc::SYS_fcntl, libc::F_SETLEASE, lock_type.cast_unsigned().into())
        }
        (LockKind::Posix, _) => acquire_range(session, fd, libc::F_SETLK, lock_type, lock),
        (LockKind::OpenFile, _) => acquire_range(session, fd, libc::F_OFD_SETLK, lock_type, lock),
    }
}

/// Makes the tracee acquire a byte-range lock with fcntl(2).
fn acquire_range(
    session: &mut InjectionSession,
    fd: u64,
    command: i32,
    access: i32,
    lock: FileLock,
) -> Result<(), InjectError> {
    // A length of zero locks up to the end of the file, even as it grows.
    let bytes = lock.last.map_or(0, |last| last + 1 - lock.start);
    // `struct flock`: `l_type` and `l_whence` (SEEK_SET) in the first word, then `l_start`, `l_len`
    // and a zero `l_pid`.
    let words = [access.cast_unsigned().into(), lock.start, bytes, 0];
    session.with_scratch_page(|session, page| {
        session.write(page, &words.map(u64::to_ne_bytes).concat())?;
        session
            .syscall(libc::SYS_fcntl, [fd, command.cast_unsigned().into(), page, 0, 0, 0])
            .map(drop)
    })
}
