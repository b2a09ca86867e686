//! Records the state of a container's namespaces, whether or not any process uses that state.

use std::io;
use std::os::fd::OwnedFd;

use dray_linux::mountinfo::{MountEntry, mounts};
use rustix::fs::{Dir, FileType, readlinkat};

use crate::proc::mountinfo;
use crate::verify::container::{Container, open_dir_no_symlinks};
use crate::verify::property::Property;
use crate::verify::snapshot::{Snapshot, join_values};
use crate::verify::{ipc, semaphores};

/// The mount options that restrict an application.
const MOUNT_FLAGS: [&str; 5] = ["ro", "rw", "nosuid", "nodev", "noexec"];

/// Container directories whose files a migration doesn't copy. `/dev/mqueue` lists the POSIX
/// message queues.
const UNTRANSFERRED_DIRS: [&str; 2] = ["/dev", "/dev/mqueue"];
/// Bounds the freeze, because the container can add files. Far more than these directories normally
/// have.
const FILES_MAX: usize = 1000;

/// Records the container's mounts, `/dev` entries, hostname and System V objects. The calling
/// thread stays in the container's IPC and UTS namespaces, so it must exit afterwards.
pub(super) fn enter_and_inspect(container: &Container) -> io::Result<Snapshot> {
    let mut seen = Snapshot::default();
    record_mounts(&mountinfo(container.init)?, &mut seen);
    for path in UNTRANSFERRED_DIRS {
        // A container may lack the directory.
        if let Ok(dir) = open_dir_no_symlinks(container.init, path) {
            record_files(path, &dir, &mut seen)?;
        }
    }

    ipc::enter(container.init)?;
    let host = nix::unistd::gethostname()?;
    seen.record_namespace(Property::HostName, host.as_encoded_bytes().escape_ascii());
    ipc::record(&mut seen)?;
    semaphores::record(container, &mut seen)?;

    Ok(seen)
}

fn record_mounts(mountinfo: &str, into: &mut Snapshot) {
    for MountEntry { point, options, .. } in mounts(mountinfo) {
        let flags = join_values(options.split(',').filter(|option| MOUNT_FLAGS.contains(option)));
        let point = point.as_os_str().as_encoded_bytes().escape_ascii();
        into.record_namespace(Property::Mount(&point.to_string()), flags);
    }
}

fn record_files(path: &str, dir: &OwnedFd, into: &mut Snapshot) -> io::Result<()> {
    for entry in Dir::read_from(dir)?.take(FILES_MAX) {
        let entry = entry?;
        let path = format!("{path}/{}", entry.file_name().to_bytes().escape_ascii());
        match entry.file_type() {
            FileType::Symlink => {
                let target = readlinkat(dir, entry.file_name(), [])?;
                into.record_namespace(Property::Symlink(&path), target.as_bytes().escape_ascii());
            }
            // CRIU rebinds the sockets that are in use.
            FileType::Socket => {}
            _ => into.record_namespace(Property::File(&path), "there"),
        }
    }

    Ok(())
}
