//! Lets CRIU open the namespaces of a previously restored init process that is not "dumpable".
//!
//! A process that changes its user without an exec stops being dumpable (prctl(2)). Opening its
//! `/proc/PID/ns/*` then requires `CAP_SYS_PTRACE` in the user namespace of its last exec
//! (ptrace(2), "Ptrace access mode checking"). A restored process is a fork of CRIU, so that
//! namespace is the node's. But during a dump, a child of CRIU enters the container's user
//! namespace and opens these files from there. The kernel denies access, and CRIU reports "One or
//! more namespaces doesn't belong to the target user namespace".
//!
//! As a workaround, CRIU inherits open descriptors for the namespaces, and a directory of symlinks
//! to those descriptors is mounted over `/proc/PID/ns` in CRIU's private mount namespace. The
//! container is not modified and stays non-dumpable.

use std::ffi::CString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use dray_linux::mount_view::MountView;
use serde::{Deserialize, Serialize};

use crate::CriuEnvironment;
use crate::sys::ChildMount;

impl CriuEnvironment {
    /// Hides from CRIU that `init` has called chroot(2), which CRIU refuses because it takes the
    /// container's files and mounts from `/proc/PID`. `view` must outlive the dump.
    ///
    /// # Errors
    /// Fails if the path of `view` contains a NUL byte. Nothing is mounted until CRIU starts.
    pub fn hide_chroot(&mut self, init: i32, view: &MountView) -> io::Result<()> {
        for name in ["root", "mountinfo"] {
            self.mounts
                .push(bind(&view.dir().join(name), format!("/proc/{init}/{name}").as_ref())?);
        }
        Ok(())
    }

    /// Lets CRIU open the namespaces of `init` from any user namespace. Any symlinks needed for
    /// that are created in `dir`.
    ///
    /// # Errors
    /// Fails if `dir` can't be recreated and filled, or a namespace of `init` can't be opened.
    pub fn expose_namespaces(&mut self, init: i32, dir: &Path) -> io::Result<()> {
        let namespaces = PathBuf::from(format!("/proc/{init}/ns"));
        // Only a restored, non-dumpable init needs the workaround. The `/proc` files of a
        // non-dumpable process are owned by root of the user namespace of its last exec
        // (proc_pid(5)), which after a restore is the node's: UID 0. If the process has exited,
        // CRIU reports that.
        if !namespaces.metadata().is_ok_and(|found| found.uid() == 0) {
            return Ok(());
        }
        if dir.exists() {
            fs::remove_dir_all(dir)?;
        }

        fs::create_dir(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        for entry in fs::read_dir(&namespaces)? {
            let entry = entry?;
            let namespace = File::open(entry.path())?;
            // The link is relative, because CRIU also follows it from the container's mount
            // namespace.
            symlink(
                format!("../../self/fd/{}", namespace.as_raw_fd()),
                dir.join(entry.file_name()),
            )?;

            self.inherit.push(namespace.into());
        }

        self.mounts.push(bind(dir, &namespaces)?);
        Ok(())
    }
}

fn bind(source: &Path, target: &Path) -> io::Result<ChildMount> {
    let text = |path: &Path| CString::new(path.as_os_str().as_encoded_bytes());
    Ok(ChildMount { source: text(source)?, target: text(target)?, kind: None })
}

/// The namespaces that a sidecar or init container shares with the main container of its task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SharedNamespaces {
    /// The network namespace and the user namespace that owns it.
    Network,
    /// The network, user and PID namespaces.
    Processes,
}

impl SharedNamespaces {
    /// The shared namespaces, as `CLONE_NEW*` flags.
    #[must_use]
    pub fn namespaces(self) -> i32 {
        let always = libc::CLONE_NEWUSER | libc::CLONE_NEWNET;
        match self {
            Self::Network => always,
            Self::Processes => always | libc::CLONE_NEWPID,
        }
    }
}
