//! Node-wide limits on tasks and container images, which leave enough resources for the system and
//! the agent.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use dray_image::{DiskReserve, UnpackLimits};
use dray_linux::error::OsContext as _;
use dray_model::MemoryBytes;
use procfs::{Current as _, Meminfo};

use super::config::Config;
use super::format::describe_missing_feature;
use super::kernel_files::read;

/// The node's effective `[limits]`, with defaults derived from the machine's size.
#[derive(Debug)]
pub(crate) struct NodeLimits {
    pub(crate) reserve: DiskReserve,
    /// Whether the disk's file system allocates space in advance. Otherwise all volumes are thin.
    pub(crate) can_allocate: bool,
    pub(crate) image: UnpackLimits,
    /// Maximum bytes that one container may write outside its volumes.
    pub(crate) container_files_bytes: u64,
    /// Combined memory limit of all tasks.
    pub(crate) memory_bytes: u64,
    /// Combined limit on the processes and threads of all tasks.
    pub(crate) pids: u64,
}

impl NodeLimits {
    /// Applies the configured limits, and derives the others from the machine's disk, memory and
    /// PIDs.
    pub(super) fn from_config(config: &Config) -> Result<NodeLimits> {
        let configured = config.limits;
        let disk_bytes = disk_size_bytes(&config.data_dir)?;
        let memory_bytes = Meminfo::current().context("failed to read /proc/meminfo")?.mem_total;

        // By default the system keeps 5 % of the memory, but between 128 MiB and 2 GiB.
        let default_memory_reserve = (memory_bytes / 20).clamp(128 << 20, 2 << 30);
        let memory_reserve = bytes_or(configured.memory_reserve, default_memory_reserve);
        ensure!(
            memory_reserve < memory_bytes,
            "limits.memory_reserve must be less than the machine's {} MiB of memory",
            memory_bytes >> 20
        );

        // By default 5 % of the disk stays free, up to 4 GiB, and one container may fill half of
        // the disk.
        let disk_reserve = bytes_or(configured.disk_reserve, (disk_bytes / 20).min(4 << 30));
        let container_files_bytes = bytes_or(configured.container_files, disk_bytes / 2);

        // A quarter of the PIDs is always left to the system.
        let machine_pids = read_number("/proc/sys/kernel/pid_max")?
            .min(read_number("/proc/sys/kernel/threads-max")?);
        let pids = machine_pids / 4 * 3;

        let defaults = UnpackLimits::default();
        let image =
            UnpackLimits { max_bytes: bytes_or(configured.image, defaults.max_bytes), ..defaults };

        Ok(NodeLimits {
            reserve: DiskReserve::new(config.data_dir.clone(), disk_reserve),
            can_allocate: can_allocate(&config.data_dir),
            image,
            container_files_bytes,
            memory_bytes: memory_bytes - memory_reserve,
            pids,
        })
    }
}

/// Only a data directory that release 1.0 has accepted can lack a feature.
fn can_allocate(data_dir: &Path) -> bool {
    let Some(missing) = dray_volume::find_missing_feature(data_dir) else { return true };
    tracing::warn!("{}", describe_missing_feature(data_dir, missing));
    false
}

fn bytes_or(configured: Option<MemoryBytes>, default_bytes: u64) -> u64 {
    configured.map_or(default_bytes, |bytes| bytes.0)
}

fn disk_size_bytes(dir: &Path) -> Result<u64> {
    let disk = rustix::fs::statvfs(dir).path_context("get the disk size of", dir)?;
    // A tmpfs without a limit reports zero blocks.
    Ok(if disk.f_blocks == 0 { u64::MAX } else { disk.f_blocks.saturating_mul(disk.f_frsize) })
}

fn read_number(path: &str) -> Result<u64> {
    read(path)?.trim().parse().with_context(|| format!("failed to parse {path}"))
}
