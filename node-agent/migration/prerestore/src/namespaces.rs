//! What a container may have changed in its namespaces. The target sets up the rest as for a new
//! one.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use dray_linux::mount_view::MountView;
use dray_linux::mountinfo;
use serde::{Deserialize, Serialize};

use crate::container::Process;
use crate::error::{Error, Result, Unsupported, require};
use crate::script::{Script, call};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Namespaces {
    /// A task that was restored from another's checkpoint has that one's name.
    hostname: CString,
    dev: DevLinks,
}

/// The symlinks in `/dev`, whose files don't migrate. Entrypoints add some, such as `/dev/log`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct DevLinks(BTreeMap<CString, CString>);

impl Namespaces {
    pub(crate) fn read(init: &Process, mounts: &[PathBuf]) -> Result<Self> {
        ensure_in_place(init, mounts)?;

        let names = init.task().follow("nsproxy", "nsproxy")?.follow("uts_ns", "uts_namespace")?;
        let hostname =
            CStr::from_bytes_until_nul(names.bytes("name.nodename")?).map_err(io::Error::other)?;

        let (dev, others) = DevLinks::read(init.pid)?;
        let is_mounted = |path: &PathBuf| {
            mounts.iter().any(|mount| mount.starts_with(path))
                || path == "/dev/pts"
                || path == "/dev/mqueue"
        };
        match others.into_iter().find(|path| !is_mounted(path)) {
            Some(path) => Err(Unsupported::File(path).into()),
            None => Ok(Self { hostname: hostname.into(), dev }),
        }
    }

    pub(crate) fn restore(&self, blank: &DevLinks, script: &mut Script) -> Result<()> {
        call!(script, sethostname(&*self.hostname, self.hostname.count_bytes()));

        let path = |name: &CString| [b"/dev/", name.as_bytes_with_nul()].concat();
        for (name, _) in blank.without(&self.dev) {
            call!(script, unlink(&path(name)[..]));
        }
        for (name, target) in self.dev.without(blank) {
            require(!name.as_bytes().contains(&b'/'), Error::Invalid("link in /dev"))?;
            call!(script, symlink(target.as_c_str(), &path(name)[..]));
        }
        Ok(())
    }
}

impl DevLinks {
    /// Also returns the entries that are neither devices nor sockets.
    pub(crate) fn read(init: i32) -> io::Result<(Self, Vec<PathBuf>)> {
        let view = MountView::of(init)?;

        let mut links = BTreeMap::new();
        let mut others = Vec::new();
        for entry in fs::read_dir(view.root().join("dev"))? {
            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_symlink() {
                let target = fs::read_link(entry.path())?.into_os_string();
                links.insert(
                    CString::new(entry.file_name().into_vec())?,
                    CString::new(target.into_vec())?,
                );
            } else if !kind.is_char_device() && !kind.is_socket() {
                others.push(Path::new("/dev").join(entry.file_name()));
            }
        }
        Ok((Self(links), others))
    }

    fn without<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a CString, &'a CString)> {
        self.0.iter().filter(|(name, target)| other.0.get(*name) != Some(target))
    }
}

/// Renaming a directory moves the mounts below it, and the target would put them back.
fn ensure_in_place(init: &Process, mounts: &[PathBuf]) -> Result<()> {
    let view = MountView::of(init.pid)?;
    let table = fs::read_to_string(view.dir().join("mountinfo"))?;
    let points: Vec<_> = mountinfo::mounts(&table).map(|mount| mount.point).collect();

    match mounts.iter().find(|path| !points.contains(path)) {
        Some(path) => Err(Unsupported::MovedMount(path.clone()).into()),
        None => Ok(()),
    }
}
