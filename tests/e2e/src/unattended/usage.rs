//! Measures the memory, descriptors, mounts and loop devices that a cluster uses.

use std::path::Path;

use anyhow::{Context, Result};
use dray_linux::mountinfo;

use super::growth::{Resource, UsageHistory, UsageSample};
use crate::cluster::Cluster;
use crate::cluster::leaks::ClusterMarkers;
use crate::process::status_kib;

/// Adds what a cluster uses now to its history. All daemons must be running.
pub fn record_usage(cluster: &Cluster, history: &mut UsageHistory) -> Result<()> {
    let mut sample = UsageSample::new();
    for daemon in cluster.daemon_names() {
        let pid = cluster.pid(&daemon)?;
        sample.insert(format!("{daemon} (PID {pid})"), process_usage(pid)?);
    }

    let mut mounts = count_mounts("self", &[cluster.dir()])?;
    for node in cluster.node_names() {
        let data_dir = cluster.data_dir(&node)?;
        let agent = cluster.pid(&node)?.to_string();
        mounts += count_mounts(&agent, &[data_dir.as_path(), Path::new("/run/dray")])?;

        for (instance, pid) in cluster.shims_on(&node)? {
            // A shim may exit at any time.
            if let Ok(usage) = process_usage(pid) {
                sample.insert(format!("shim of {instance} (PID {pid})"), usage);
            }
        }
    }

    // These are totals, because mounts and loop devices move between the nodes with their tasks.
    let loop_devices = ClusterMarkers::of(cluster)?.count_loop_devices();
    let totals = vec![(Resource::Mounts, mounts), (Resource::LoopDevices, loop_devices)];
    sample.insert("cluster".to_owned(), totals);

    history.add(sample);
    Ok(())
}

fn process_usage(pid: i32) -> Result<Vec<(Resource, u64)>> {
    // Leaked memory is idle, so it is the first to be swapped out.
    let memory_kib = status_kib(pid, "RssAnon:")? + status_kib(pid, "VmSwap:")?;

    let dir = format!("/proc/{pid}/fd");
    let descriptors = std::fs::read_dir(&dir).context(dir)?.count() as u64;

    Ok(vec![(Resource::MemoryKib, memory_kib), (Resource::Descriptors, descriptors)])
}

/// Counts the mounts below `dirs` in the mount namespace of a process.
fn count_mounts(pid: &str, dirs: &[&Path]) -> Result<u64> {
    let path = format!("/proc/{pid}/mountinfo");
    let table = std::fs::read_to_string(&path).context(path)?;

    let points = mountinfo::mounts(&table).map(|mount| mount.point);
    Ok(points.filter(|point| dirs.iter().any(|dir| point.starts_with(dir))).count() as u64)
}
