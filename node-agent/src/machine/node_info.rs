//! Collects the node's capacity and capabilities, which are reported to the scheduler.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::Result;
use dray_linux::error::OsContext as _;
use dray_migration::dirty::DirtyTracking as Tracking;
use dray_migration::preflight::cpu;
use dray_model::CpuFeatures;
use dray_model::migration::DirtyTracking;
use dray_model::node::COMMON_SETTINGS;
use dray_model::node::{Capabilities, NodeInfo};
use dray_model::resources::ResourceAmounts;

use super::config::Config;
use super::kernel_files::read;
use super::limits::NodeLimits;

/// Describes this node: capacity, software versions and supported dirty-page tracking methods.
/// `criu` is the CRIU version, or empty if no usable CRIU is installed. `cgroup` is the machine's
/// cgroup layout.
///
/// The result is incomplete: [`super::Machine::current_info`] fills in the MTU, the addresses, the
/// public key and the shared paths.
pub(crate) fn describe_node(
    config: &Config,
    limits: &NodeLimits,
    criu: &str,
    cgroup: &str,
) -> Result<NodeInfo> {
    let cpus = std::thread::available_parallelism().context("count CPUs")?.get();
    let capacity = capacity(config, limits, cpus)?;

    Ok(NodeInfo {
        boot_id: config.boot_id()?,
        labels: config.labels.clone(),
        capacity,
        peer_address: config.listen,
        underlay_ip: config.underlay_ip,
        capabilities: Capabilities {
            kernel: read("/proc/sys/kernel/osrelease")?.trim().into(),
            criu: criu.into(),
            cgroup: cgroup.into(),
            agent_version: dray_proto::version::release(),
            cpus: u32::try_from(cpus).unwrap_or(u32::MAX),
            dirty_tracking: dirty_tracking(criu),
            cpu_features: cpu_features(),
            // `false` marks a directory as local to this node.
            host_paths: config.host_paths.iter().map(|offer| (offer.path.clone(), false)).collect(),
            firewall: has_firewall(),
            common_settings: common_settings(config),
            allows_commands: config.maintenance.allow_commands,
            counted: config.capacity.counted.clone(),
            // These are filled in later.
            shares: BTreeMap::new(),
            public_key: String::new(),
            mtu: 0,
            addresses: Vec::new(),
            host_user_addresses: Vec::new(),
        },
    })
}

/// Returns the configured `[capacity]`, with what the machine has as the default.
fn capacity(config: &Config, limits: &NodeLimits, cpus: usize) -> Result<ResourceAmounts> {
    let configured = &config.capacity;
    let machine_cpu_millis = u64::try_from(cpus).unwrap_or(1) * 1000;
    let machine_disk_bytes = disk_bytes(&config.data_dir)?;

    if configured.memory.is_some_and(|memory| memory.0 > limits.memory_bytes) {
        let mib = limits.memory_bytes >> 20;
        tracing::warn!(
            "capacity.memory exceeds the {mib} MiB that are available to tasks after \
             limits.memory_reserve"
        );
    }

    Ok(ResourceAmounts {
        cpu_millis: configured.cpu.map_or(machine_cpu_millis, |cpu| cpu.0),
        memory_bytes: configured.memory.map_or(limits.memory_bytes, |memory| memory.0),
        pids: configured.pids.unwrap_or(limits.pids),
        disk_bytes: configured.disk.map_or(machine_disk_bytes, |disk| disk.0),
    })
}

/// Returns the settings that must be the same on all nodes, by name.
fn common_settings(config: &Config) -> BTreeMap<String, u32> {
    let [first_id, vni, port] = COMMON_SETTINGS.map(String::from);
    BTreeMap::from([
        (first_id, config.first_id),
        (vni, config.vxlan.vni),
        (port, config.vxlan.port.into()),
    ])
}

fn has_firewall() -> bool {
    let checked = dray_network::check_firewall_support();
    if let Err(error) = &checked {
        tracing::error!(
            "the firewall is unavailable, so tasks with `allowFrom` or `egress` will not be \
             placed on this node: {error}"
        );
    }
    checked.is_ok()
}

/// The dirty-page tracking methods that a migration to or from this node may negotiate. As a
/// target, the node accepts memory tracked by any method. As a source, it uses the best one it has.
fn dirty_tracking(criu: &str) -> BTreeSet<DirtyTracking> {
    match Tracking::detect() {
        // Migration requires CRIU.
        _ if criu.is_empty() => BTreeSet::new(),
        Tracking::WriteProtect => {
            BTreeSet::from([DirtyTracking::WriteProtect, DirtyTracking::SoftDirty])
        }
        Tracking::SoftDirty => BTreeSet::from([DirtyTracking::SoftDirty]),
        Tracking::None => BTreeSet::new(),
    }
}

/// Reads the CPU's features. On failure returns an empty set, which disables the CPU compatibility
/// check.
fn cpu_features() -> CpuFeatures {
    match cpu::read() {
        Ok((flags, xsave_bytes)) => CpuFeatures { flags, xsave_bytes },
        Err(error) => {
            tracing::warn!("failed to read CPU features: {error}");
            CpuFeatures::default()
        }
    }
}

/// Disk capacity for volumes: 90% of the space that is free or already used by volumes. The rest is
/// left for new images, logs and containers' writable layers.
fn disk_bytes(data_dir: &Path) -> Result<u64> {
    let measured = || {
        let disk = rustix::fs::statvfs(data_dir)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        std::io::Result::Ok((free + taken_by_volumes(&data_dir.join("volumes"))?) / 10 * 9)
    };
    Ok(measured().path_context("measure the disk capacity of", data_dir)?)
}

fn taken_by_volumes(dir: &Path) -> std::io::Result<u64> {
    let taken = |volume: std::io::Result<std::fs::DirEntry>| {
        // A volume that is still being received has no image file yet.
        Ok(std::fs::metadata(volume?.path().join("image")).map_or(0, |image| image.blocks() * 512))
    };
    std::fs::read_dir(dir)?.map(taken).sum()
}
