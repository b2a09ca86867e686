//! Gives a container the cgroups below its own ("Delegation" in the kernel's cgroup-v2.rst).
//!
//! The files with the container's limits, `cgroup.freeze` and `cgroup.kill` stay the property of
//! the node's root user.

use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;

use dray_linux::cgroup::{DEPTH_MAX, DESCENDANTS_MAX, processes};
use dray_linux::error::OsContext;

use super::{Cgroup, CgroupError, CgroupVersion};

impl Cgroup {
    /// Lets the host user `owner` create cgroups in this one, and move processes between them.
    pub(crate) fn delegate(&self, owner: u32) -> Result<(), CgroupError> {
        let dir = self.v2_dir()?;
        for (name, most) in
            [("cgroup.max.descendants", DESCENDANTS_MAX), ("cgroup.max.depth", DEPTH_MAX)]
        {
            fs::write(dir.join(name), most.to_string()).path_context("write", dir.join(name))?;
        }

        for name in ["", "cgroup.procs", "cgroup.threads", "cgroup.subtree_control"] {
            chown(dir.join(name), Some(owner), Some(owner))
                .path_context("delegate", dir.join(name))?;
        }

        Ok(())
    }

    pub(crate) fn v2_dir(&self) -> Result<&Path, CgroupError> {
        let found =
            self.hierarchies.iter().find(|hierarchy| hierarchy.version == CgroupVersion::V2);
        found.map(|hierarchy| hierarchy.dir.as_path()).ok_or(CgroupError::NoV2)
    }

    /// Returns the cgroup at or below this one that has the process. Once a cgroup has enabled
    /// controllers for its children, only those can take processes.
    pub(crate) fn subgroup_of(&self, pid: i32) -> Result<Cgroup, CgroupError> {
        let mut own = self.clone();
        for hierarchy in
            own.hierarchies.iter_mut().filter(|hierarchy| hierarchy.version == CgroupVersion::V2)
        {
            let all = processes(&hierarchy.dir)
                .path_context("list the processes of cgroup", &hierarchy.dir)?;
            if let Some((dir, _)) = all.into_iter().find(|(_, pids)| pids.contains(&pid)) {
                hierarchy.dir = dir;
            }
        }
        Ok(own)
    }
}
