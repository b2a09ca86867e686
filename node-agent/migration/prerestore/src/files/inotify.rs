//! inotify(7). The kernel knows a watched file by its inode, whose name is usually still cached.

use std::ffi::{CString, OsString};
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use dray_process::kernel::{KernelStruct, read_kernel, stat_device};
use serde::{Deserialize, Serialize};

use super::survey::RawFile;
use crate::budget::WATCHES_MAX;
use crate::container::SourceSpec;
use crate::error::{Error, Result, Unsupported, require};
use crate::paths::{NamedFile, Root, is_safe_to_open};
use crate::script::{Script, call};

/// A migration would cause these events itself.
const READ_EVENTS: u32 = libc::IN_ACCESS | libc::IN_OPEN | libc::IN_CLOSE_NOWRITE;
/// The `FSNOTIFY_MARK_FLAG_*` that stand for flags of inotify_add_watch(2).
const MARK_FLAGS: [(u32, u32); 2] = [(0x10, libc::IN_EXCL_UNLINK), (0x20, libc::IN_ONESHOT)];
const INOTIFY_IOC_SETNEXTWD: u32 = 0x4004_4900;
/// Ends a walk through names that change meanwhile. Deeper than ordinary paths.
const DEPTH_MAX: usize = 32;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Inotify {
    watches: Vec<Watch>,
    next_number: u32,
}

#[derive(Debug, Serialize, Deserialize)]
struct Watch {
    number: u32,
    mask: u32,
    file: NamedFile,
}

impl Inotify {
    pub(super) fn read(RawFile { file, survey, .. }: &RawFile<'_>) -> Result<Self> {
        let spec = survey.spec;
        let group = file.follow("private_data", "fsnotify_group")?;
        require(!group.is_set("q_len")?, Unsupported::Inotify)?;

        let root = Root::of(spec.container.init)?;
        let marks = group.list("marks_list", "inotify_inode_mark", "fsn_mark.g_list")?;
        let earlier = survey.watches.fetch_add(marks.len(), Ordering::Relaxed);
        require(earlier + marks.len() <= WATCHES_MAX, Unsupported::Inotify)?;

        let watches =
            marks.iter().map(|mark| Watch::read(mark, &root, spec)).collect::<Result<_>>()?;
        Ok(Self { watches, next_number: group.get("inotify_data.idr.idr_next")? })
    }

    pub(super) fn create(fd: i32, script: &mut Script) -> Result<()> {
        call!(script, inotify_init1(0)).returning(fd);
        Ok(())
    }

    /// Comes after all files have been created and opened.
    pub(super) fn restore_watches(&self, fd: i32, script: &mut Script) -> Result<()> {
        for Watch { number, mask, file } in &self.watches {
            require(is_safe_to_open(file.path()), Error::Invalid("path"))?;
            call!(script, ioctl(fd, INOTIFY_IOC_SETNEXTWD, *number));
            call!(script, inotify_add_watch(fd, &*file.path, mask | libc::IN_DONT_FOLLOW))
                .returning(*number);
        }

        call!(script, ioctl(fd, INOTIFY_IOC_SETNEXTWD, self.next_number.max(1)));
        Ok(())
    }
}

impl Watch {
    fn read(mark: &KernelStruct, root: &Root, spec: &SourceSpec) -> Result<Self> {
        let mut mask = mark.get::<u32>("fsn_mark.mask")? & libc::IN_ALL_EVENTS;
        require(mask & READ_EVENTS == 0, Unsupported::Inotify)?;
        for (kernel_flag, flag) in MARK_FLAGS {
            if mark.get::<u32>("fsn_mark.flags")? & kernel_flag != 0 {
                mask |= flag;
            }
        }

        let path = find_path(&watched_inode(mark)?, root, &spec.container.mounts)?;
        let path = CString::new(path.into_os_string().into_vec()).map_err(io::Error::from)?;
        Ok(Self {
            number: mark.get("wd")?,
            mask,
            file: NamedFile { path, inode: None, is_in_image: false },
        })
    }
}

/// A connector points to its inode, or before Linux 6.10 to the member that points back.
fn watched_inode(mark: &KernelStruct) -> io::Result<KernelStruct> {
    let connector = mark.follow("fsn_mark.connector", "fsnotify_mark_connector")?;
    match connector.follow("obj", "inode") {
        Ok(inode) if inode.get::<u64>("i_fsnotify_marks")? == connector.address() => Ok(inode),
        _ => KernelStruct::read_around("inode", "i_fsnotify_marks", connector.get("obj")?),
    }
}

/// Finds an inode's path in the container. `mounts` are the container's mount points. Skips the
/// paths that the target would refuse to open, such as those in `/proc`.
fn find_path(inode: &KernelStruct, root: &Root, mounts: &[PathBuf]) -> Result<PathBuf> {
    let inode_number: u64 = inode.get("i_ino")?;
    let device = stat_device(inode.follow("i_sb", "super_block")?.get("s_dev")?);
    let names = path_components(inode)?;
    let leads_to_inode = |path: &Path| {
        root.metadata(path).is_ok_and(|found| found.dev() == device && found.ino() == inode_number)
    };

    for mount in [Path::new("/")].into_iter().chain(mounts.iter().map(PathBuf::as_path)) {
        if !root.metadata(mount).is_ok_and(|mount_root| mount_root.dev() == device) {
            continue;
        }

        // `names` is the path within the file system, of which the mount may show only a
        // subdirectory. So try each suffix of it below the mount point.
        for skipped in 0..=names.len() {
            let mut path = mount.to_owned();
            path.extend(&names[skipped..]);
            if is_safe_to_open(&path) && leads_to_inode(&path) {
                return Ok(path);
            }
        }
    }

    Err(Unsupported::Inotify.into())
}

/// Returns the components of an inode's path in its file system.
fn path_components(inode: &KernelStruct) -> Result<Vec<OsString>> {
    let alias = inode.get("i_dentry.first")?;
    require(alias != 0, Unsupported::Inotify)?;
    let mut dentry = KernelStruct::read_around("dentry", "d_u.d_alias", alias)
        .or_else(|_| KernelStruct::read_around("dentry", "d_alias", alias))?;

    let mut names = Vec::new();
    while dentry.get::<u64>("d_parent")? != dentry.address() && names.len() < DEPTH_MAX {
        let name = read_kernel(dentry.get("d_name.name")?, dentry.get::<u8>("d_name.len")?.into())?;
        names.push(OsString::from_vec(name));
        dentry = dentry.follow("d_parent", "dentry")?;
    }
    names.reverse();
    Ok(names)
}
