//! What commands other than `local` know about the local cluster, which only Linux can run.

#[cfg(target_os = "linux")]
pub(crate) use linux::{daemon_logs, sockets};
#[cfg(not(target_os = "linux"))]
pub(crate) use other::{daemon_logs, sockets};

#[cfg(target_os = "linux")]
mod linux {
    use std::path::{Path, PathBuf};

    use dray_local::Cluster;
    pub(crate) use dray_local::sockets;

    /// Returns the name and log path of each daemon of the local cluster in `dir`. Empty if there
    /// is no cluster.
    pub(crate) fn daemon_logs(dir: &Path) -> anyhow::Result<Vec<(String, PathBuf)>> {
        let Some(cluster) = Cluster::open(dir)? else { return Ok(Vec::new()) };
        let layout = cluster.layout();
        let daemons = layout.members().into_iter().filter(|member| member.has_process());
        Ok(daemons.map(|member| (member.to_string(), layout.log(member))).collect())
    }
}

#[cfg(not(target_os = "linux"))]
mod other {
    use std::path::{Path, PathBuf};

    pub(crate) fn sockets(_dir: &Path) -> Vec<PathBuf> {
        Vec::new()
    }

    pub(crate) fn daemon_logs(_dir: &Path) -> anyhow::Result<Vec<(String, PathBuf)>> {
        Ok(Vec::new())
    }
}
