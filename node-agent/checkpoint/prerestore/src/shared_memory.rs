//! Anonymous shared memory and memfds. Both become memfds, which the copy's init holds and fills, so
//! that the container is charged for them.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::os::unix::fs::MetadataExt;

use checkpoint_process::ranges::Span;
use serde::{Deserialize, Serialize};

use crate::INIT;
use crate::container::SourceSpec;
use crate::credentials::Owner;
use crate::error::{Error, Result, require};
use crate::mappings::SharedFds;
use crate::paths::MemoryFile;
use crate::script::{CHUNK_BYTES, SCRATCH_FD, Script, call};

/// The descriptors below hold the standard streams.
const FIRST_FD: i32 = 4;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLayout {
    /// Addresses the memory's pages, in place of a process.
    pub(crate) number: u32,
    pub(crate) inode: u64,
    pub(crate) name: CString,
    /// Rounded up to whole pages.
    pub(crate) size_bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SharedState {
    pub(crate) inode: u64,
    owner: Owner,
    size_bytes: u64,
    seals: u32,
}

/// The shared memory of the copy.
#[derive(Debug, Default)]
pub(crate) struct SharedMemory {
    pub(crate) fds: SharedFds,
    inodes: BTreeMap<u32, u64>,
}

impl SharedMemory {
    pub(crate) fn next_fd(&self) -> i32 {
        self.fds.values().max().map_or(FIRST_FD, |last| last + 1)
    }

    pub(crate) fn ensure(&mut self, layout: &SharedLayout, script: &mut Script) -> Result<()> {
        if self.inodes.insert(layout.number, layout.inode).is_none() {
            let fd = self.next_fd();
            require(self.fds.insert(layout.inode, fd).is_none(), Error::Invalid("shared memory"))?;

            script.switch_to(INIT);
            call!(script, memfd_create(&*layout.name, libc::MFD_ALLOW_SEALING)).returning(SCRATCH_FD);
            call!(script, dup2(SCRATCH_FD, fd));
            call!(script, close(SCRATCH_FD));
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

    pub(crate) fn write(&self, number: u32, offset: u64, bytes: &[u8], script: &mut Script) -> Result<()> {
        let fd = self.select(number, script)?;
        for (chunk, offset) in bytes.chunks(CHUNK_BYTES).zip((offset..).step_by(CHUNK_BYTES)) {
            call!(script, pwrite64(fd, chunk, chunk.len(), offset)).returning(chunk.len());
        }
        Ok(())
    }

    pub(crate) fn discard(&self, number: u32, pages: Span, script: &mut Script) -> Result<()> {
        let fd = self.select(number, script)?;
        call!(
            script,
            fallocate(fd, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE, pages.start, pages.bytes())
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
    pub(crate) fn read(file: &MemoryFile, spec: &SourceSpec) -> Result<Self> {
        let seals = rustix::fs::fcntl_get_seals(file.open()?)?.bits();
        Ok(Self {
            inode: file.metadata.ino(),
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
        call!(script, fcntl(fd, libc::F_ADD_SEALS, self.seals));
        Ok(())
    }
}
