//! File locks (fcntl(2), flock(2)).

use dray_fixups::locks::{FileLock, HeldLock, LockAccess, LockKind};
use serde::{Deserialize, Serialize};

use crate::Id;
use crate::error::{Error, Result, Unsupported, require};
use crate::script::{Script, call};

/// A [`HeldLock`], whose own encoding needs a self-describing format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Lock {
    process: Id,
    fd: i32,
    lock: FileLock,
    needs_birth_time: bool,
}

impl TryFrom<HeldLock> for Lock {
    type Error = Error;

    fn try_from(HeldLock { process, fd, lock, needs_birth_time }: HeldLock) -> Result<Self> {
        require(lock.kind != LockKind::Lease, Unsupported::Lock)?;
        Ok(Self { process, fd, lock, needs_birth_time })
    }
}

impl From<&Lock> for HeldLock {
    fn from(&Lock { process, fd, lock, needs_birth_time }: &Lock) -> Self {
        Self { process, fd, lock, needs_birth_time }
    }
}

impl Lock {
    pub(super) fn restore(&self, script: &mut Script) -> Result<()> {
        let FileLock { kind, access, start, last } = self.lock;
        let (range_type, operation) = match access {
            LockAccess::Read => (libc::F_RDLCK, libc::LOCK_SH),
            LockAccess::Write => (libc::F_WRLCK, libc::LOCK_EX),
        };
        let length = last.map_or(0, |last| last.wrapping_sub(start).wrapping_add(1));
        let range = [range_type.unsigned_abs().into(), start, length, 0];

        script.switch_to(self.process);
        match kind {
            LockKind::Posix => call!(script, fcntl(self.fd, libc::F_SETLK, range)),
            LockKind::OpenFile => call!(script, fcntl(self.fd, libc::F_OFD_SETLK, range)),
            LockKind::Flock => call!(script, flock(self.fd, operation | libc::LOCK_NB)),
            LockKind::Lease => return Err(Error::Invalid("lock")),
        };
        Ok(())
    }
}
