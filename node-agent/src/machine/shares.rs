//! Tracks which share is mounted at each of the node's `shared_paths`.
//!
//! A network file system is identified from the mount table alone, because any access to it blocks
//! while its server is down.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dray_linux::mountinfo;
use dray_model::node::Capabilities;

use super::config::Config;
use super::{Machine, blocking};

/// A judgment: the check is cheap, and until the next one the node still offers an unmounted share.
const SHARE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Types of file systems that only nodes on the same machine can share.
const LOCAL_FILESYSTEMS: [&str; 10] =
    ["bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs"];

/// The state of all shared paths.
#[derive(Debug, Default)]
pub(crate) struct Shares(BTreeMap<String, Share>);

#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Share {
    /// Outlasts an unmount, because running containers keep their mounts, and can still migrate.
    identity: String,
    is_mounted: bool,
}

impl Shares {
    pub(super) fn read(config: &Config) -> Shares {
        let mut shares = Shares::default();
        for shared in &config.shared_paths {
            shares.record(&shared.path, mounted_share(Path::new(&shared.path)));
        }
        shares
    }

    /// Lists all shares in a node's capabilities, and offers those that are mounted.
    pub(super) fn add_to(&self, capabilities: &mut Capabilities) {
        for (path, share) in &self.0 {
            capabilities.shares.insert(path.clone(), share.identity.clone());
            if share.is_mounted {
                capabilities.host_paths.insert(path.clone(), true);
            }
        }
    }

    /// Returns the share that the node last had at a path, if that is one of its `shared_paths`.
    pub(crate) fn identity(&self, path: &str) -> Option<String> {
        self.0.get(path).map(|share| share.identity.clone())
    }

    /// Records what is mounted at a path, and returns whether that has changed.
    fn record(&mut self, path: &str, mounted: Option<String>) -> bool {
        let share = self.0.entry(path.to_owned()).or_default();
        let before = share.clone();

        share.is_mounted = mounted.is_some();
        if let Some(identity) = mounted {
            share.identity = identity;
        }

        *share != before
    }
}

/// Keeps the machine's shares up to date for the lifetime of the agent.
pub(crate) async fn watch_shares(machine: Machine) {
    let paths = machine.config.shared_paths.iter();
    futures::future::join_all(paths.map(|shared| watch_share(&machine, &shared.path))).await;
    std::future::pending().await
}

async fn watch_share(machine: &Machine, path: &str) {
    loop {
        let dir = PathBuf::from(path);
        let mounted = blocking(move || Ok(mounted_share(&dir))).await.unwrap_or_default();
        let is_mounted = mounted.is_some();
        machine.shares.send_if_modified(|shares| shares.record(path, mounted));

        if !is_mounted {
            // Opening the directory triggers an automount. The next check sees the result.
            let dir = PathBuf::from(path);
            let _opened = blocking(move || Ok(std::fs::read_dir(dir).is_ok())).await;
        }
        tokio::time::sleep(SHARE_CHECK_INTERVAL).await;
    }
}

/// Identifies the share at a path, as in `nfs4 files:/export/photos`. Returns `None` for a bare
/// mount point, and if that can't be ruled out.
pub(crate) fn mounted_share(path: &Path) -> Option<String> {
    share_seen_by(Path::new("/proc/self"), path)
}

/// Identifies the share that a process, given by its directory in `/proc`, has at a path.
pub(crate) fn share_seen_by(process: &Path, path: &Path) -> Option<String> {
    let table = std::fs::read(process.join("mountinfo")).ok()?;
    identify(&String::from_utf8_lossy(&table), &process.join("root"), path)
}

/// Identifies the share at `path` by its type, source and directory, or returns `None` if none is
/// mounted there. `table` is a process's `mountinfo`, and `root` its root directory.
fn identify(table: &str, root: &Path, path: &Path) -> Option<String> {
    // The path is on the deepest mount that contains it.
    let containing = mountinfo::mounts(table).filter(|mount| path.starts_with(&mount.point));
    let mount = containing.max_by_key(|mount| mount.point.as_os_str().len())?;

    let is_local = LOCAL_FILESYSTEMS.contains(&mount.fs_type);
    // These are bare mount points: an automount that hasn't happened, or a mere directory on the
    // root or another local file system.
    if mount.fs_type == "autofs"
        || mount.point == Path::new("/")
        || (is_local && mount.point != path)
    {
        return None;
    }

    // The disks of different machines have the same names, so use the file system's ID.
    let source = if is_local {
        let path_in_root = root.join(path.strip_prefix("/").ok()?);
        format!("{:x}", rustix::fs::statvfs(path_in_root).ok()?.f_fsid)
    } else {
        mount.source.to_owned()
    };

    // NFS shows a bind mount's directory in its source, and other file systems in its root. So
    // join the source, the root without its leading `/`, and the path below the mount point.
    let below_mount_point = path.strip_prefix(&mount.point).ok()?;
    let mut dir = PathBuf::from(source);
    dir.extend(mount.root.iter().skip(1).chain(below_mount_point));
    Some(format!("{} {}", mount.fs_type, dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mounted_share_has_an_identity() {
        let table = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
                     2 1 8:2 / /srv rw - xfs /dev/sda2 rw\n\
                     3 2 0:3 / /srv/idle rw - autofs systemd-1 rw\n\
                     4 2 0:4 / /srv/nfs rw - autofs systemd-1 rw\n\
                     5 4 0:5 / /srv/nfs rw - nfs4 files:/export rw\n\
                     6 1 0:5 / /bound rw - nfs4 files:/export/photos rw\n";

        for (path, expected) in [
            ("/mnt/bare", None),
            ("/srv/bare", None),
            ("/srv/idle", None),
            ("/srv/nfs", Some("nfs4 files:/export")),
            ("/bound", Some("nfs4 files:/export/photos")),
            ("/srv/nfs/photos", Some("nfs4 files:/export/photos")),
        ] {
            assert_eq!(
                identify(table, Path::new("/"), Path::new(path)).as_deref(),
                expected,
                "{path}"
            );
        }
    }
}
