//! Point-in-time snapshots of all volumes of a task (a consistency group), taken while the task
//! runs. Volume replicas, exports and backups are built from them.
//!
//! ```text
//! pre-copy rounds (each at most half the last)
//!   -> freeze all -> spool the rest -> thaw all -> send the spool
//! ```
//!
//! The task can't write while its volumes are frozen, so the freeze never waits for the reader: the
//! remaining blocks go to a spool, which spills from memory to a temporary file when it grows
//! large. However slow the reader is, the spool uses at most [`SPOOL_MEMORY_BYTES`] of memory, and
//! a snapshot is at most about four times the size of the volumes.
//!
//! Format (little-endian): any number of rounds (see `dray_volume`), each preceded by its volume's
//! index (4 bytes); then [`END_MARKER`] and the snapshot time in Unix milliseconds (8 bytes).

use std::io::{self, Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use dray_host::clock::unix_ms;
use dray_image::DiskReserve;
use dray_model::VolumeDir;
use dray_volume::{self as volume, BlockSender, ImageAtRest, MountCheck, VolumeFreezeGuard};
use tempfile::SpooledTempFile;

use crate::instance::{LocalVolume, UnlimitedIo, explain_mount_failure, local_volume, spare_bytes};
use crate::machine::Machine;
use crate::machine::volume_links::SenderGuard;

/// A volume snapshot stops copying blocks in advance, and freezes the volumes, when at most this
/// many dirty bytes remain. Half of [`SPOOL_MEMORY_BYTES`], so that the rest normally fits into
/// memory.
const PRECOPY_THRESHOLD_BYTES: u64 = 16 << 20;
/// Maximum bytes of frozen volumes' blocks to buffer in memory. Beyond that, the buffer spills to a
/// temporary file. Balances the agent's memory against the disk writes that lengthen the freeze.
const SPOOL_MEMORY_BYTES: usize = 32 << 20;
/// Ends a volume snapshot stream. It is written after the last round of blocks, where the next
/// volume index would be.
const END_MARKER: u32 = u32::MAX;

/// Takes snapshots of a group of volumes. Every snapshot after the first is incremental.
pub(super) struct Snapshotter {
    members: Vec<Member>,
    /// The disk that the frozen volumes' buffered blocks spill to if they outgrow the memory
    /// buffer.
    disk: DiskReserve,
    /// Any one of the snapshotted volumes. It identifies the task whose I/O limits are lifted while
    /// the volumes are frozen.
    rate_limited_volume: Option<(Machine, LocalVolume)>,
    /// One for each unmounted volume.
    _mount_checks: Vec<MountCheck>,
}

/// One volume to snapshot.
pub(super) struct SnapshotInput {
    pub(super) image: PathBuf,
    /// The volume's mount point while a task uses it.
    pub(super) files: PathBuf,
    /// Tracks the volume's writes. `None` if the volume isn't mounted.
    pub(super) source: Option<SenderGuard>,
}

enum Member {
    Mounted {
        source: SenderGuard,
        input: SnapshotInput,
        size_bytes: u64,
    },
    /// An unmounted volume. Its writes are not tracked, so it must stay unmodified and supports
    /// only one snapshot.
    AtRest {
        input: SnapshotInput,
        image: ImageAtRest,
    },
}

impl Snapshotter {
    /// Fails if one of the volumes doesn't mount. Its snapshot would replace a good replica, and
    /// make good backups expire.
    pub(super) fn open(inputs: Vec<SnapshotInput>, disk: &DiskReserve) -> Result<Snapshotter> {
        let mut checks = Vec::new();
        for input in inputs.iter().filter(|input| input.source.is_none()) {
            let image = &input.image;
            ensure!(image.exists(), "volume image not found on this node: {}", image.display());
            checks.push(
                volume::check_mount(image, spare_bytes(disk)).map_err(explain_mount_failure)?,
            );
        }

        Ok(Snapshotter { _mount_checks: checks, ..Snapshotter::open_unchecked(inputs, disk)? })
    }

    pub(super) fn open_unchecked(
        inputs: Vec<SnapshotInput>,
        disk: &DiskReserve,
    ) -> Result<Snapshotter> {
        Ok(Snapshotter {
            members: inputs.into_iter().map(Member::open).collect::<Result<_>>()?,
            disk: disk.clone(),
            rate_limited_volume: None,
            _mount_checks: Vec::new(),
        })
    }

    /// Lifts the I/O limits of the volume's task whenever a snapshot freezes its filesystems.
    /// Otherwise all writers would wait for a rate-limited flush.
    pub(super) fn lifting_io_limits(
        self,
        machine: &Machine,
        volume: Option<&VolumeDir>,
    ) -> Snapshotter {
        Snapshotter {
            rate_limited_volume: volume.map(|dir| (machine.clone(), local_volume(machine, dir))),
            ..self
        }
    }

    /// Reads what the replicas already have.
    pub(super) fn resync(&mut self, baselines: &mut impl Read) -> Result<()> {
        for member in &mut self.members {
            match member {
                Member::Mounted { source, .. } => source.resync(baselines)?,
                Member::AtRest { image, .. } => image.resync(baselines)?,
            }
        }
        Ok(())
    }

    /// Notes that the replicas have committed the last snapshot.
    pub(super) fn confirm(&mut self) {
        for (_, source, _) in self.mounted() {
            source.confirm();
        }
    }

    /// Returns whether [`Snapshotter::send`] may be called again to send an incremental snapshot.
    /// False if a volume is unmounted, or was resized and so may have been modified without write
    /// tracking.
    pub(super) fn is_incremental(&self) -> bool {
        self.members.iter().all(|member| match member {
            Member::Mounted { input, size_bytes, .. } => {
                input.image.metadata().is_ok_and(|image| image.len() == *size_bytes)
            }
            Member::AtRest { .. } => false,
        })
    }

    /// Writes one snapshot of the volumes to `out`. After an error, the snapshotter must not be
    /// used again.
    pub(super) fn send(
        &mut self,
        out: &mut impl Write,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<()> {
        // Writes to an unmounted ("at rest") volume aren't tracked. It is sent in a single round,
        // and checked before and after to be unchanged.
        self.check_unmounted_untouched()?;
        for (index, member) in (0_u32..).zip(&self.members) {
            if let Member::AtRest { image, .. } = member {
                out.write_all(&index.to_le_bytes())?;
                image.send(out)?;
            }
        }

        // Mounted volumes are sent while the task writes, and only the rest during a freeze.
        self.precopy(out, is_wanted)?;
        ensure!(is_wanted(), "snapshot canceled");
        let (mut rest, at_ms) = self.spool_rest()?;
        self.check_unmounted_untouched()?;

        rest.rewind()?;
        io::copy(&mut rest, out)?;
        out.write_all(&END_MARKER.to_le_bytes())?;
        out.write_all(&at_ms.to_le_bytes())?;

        Ok(out.flush()?)
    }

    fn check_unmounted_untouched(&self) -> Result<()> {
        for member in &self.members {
            member.check_untouched()?;
        }
        Ok(())
    }

    /// Sends the volumes' dirty blocks in rounds while the task keeps writing, for as long as each
    /// round is at most half the size of the last.
    fn precopy(&mut self, out: &mut impl Write, is_wanted: &dyn Fn() -> bool) -> Result<()> {
        let mut limit_bytes = u64::MAX;
        loop {
            let pending =
                self.mounted().map(|(_, source, _)| source.pending()).sum::<Result<u64, _>>()?;
            if pending <= PRECOPY_THRESHOLD_BYTES || pending > limit_bytes || !is_wanted() {
                return Ok(());
            }

            let mut sent_bytes = 0;
            for (index, source, _) in self.mounted() {
                out.write_all(&index.to_le_bytes())?;
                sent_bytes += source.send_while(out, is_wanted)?.data_bytes;
            }

            limit_bytes = if sent_bytes > limit_bytes { 0 } else { sent_bytes / 2 };
        }
    }

    /// Freezes all volumes and copies their remaining dirty blocks to a buffer (the spool). Returns
    /// the buffer and the snapshot time in Unix ms.
    ///
    /// Freezing the volumes one by one still yields a consistent snapshot: a write to a frozen
    /// volume blocks, so no write that depends on it can reach another volume.
    fn spool_rest(&mut self) -> Result<(SpooledTempFile, u64)> {
        let mount_points: Vec<PathBuf> = self.mounted().map(|(_, _, dir)| dir.clone()).collect();
        let disk = self.disk.clone();
        let mut spool =
            Spool { file: tempfile::spooled_tempfile_in(SPOOL_MEMORY_BYTES, &disk.dir), disk };
        // Freezing a volume flushes it while the task's writers wait. Lift the task's I/O limits
        // until this function returns, so that they don't slow that flush down.
        let _lifted_io_limits = match &self.rate_limited_volume {
            Some((machine, volume)) => Some(UnlimitedIo::for_volume(machine, volume)?),
            None => None,
        };

        // The watchdog must run for as long as any volume is frozen. It is declared before
        // `frozen`, whose guards thaw the volumes, so that it is dropped after them.
        let _thaw_watchdog = ThawWatchdog::start(&mount_points)
            .context("failed to start the watchdog that thaws volumes if the agent dies")?;
        let frozen = mount_points
            .iter()
            .map(|dir| volume::freeze(dir))
            .collect::<Result<Vec<VolumeFreezeGuard>, _>>()?;
        let at_ms = unix_ms();

        for ((index, source, _), frozen) in self.mounted().zip(&frozen) {
            spool.write_all(&index.to_le_bytes())?;
            source.send_final(&mut spool, frozen)?;
        }

        // Unmounting a volume ends its freeze early, so the copied blocks may be inconsistent.
        ensure!(
            frozen.iter().all(VolumeFreezeGuard::is_still_frozen),
            "a volume was unmounted during the snapshot"
        );

        Ok((spool.file, at_ms))
    }

    fn mounted(&mut self) -> impl Iterator<Item = (u32, &mut BlockSender, &PathBuf)> {
        (0..).zip(&mut self.members).filter_map(|(index, member)| match member {
            Member::Mounted { source, input, .. } => Some((index, &mut **source, &input.files)),
            Member::AtRest { .. } => None,
        })
    }
}

/// Reads exactly one snapshot of `count` volumes and returns the snapshot time. `take_round` reads
/// one round of blocks for the volume with the given index.
pub(super) fn read_snapshot<R: Read>(
    stream: &mut R,
    count: usize,
    mut take_round: impl FnMut(usize, &mut R) -> Result<()>,
) -> Result<u64> {
    loop {
        let index = u32::from_le_bytes(read_array(stream)?);
        if index == END_MARKER {
            return Ok(u64::from_le_bytes(read_array(stream)?));
        }
        let index = usize::try_from(index).ok().filter(|index| *index < count);
        take_round(index.context("snapshot is corrupt: volume index out of range")?, stream)?;
    }
}

pub(super) fn read_array<const N: usize>(stream: &mut impl Read) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).context("failed to read the snapshot")?;
    Ok(bytes)
}

impl SnapshotInput {
    fn is_mounted(&self) -> bool {
        volume::usage(&self.image, &self.files).is_ok()
    }
}

impl Member {
    fn open(mut input: SnapshotInput) -> Result<Member> {
        let Some(source) = input.source.take() else {
            return Ok(Member::AtRest { image: ImageAtRest::open(&input.image)?, input });
        };
        Ok(Member::Mounted { source, size_bytes: input.image.metadata()?.len(), input })
    }

    fn check_untouched(&self) -> Result<()> {
        if let Member::AtRest { input, image } = self {
            ensure!(!input.is_mounted(), "a task started using the volume during the snapshot");
            image.check_unmodified()?;
        }
        Ok(())
    }
}

/// Buffers the remaining blocks of frozen volumes, and fails rather than fill the node's disk.
struct Spool {
    file: SpooledTempFile,
    disk: DiskReserve,
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.file.is_rolled() {
            self.disk.check()?;
        }
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A watchdog process that thaws volumes if the agent dies while they are frozen. The kernel would
/// otherwise leave them frozen and the task blocked.
struct ThawWatchdog(Child);

impl ThawWatchdog {
    /// Starts the watchdog for the volumes that are mounted at `dirs`, and waits until it runs.
    fn start(dirs: &[PathBuf]) -> Result<ThawWatchdog> {
        // The script blocks in `read` until its stdin, a pipe from the agent, reaches EOF, and then
        // thaws the volumes. EOF comes only after the agent's last thread has exited, so any
        // in-flight freeze has completed by then. Normally, dropping the watchdog kills the
        // script before that.
        const SCRIPT: &str =
            r#"command -v fsfreeze || exit; read -r _; for dir; do fsfreeze -u "$dir"; done"#;

        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT, "dray-thaw-guard"]).args(dirs).process_group(0);
        let mut guard = ThawWatchdog(
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?,
        );

        // `command -v` prints the path of `fsfreeze`, so the first byte of output proves that the
        // script runs and can thaw. Without `fsfreeze`, the script exits silently and the read
        // fails.
        let stdout = guard.0.stdout.as_mut();
        let stdout =
            stdout.context("failed to start the helper that thaws volumes if the agent crashes")?;
        let mut first_byte = [0];
        let ready = stdout.read_exact(&mut first_byte);
        ready.context("fsfreeze not found on this node; install util-linux")?;

        Ok(guard)
    }
}

impl Drop for ThawWatchdog {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests;
