//! Restores the root directory of an init process that has called chroot(2). CRIU can't dump such a
//! process, so the dump showed CRIU the root of the mount namespace as init's root instead.

use std::io;

use dray_linux::mount_view::is_chrooted;
use dray_process::inject::{InjectionSession, inject_syscalls};
use dray_process::ranges::PAGE_BYTES;

use super::Row;
use super::container::{Container, open_dir_no_symlinks};
use super::property::Property;
use super::snapshot::{FactSubject, Snapshot};

/// Makes the init process call chroot(2) again. It must still have all capabilities, as in CRIU's
/// `post-restore` hook.
pub(super) fn restore(expected: &Snapshot, container: &Container) -> io::Result<()> {
    let init = FactSubject::Process(container.id_of(container.init));
    let root = expected.value(Row::Directories, init, Property::RootDirectory).unwrap_or("/");
    if root == "/" {
        return Ok(());
    }

    // The path is untrusted, and a symlink in it could lead through `/proc` to one of CRIU's
    // directories. The directory is opened only to rule that out.
    open_dir_no_symlinks(container.init, root)?;
    // The checked path must mean the same to init, so it must be absolute, and init must still be
    // at the namespace's root. The path and its NUL are passed in one page of init's memory.
    let fits_in_page = (root.len() as u64) < PAGE_BYTES;
    if is_chrooted(container.init) || !root.starts_with('/') || !fits_in_page {
        return Err(io::ErrorKind::InvalidFilename.into());
    }

    let chroot = |session: &mut InjectionSession, page: u64| {
        session.write(page, format!("{root}\0").as_bytes())?;
        session.syscall(libc::SYS_chroot, [page, 0, 0, 0, 0, 0]).map(drop)
    };
    inject_syscalls(container.init, |session| session.with_scratch_page(chroot))
        .map_err(io::Error::other)
}
