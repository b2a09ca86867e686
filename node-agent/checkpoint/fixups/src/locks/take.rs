//! Acquires a file lock in another process through syscall injection.

use super::{Access, Kind, Lock};
use checkpoint_process::inject::{InjectError, Visit};

/// Makes the tracee acquire `lock` through its descriptor `fd`. Fails instead of blocking if the lock is
/// contended.
pub(super) fn take(visit: &mut Visit, fd: i32, lock: Lock) -> Result<(), InjectError> {
    let fd = fd.cast_unsigned().into();
    let access = match lock.access {
        Access::Read => libc::F_RDLCK,
        Access::Write => libc::F_WRLCK,
    };
    let mut call = |number, command: i32, argument| {
        visit.call(number, [fd, command.cast_unsigned().into(), argument, 0, 0, 0]).map(drop)
    };
    match (lock.kind, lock.access) {
        (Kind::Flock, Access::Read) => call(libc::SYS_flock, libc::LOCK_SH | libc::LOCK_NB, 0),
        (Kind::Flock, Access::Write) => call(libc::SYS_flock, libc::LOCK_EX | libc::LOCK_NB, 0),
        (Kind::Lease, _) => call(libc::SYS_fcntl, libc::F_SETLEASE, access.cast_unsigned().into()),
        (Kind::Posix, _) => take_range(visit, fd, libc::F_SETLK, access, lock),
        (Kind::OpenFile, _) => take_range(visit, fd, libc::F_OFD_SETLK, access, lock),
    }
}

/// Makes the tracee acquire a byte-range lock with fcntl(2).
fn take_range(visit: &mut Visit, fd: u64, command: i32, access: i32, lock: Lock) -> Result<(), InjectError> {
    // A length of zero locks up to the end of the file, even as it grows.
    let bytes = lock.last.map_or(0, |last| last + 1 - lock.start);
    // `struct flock`: `l_type` and `l_whence` (SEEK_SET) in the first word, then `l_start`, `l_len` and a
    // zero `l_pid`.
    let words = [access.cast_unsigned().into(), lock.start, bytes, 0];
    visit.with_page(|visit, page| {
        visit.write(page, &words.map(u64::to_ne_bytes).concat())?;
        visit.call(libc::SYS_fcntl, [fd, command.cast_unsigned().into(), page, 0, 0, 0]).map(drop)
    })
}
