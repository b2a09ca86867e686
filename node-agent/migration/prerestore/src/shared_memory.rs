//! Anonymous shared memory and memfds. Both become memfds, which the copy's init holds and fills,
//! so that the container is charged for them.

use std::collections::BTreeMap;
use std::ffi::CString;

use dray_process::ranges::Span;
use serde::{Deserialize, Serialize};

use crate::container::SourceSpec;
use crate::credentials::Owner;
use crate::error::{Error, Result, require};
use crate::mappings::SharedFds;
use crate::paths::UnnamedFile;
use crate::script::{SCRATCH_FD, Script, call};
use crate::{INIT, Inode};

/// The descriptors below hold the standard streams.
const FIRST_FD: i32 = 4;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLayout {
    /// Addresses the memory's pages, in place of a process.
    pub(crate) number: u32,
    pub(crate) inode: Inode,
    pub(crate) name: CString,
    /// Rounded up to whole pages.
    pub(crate) size_bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SharedState {
    pub(crate) inode: Inode,
    owner: Owner,
    size_bytes: u64,
    seals: u32,
}

/// The shared memory of the copy.
#[derive(Debug, Default)]
pub(crate) struct SharedMemory {
    pub(crate) fds: SharedFds,
    inodes: BTreeMap<u32, Inode>,
}

/// Returns a descriptor that init can hold another file by.
pub(crate) fn next_fd(fds: &SharedFds) -> i32 {
    fds.values().max().map_or(FIRST_FD, |last| last + 1)
}

impl SharedMemory {
    pub(crate) fn ensure(&mut self, layout: &SharedLayout, script: &mut Script) -> Result<()> {
        if self.inodes.insert(layout.number, layout.inode).is_none() {
            let fd = next_fd(&self.fds);
            require(self.fds.insert(layout.inode, fd).is_none(), Error::Invalid("shared memory"))?;

            script.switch_to(INIT);
            call!(script, memfd_create(&*layout.name, libc::MFD_ALLOW_SEALING))
                .returning(SCRATCH_FD);
            script.keep_scratch_as(fd);
        }

        let fd = self.select(layout.number, script)?;
        call!(script, ftruncate(fd, layout.size_bytes));
        Ok(())
    }

    pub(crate) fn remove(&mut self, number: u32, script: &mut Script) -> Result<()> {
        let fd = self.select(number, script)?;
        call!(script, close(fd));

        self.inodes.remove(&number);
        self.fds.retain(|_, other| *other != fd);
        Ok(())
    }

    pub(crate) fn write(
        &self,
        number: u32,
        offset: u64,
        bytes: &[u8],
        script: &mut Script,
    ) -> Result<()> {
        let fd = self.select(number, script)?;
        script.write_at(fd, offset, bytes);
        Ok(())
    }

    pub(crate) fn discard(&self, number: u32, pages: Span, script: &mut Script) -> Result<()> {
        let fd = self.select(number, script)?;
        call!(
            script,
            fallocate(
                fd,
                libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
                pages.start,
                pages.bytes()
            )
        );
        Ok(())
    }

    fn select(&self, number: u32, script: &mut Script) -> Result<i32> {
        script.switch_to(INIT);
        let fd = self.inodes.get(&number).and_then(|inode| self.fds.get(inode));
        fd.copied().ok_or(Error::Invalid("shared memory"))
    }
}

impl SharedState {
    pub(crate) fn read(file: &UnnamedFile, spec: &SourceSpec) -> Result<Self> {
        let seals = rustix::fs::fcntl_get_seals(file.open()?)?.bits();
        Ok(Self {
            inode: file.inode(),
            owner: Owner::of(&file.metadata, spec)?,
            size_bytes: file.metadata.len(),
            seals,
        })
    }

    /// Seals forbid new mappings, so this comes after them.
    pub(crate) fn restore(&self, fds: &SharedFds, script: &mut Script) -> Result<()> {
        let fd = *fds.get(&self.inode).ok_or(Error::Invalid("shared memory"))?;
        script.switch_to(INIT);
        self.owner.restore(fd, script);
        call!(script, ftruncate(fd, self.size_bytes));

        let exec_seal = self.seals & libc::F_SEAL_EXEC.cast_unsigned();
        if exec_seal != 0 {
            // Linux 6.1 lacks it.
            call!(script, fcntl(fd, libc::F_ADD_SEALS, exec_seal)).tolerating(libc::EINVAL);
        }

        call!(script, fcntl(fd, libc::F_ADD_SEALS, self.seals & !exec_seal));
        Ok(())
    }
}
