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
    /// Applies the configured limits, and derives the others from the machine's disk, memory and
    /// PIDs.
    pub(super) fn from_config(config: &Config) -> Result<NodeLimits> {
        let limits = config.limits;
        let dir = config.data_dir.clone();
        let configured_or =
            |configured: Option<MemoryBytes>, default| configured.map_or(default, |bytes| bytes.0);
        let disk = rustix::fs::statvfs(&dir).path_context("get the disk size of", &dir)?;

        // A tmpfs without a limit reports zero blocks.
        let disk =
            if disk.f_blocks == 0 { u64::MAX } else { disk.f_blocks.saturating_mul(disk.f_frsize) };
        let memory = Meminfo::current().context("failed to read /proc/meminfo")?.mem_total;
        // By default the system keeps 5 % of the memory, but between 128 MiB and 2 GiB.
        let memory_reserve =
            configured_or(limits.memory_reserve, (memory / 20).clamp(128 << 20, 2 << 30));

        ensure!(
            memory_reserve < memory,
            "limits.memory_reserve must be less than the machine's {} MiB of memory",
            memory >> 20
        );

        let machine_pids =
            number("/proc/sys/kernel/pid_max")?.min(number("/proc/sys/kernel/threads-max")?);
        let image = UnpackLimits::default();
        // By default 5 % of the disk stays free, up to 4 GiB, and one container may fill half of
        // it. A quarter of the PIDs is always left to the system.
        Ok(NodeLimits {
            reserve: DiskReserve {
                dir,
                bytes: configured_or(limits.disk_reserve, (disk / 20).min(4 << 30)),
            },
            image: UnpackLimits {
                max_bytes: configured_or(limits.image, image.max_bytes),
                ..image
            },
            container_files_bytes: configured_or(limits.container_files, disk / 2),
            memory_bytes: memory - memory_reserve,
            pids: machine_pids / 4 * 3,
        })
    }
}

fn number(path: &str) -> Result<u64> {
    read(path)?.trim().parse().with_context(|| format!("failed to parse {path}"))
}
