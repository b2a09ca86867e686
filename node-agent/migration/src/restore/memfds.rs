//! Hands a container's pre-copied memfds to CRIU, and does for them what CRIU does for those that
//! it creates.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use dray_criu::memfds::{MemfdAttributes, inherit_key, make_external, memfd_key};
use dray_criu::rpc::InheritFd;
use dray_linux::error::OsContext;
use dray_memory::pages::{MemfdKind, ReceivedMemfd};
use dray_process::inject::{InjectError, inject_syscalls};
use rustix::fs::{Gid, Mode, SealFlags, Uid, fchmod, fchown, fcntl_add_seals, ftruncate};

use super::{RestoreError, RestoreSpec};

/// The seals of the memfds. They are added once all mappings exist, because they may forbid
/// writable ones.
#[derive(Debug, Default)]
pub(super) struct PendingSeals(Vec<(OwnedFd, SealFlags)>);

/// Makes CRIU use the pre-copied `memfds` instead of creating its own: marks them as external in
/// the validated CRIU images, and gives the waiting CRIU a descriptor of each one that the images
/// use. Returns those descriptors for the restore request, and the seals to add later.
pub(super) fn hand_over(
    spec: &RestoreSpec,
    criu_pid: i32,
    memfds: Vec<ReceivedMemfd>,
) -> Result<(Vec<InheritFd>, PendingSeals), RestoreError> {
    // `memfds` also has the container's deleted files, which `deleted.rs` handles.
    let in_memory =
        memfds.into_iter().filter(|memfd| matches!(memfd.origin.kind, MemfdKind::Memory { .. }));
    let (keys, files): (Vec<_>, Vec<_>) = in_memory
        .map(|ReceivedMemfd { origin, file }| {
            (memfd_key(origin.inode, origin.huge_page_bytes() > 0), file)
        })
        .unzip();
    let mut used_by_images = make_external(&spec.images, &keys)?;

    let mut inherited = Vec::new();
    let mut seals = PendingSeals::default();
    for (key, file) in keys.into_iter().zip(files) {
        // The task may have closed a memfd after it was pre-copied.
        let Some(attributes) = used_by_images.remove(&key) else { continue };
        set_attributes(file.as_fd(), attributes, spec)
            .context("set the size and owner of a memfd")?;

        let fd = install_in_criu(criu_pid, file.as_fd()).map_err(RestoreError::Memfd)?;
        inherited.push(InheritFd { key: inherit_key(key), fd });
        seals.0.push((file, SealFlags::from_bits_retain(attributes.seals)));
    }

    Ok((inherited, seals))
}

/// Gives the waiting CRIU a duplicate of `file`, and returns its number there.
fn install_in_criu(criu_pid: i32, file: BorrowedFd<'_>) -> Result<i32, InjectError> {
    inject_syscalls(criu_pid, |session| {
        let fd = session.install_fd(file)?;

        // Clear close-on-exec, because CRIU's wrapper script may not have called exec yet.
        let arguments = [fd, libc::F_SETFD, 0, 0, 0, 0].map(|number| number.cast_unsigned().into());
        session.syscall(libc::SYS_fcntl, arguments)?;
        Ok(fd)
    })
}

pub(super) fn set_attributes(
    file: BorrowedFd<'_>,
    attributes: MemfdAttributes,
    spec: &RestoreSpec,
) -> io::Result<()> {
    let ranges = spec.security_context.as_ref().map_or(&[][..], |security| &security.ids);
    let uid = Uid::from_raw(host_id(ranges, attributes.uid)?);
    let gid = Gid::from_raw(host_id(ranges, attributes.gid)?);

    ftruncate(file, attributes.size)?;
    fchown(file, Some(uid), Some(gid))?;

    Ok(fchmod(file, Mode::from_raw_mode(attributes.mode))?)
}

/// Maps a user or group ID of the container. Without `ranges`, it has the host's IDs.
fn host_id(ranges: &[[u32; 3]], id: u32) -> io::Result<u32> {
    if ranges.is_empty() {
        return Ok(id);
    }

    for &[first, host, count] in ranges {
        if id >= first && id - first < count {
            return Ok(host + (id - first));
        }
    }
    Err(io::ErrorKind::PermissionDenied.into())
}

impl PendingSeals {
    pub(super) fn add(self) -> io::Result<()> {
        for (file, seals) in self.0 {
            fcntl_add_seals(file, seals)?;
        }
        Ok(())
    }
}
