//! Small files without a name: deleted files, and memfds that aren't mapped. They aren't
//! pre-copied, but read during the freeze. The init process of the *copy*, the container that the
//! target builds, creates them and holds them open, as it does for shared memory.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use dray_process::checksums::for_each_extent;
use rustix::fs::{StatVfsMountFlags, flistxattr, statvfs};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::Inode;
use crate::container::SourceSpec;
use crate::credentials::Owner;
use crate::error::{Error, Result, Unsupported, require};
use crate::paths::{NamedFile, Root, UnnamedFile};
use crate::script::{SCRATCH_FD, Script, call};

/// A larger file would make the freeze longer than CRIU's, with which it is pre-copied.
const BYTES_MAX: u64 = 8 << 20;

/// Two `struct timespec`s, for the last access and modification.
type Times = [i64; 4];

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SmallFile {
    pub(crate) inode: Inode,
    name: CString,
    /// `None` for a memfd.
    directory: Option<(NamedFile, Times)>,
    owner: Owner,
    times: Times,
    size_bytes: u64,
    extents: Vec<(u64, ByteBuf)>,
}

/// Fails if the file is large, or the container couldn't create another like it.
pub(crate) fn check_recreatable(file: &UnnamedFile, spec: &SourceSpec) -> Result<()> {
    let bytes = file.metadata.blocks() * 512;
    require(bytes <= BYTES_MAX, Unsupported::Size)?;
    let Some(directory) = &file.directory else { return Ok(()) };

    Owner::of(&Root::of(spec.container.init)?.metadata(directory)?, spec)?;
    let mount = statvfs(&file.link)?;
    let has_room = mount.f_bavail.saturating_mul(mount.f_frsize) > bytes;
    require(has_room && !mount.f_flag.contains(StatVfsMountFlags::RDONLY), file.unsupported())
}

impl SmallFile {
    /// Reads a small file's content and metadata. Fails if it is too large or has extended
    /// attributes.
    pub(crate) fn read(original: &UnnamedFile, spec: &SourceSpec) -> Result<Self> {
        check_recreatable(original, spec)?;
        let file = original.open()?;
        let metadata = file.metadata()?;
        require(!has_extended_attributes(&file)?, original.unsupported())?;
        let extents = read_extents(&file, metadata.len())?;

        let mut name = original.name.clone();
        let mut directory = None;
        // A deleted file is recreated in its directory. A memfd has none.
        if let Some(path) = &original.directory {
            let root = Root::of(spec.container.init)?;
            // The copy creates the file under its old name and deletes it again. If another file
            // has taken that name, it needs a different one.
            if root.metadata(&original.path()).is_ok() {
                name = CString::new(format!(".dray-deleted-{}", metadata.ino()))
                    .map_err(io::Error::from)?;
            }

            // Creating the file will change the directory's times, so record them to restore them.
            let times = times_of(&root.metadata(path)?);
            let path = CString::new(path.as_os_str().as_bytes()).map_err(io::Error::from)?;
            directory = Some((NamedFile { path, inode: None, is_in_image: false }, times));
        }

        let owner = Owner::of(&metadata, spec)?;
        Ok(Self {
            inode: original.inode(),
            name,
            directory,
            owner,
            times: times_of(&metadata),
            size_bytes: metadata.len(),
            extents,
        })
    }

    /// Appends to `script` the system calls that create the file as descriptor `fd`. If it
    /// `is_linkable`, linkat(2) can later give it a name.
    ///
    /// Each call that opens something returns [`SCRATCH_FD`], the lowest free descriptor, from
    /// where `keep_scratch_as` moves it to `fd`.
    pub(crate) fn create(&self, fd: i32, is_linkable: bool, script: &mut Script) -> Result<()> {
        if let Some((directory, times)) = &self.directory {
            require(!self.name.as_bytes().contains(&b'/'), Error::Invalid("file name"))?;
            // `fd` holds the directory until the file replaces it below.
            directory.open(libc::O_DIRECTORY, SCRATCH_FD, script)?;
            script.keep_scratch_as(fd);

            if is_linkable {
                call!(script, openat(fd, c".", libc::O_TMPFILE | libc::O_RDWR, 0o600))
                    .returning(SCRATCH_FD);
            } else {
                let flags = libc::O_CREAT | libc::O_EXCL | libc::O_RDWR;
                call!(script, openat(fd, &*self.name, flags, 0o600)).returning(SCRATCH_FD);
                call!(script, unlinkat(fd, &*self.name, 0));
                // Creating and deleting the file has changed the directory's times.
                set_times(fd, *times, script);
            }
        } else {
            call!(script, memfd_create(&*self.name, libc::MFD_ALLOW_SEALING)).returning(SCRATCH_FD);
        }

        script.keep_scratch_as(fd);

        call!(script, ftruncate(fd, self.size_bytes));
        for (offset, bytes) in &self.extents {
            script.write_at(fd, *offset, bytes);
        }

        self.owner.restore(fd, script);
        set_times(fd, self.times, script);
        Ok(())
    }
}

fn has_extended_attributes(file: &std::fs::File) -> io::Result<bool> {
    match flistxattr(file, &mut [0_u8; 0]) {
        Ok(list_bytes) => Ok(list_bytes > 0),
        // The file system can't store any.
        Err(Errno::NOTSUP) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Reads a file's data without its holes, as pieces with their offsets.
fn read_extents(file: &std::fs::File, size_bytes: u64) -> io::Result<Vec<(u64, ByteBuf)>> {
    let mut extents = Vec::new();
    let mut total_bytes = 0;
    for_each_extent(file, 0..size_bytes, |extent| {
        // `check_recreatable` has counted only allocated blocks, but some file systems report holes
        // as data.
        total_bytes += extent.end - extent.start;
        if total_bytes > BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        let mut bytes = vec![0; extent.clone().count()];
        file.read_exact_at(&mut bytes, extent.start)?;
        extents.push((extent.start, bytes.into()));
        Ok(())
    })?;

    Ok(extents)
}

fn times_of(file: &std::fs::Metadata) -> Times {
    [file.atime(), file.atime_nsec(), file.mtime(), file.mtime_nsec()]
}

fn set_times(fd: i32, times: Times, script: &mut Script) {
    call!(script, utimensat(fd, 0, times.map(i64::cast_unsigned), 0));
}

#[cfg(test)]
mod tests {
    use rustix::fs::{Mode, OFlags, open};

    use super::*;

    #[test]
    fn unreadable_extended_attributes_are_an_error() {
        // flistxattr(2) rejects an `O_PATH` descriptor.
        let file = open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).unwrap();

        let error = has_extended_attributes(&file.into()).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EBADF));
    }
}
