//! Node-wide limits on tasks and container images, which leave enough resources for the system and
//! the agent.

use anyhow::{Context as _, Result, ensure};
use dray_image::{DiskReserve, UnpackLimits};
use dray_linux::error::OsContext as _;
use dray_model::MemoryBytes;
use procfs::{Current as _, Meminfo};

use super::config::Config;
use super::kernel_files::read;

/// The node's effective `[limits]`, with defaults derived from the machine's size.
#[derive(Debug)]
pub(crate) struct NodeLimits {
    pub(crate) reserve: DiskReserve,
    pub(crate) image: UnpackLimits,
    /// Maximum bytes that one container may write outside its volumes.
    pub(crate) container_files_bytes: u64,
    /// Combined memory limit of all tasks.
    pub(crate) memory_bytes: u64,
    /// Combined limit on the processes and threads of all tasks.
    pub(crate) pids: u64,
}

impl NodeLimits {
    pub(super) fn from_config(config: &Config) -> Result<NodeLimits> {
        let limits = config.limits;
        let dir = config.data_dir.clone();
        let or = |set: Option<MemoryBytes>, default| set.map_or(default, |bytes| bytes.0);
        let disk = rustix::fs::statvfs(&dir).path_context("get the disk size of", &dir)?;

        // A tmpfs without a limit reports zero blocks.
        let disk =
            if disk.f_blocks == 0 { u64::MAX } else { disk.f_blocks.saturating_mul(disk.f_frsize) };
        let memory = Meminfo::current().context("failed to read /proc/meminfo")?.mem_total;
        let memory_reserve = or(limits.memory_reserve, (memory / 20).clamp(128 << 20, 2 << 30));

        ensure!(
            memory_reserve < memory,
            "limits.memory_reserve must be less than the machine's {} MiB of memory",
            memory >> 20
        );

        let pids = number("/proc/sys/kernel/pid_max")?.min(number("/proc/sys/kernel/threads-max")?);
        let image = UnpackLimits::default();
        Ok(NodeLimits {
            reserve: DiskReserve { dir, bytes: or(limits.disk_reserve, (disk / 20).min(4 << 30)) },
            image: UnpackLimits { max_bytes: or(limits.image, image.max_bytes), ..image },
            container_files_bytes: or(limits.container_files, disk / 2),
            memory_bytes: memory - memory_reserve,
            pids: pids / 4 * 3,
        })
    }
}

fn number(path: &str) -> Result<u64> {
    read(path)?.trim().parse().with_context(|| format!("failed to parse {path}"))
}
