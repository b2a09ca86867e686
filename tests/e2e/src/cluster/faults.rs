//! Fault injection: failpoints that pause or fail a migration at a known step, and network
//! partitions between nodes.
//!
//! An agent started with `DRAY_FAILPOINTS=DIR` checks for the file `DIR/<node>.<point>` at each
//! failpoint. The file's content selects the action, and the agent creates `<file>.reached` when it
//! hits the failpoint.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;

/// A step of a start, migration or checkpoint at which a fault can be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultPoint {
    /// Source: connected to the target, nothing copied yet.
    SourcePreCopy,
    /// Source: the task's CPU was throttled, before the next pre-copy round.
    SourceThrottled,
    /// Source: about to freeze the task, which is still running.
    SourceConverged,
    /// Source: a pre-restore begins. Failing here treats the target's vDSO as another kernel's.
    SourceComparingVdso,
    /// Source: the task is frozen, but CRIU has not started the dump.
    SourceDumping,
    /// Source: the task is frozen. Failing here silently skips one dirty page.
    SourceTrackingPages,
    /// Source: the task is frozen. Failing here silently skips the latest volume writes, bypassing
    /// the write tracker's audit.
    SourceTrackingVolumes,
    /// Source: the dump is complete and CRIU is paused, but the dump hasn't been sent.
    SourceFrozen,
    /// Source: the dump is partially sent.
    SourceSending,
    /// Source: the target has received everything.
    SourceSent,
    /// Source: the migration is committed, but the frozen processes haven't been killed.
    SourceCommitted,
    /// Source: the migration is aborted, but the task is still frozen.
    SourceThawing,
    /// Source, during post-copy: about to serve memory pages to the target.
    SourceServingPages,
    /// A checkpoint's content is complete, but its file isn't durable yet.
    CheckpointWritten,
    /// A checkpoint was restored, but its processes haven't been resumed.
    CheckpointRestored,
    /// A task is about to start, before its images and secrets are fetched.
    Starting,
    /// Source or target: about to remove its instance of the task.
    Removing,
    /// Target: preparing. Failing here skips restoring the state that CRIU itself loses.
    TargetCarrying,
    /// Target: about to report the Prepared phase.
    TargetPrepared,
    /// Target: a file tree starts to arrive. Runs on the thread that unpacks it.
    TargetUnpacking,
    /// Target: the first pages have arrived, but none is stored yet.
    TargetReceivingPages,
    /// Target: a pre-restore has its blank init, and is about to build the processes.
    TargetBuilding,
    /// Target: buffering the packets that this node sends to the frozen task.
    TargetHolding,
    /// Target: everything has arrived, but isn't acknowledged to the source yet.
    TargetSealed,
    /// Target: everything has arrived, and the restore is about to start.
    TargetReceived,
    /// Target: CRIU has created the namespaces, but the network isn't attached yet.
    TargetJoining,
    /// Target: CRIU has created the processes, but their loopback traffic is still blocked.
    TargetRestoring,
    /// Target: the processes are restored and frozen, before the Restored phase is reported.
    TargetRestored,
    /// Target: the migration is committed, but the task hasn't resumed.
    TargetCommitted,
    /// Target: holds the task's lease, and is about to tell the shim to resume.
    TargetResuming,
    /// Target, during post-copy: the task is running, but some memory is still missing.
    TargetFilling,
}

impl FaultPoint {
    /// Returns whether this failpoint is on the source node rather than the target.
    #[must_use]
    pub fn is_on_source(self) -> bool {
        self.name().starts_with("source")
    }

    /// Returns the failpoint's name as the agents know it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            FaultPoint::SourcePreCopy => "source-precopy",
            FaultPoint::SourceThrottled => "source-throttled",
            FaultPoint::SourceConverged => "source-converged",
            FaultPoint::SourceComparingVdso => "source-comparing-vdso",
            FaultPoint::SourceDumping => "source-dumping",
            FaultPoint::SourceTrackingPages => "source-tracking-pages",
            FaultPoint::SourceTrackingVolumes => "source-tracking-volumes",
            FaultPoint::SourceFrozen => "source-frozen",
            FaultPoint::SourceSending => "source-sending",
            FaultPoint::SourceSent => "source-sent",
            FaultPoint::SourceCommitted => "source-committed",
            FaultPoint::SourceThawing => "source-thawing",
            FaultPoint::SourceServingPages => "source-serving-pages",
            FaultPoint::CheckpointWritten => "checkpoint-written",
            FaultPoint::CheckpointRestored => "checkpoint-restored",
            FaultPoint::Starting => "starting",
            FaultPoint::Removing => "removing",
            FaultPoint::TargetCarrying => "target-carrying",
            FaultPoint::TargetPrepared => "target-prepared",
            FaultPoint::TargetUnpacking => "target-unpacking",
            FaultPoint::TargetReceivingPages => "target-receiving-pages",
            FaultPoint::TargetBuilding => "target-building",
            FaultPoint::TargetHolding => "target-holding",
            FaultPoint::TargetSealed => "target-sealed",
            FaultPoint::TargetReceived => "target-received",
            FaultPoint::TargetJoining => "target-joining",
            FaultPoint::TargetRestoring => "target-restoring",
            FaultPoint::TargetRestored => "target-restored",
            FaultPoint::TargetCommitted => "target-committed",
            FaultPoint::TargetResuming => "target-resuming",
            FaultPoint::TargetFilling => "target-filling",
        }
    }
}

/// What an agent does when it hits a failpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultAction {
    /// Wait until the failpoint is removed.
    Pause,
    /// Fail the current step.
    Fail,
}

/// An active failpoint. Dropping it removes the failpoint, which ends a pause.
#[derive(Debug)]
pub struct Failpoint {
    file: PathBuf,
}

impl Failpoint {
    /// Sets a failpoint on a node by writing its file in `dir`.
    pub fn set(
        dir: &Path,
        node: &str,
        point: FaultPoint,
        action: FaultAction,
    ) -> Result<Failpoint> {
        let file = dir.join(format!("{node}.{}", point.name()));
        let word = match action {
            FaultAction::Pause => "pause",
            FaultAction::Fail => "fail",
        };
        let failpoint = Failpoint { file };
        failpoint.clear_marker();

        // Write and rename, so that the agent never reads an empty file.
        let file = &failpoint.file;
        let draft = file.with_extension("draft");
        std::fs::write(&draft, word)
            .with_context(|| format!("failed to write {}", draft.display()))?;
        std::fs::rename(&draft, file).with_context(|| {
            format!("failed to rename the failpoint file to {}", file.display())
        })?;

        Ok(failpoint)
    }

    /// Waits until the agent hits the failpoint, for as long as a migration may take.
    pub fn wait_reached(&self) -> Result<()> {
        let mark = self.marker_path();
        crate::wait::until(&mark.display().to_string(), super::MIGRATION_TIMEOUT, || {
            Ok(mark.exists().then_some(()))
        })
    }

    /// Returns whether the agent has hit the failpoint.
    #[must_use]
    pub fn is_reached(&self) -> bool {
        self.marker_path().exists()
    }

    /// Removes the `.reached` marker, which an earlier, still active failpoint at the same step may
    /// have left.
    fn clear_marker(&self) {
        let _ = std::fs::remove_file(self.marker_path());
    }

    fn marker_path(&self) -> PathBuf {
        let mut name = self.file.clone().into_os_string();
        name.push(".reached");
        name.into()
    }
}

impl Drop for Failpoint {
    fn drop(&mut self) {
        // The file is already gone if the agent consumed it or the cluster's directory was removed.
        let _ = std::fs::remove_file(&self.file);
        self.clear_marker();
    }
}

/// A one-way network partition: one node drops all packets from another node's underlay address.
/// Dropping the value heals it.
#[derive(Debug)]
pub struct Partition {
    net: String,
}

impl Partition {
    /// Makes `node` drop all packets from `other`.
    pub fn between(cluster: &Cluster, node: &str, other: &str) -> Result<Partition> {
        let other = cluster.member(other)?.underlay();
        let cut = Partition { net: format!("--net={}", cluster.netns(node)?.display()) };
        cut.nft(&format!(
            "table inet cut {{ chain in {{ type filter hook input priority -300; ip saddr {other} \
             drop; }}; }}"
        ))?;
        Ok(cut)
    }

    fn nft(&self, rules: &str) -> Result<()> {
        let output = Command::new("nsenter")
            .args([&self.net, "nft", rules])
            .output()
            .context("failed to run nft")?;

        ensure!(
            output.status.success(),
            "nft {rules}: {}",
            String::from_utf8_lossy(&output.stderr)
        );

        Ok(())
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        if let Err(error) = self.nft("delete table inet cut") {
            eprintln!("{error:#}");
        }
    }
}
