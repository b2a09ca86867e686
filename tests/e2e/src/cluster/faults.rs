//! The agents' failpoints: a migration held or broken at a known step.
//!
//! An agent that was started with `DRAY_FAILPOINTS=DIR` looks for the file
//! `DIR/<node>.<point>` when it comes to a point. Its content says what shall
//! happen; `<file>.reached` says that it did. Also: the network between two nodes.

use crate::cluster::Cluster;
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Where in a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Point {
    /// Source: the way to the target is open; nothing was copied yet.
    SourcePreCopy,
    /// Source: the task's processor time was lowered; before the next round.
    SourceThrottled,
    /// Source: about to freeze the task; it still runs.
    SourceConverged,
    /// Source: frozen, and CRIU has not looked at it yet.
    SourceDumping,
    /// Source: frozen. If this fails, one changed page is silently left out.
    SourceTrackingPages,
    /// Source: frozen. If this fails, the latest writes to the volumes are silently left out, past the audit.
    SourceTrackingVolumes,
    /// Source: dumped, CRIU held; nothing sent.
    SourceFrozen,
    /// Source: some of it sent.
    SourceSending,
    /// Source: the target has everything.
    SourceSent,
    /// Source: the log says Committed; nothing killed.
    SourceCommitted,
    /// Source: the log says Aborted; still frozen.
    SourceThawing,
    /// Source, after a post-copy: about to give some of its memory.
    SourceLending,
    /// A checkpoint has all of its content; its file isn't on the disk yet.
    CheckpointWritten,
    /// A checkpoint was restored, and is held.
    CheckpointRestored,
    /// Either side: about to remove what it has.
    Removing,
    /// Target: it prepares. If this fails, it will carry nothing of what CRIU loses.
    TargetCarrying,
    /// Target: before it reports Prepared.
    TargetPrepared,
    /// Target: a tree of files begins to arrive; on the thread that is to make it.
    TargetUnpacking,
    /// Target: the first pages have arrived; none is put away.
    TargetReceivingPages,
    /// Target: it keeps back what this node sends to the frozen task.
    TargetHolding,
    /// Target: everything has arrived; the source doesn't know yet.
    TargetSealed,
    /// Target: has everything; before it restores.
    TargetReceived,
    /// Target: CRIU has made the namespaces; no network yet.
    TargetJoining,
    /// Target: CRIU has made the processes; their loopback link is still closed.
    TargetRestoring,
    /// Target: restored and held; before it reports that.
    TargetRestored,
    /// Target: the log says Committed; not resumed.
    TargetCommitted,
    /// Target: its lease is there; about to tell the shim.
    TargetResuming,
    /// Target: the task runs; not all of its memory is there yet.
    TargetFilling,
}

impl Point {
    /// Whether the source comes to it, and not the target.
    #[must_use]
    pub fn is_sources(self) -> bool {
        self.name().starts_with("source")
    }

    /// What the agents call it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Point::SourcePreCopy => "source-precopy",
            Point::SourceThrottled => "source-throttled",
            Point::SourceConverged => "source-converged",
            Point::SourceDumping => "source-dumping",
            Point::SourceTrackingPages => "source-tracking-pages",
            Point::SourceTrackingVolumes => "source-tracking-volumes",
            Point::SourceFrozen => "source-frozen",
            Point::SourceSending => "source-sending",
            Point::SourceSent => "source-sent",
            Point::SourceCommitted => "source-committed",
            Point::SourceThawing => "source-thawing",
            Point::SourceLending => "source-lending",
            Point::CheckpointWritten => "checkpoint-written",
            Point::CheckpointRestored => "checkpoint-restored",
            Point::Removing => "removing",
            Point::TargetCarrying => "target-carrying",
            Point::TargetPrepared => "target-prepared",
            Point::TargetUnpacking => "target-unpacking",
            Point::TargetReceivingPages => "target-receiving-pages",
            Point::TargetHolding => "target-holding",
            Point::TargetSealed => "target-sealed",
            Point::TargetReceived => "target-received",
            Point::TargetJoining => "target-joining",
            Point::TargetRestoring => "target-restoring",
            Point::TargetRestored => "target-restored",
            Point::TargetCommitted => "target-committed",
            Point::TargetResuming => "target-resuming",
            Point::TargetFilling => "target-filling",
        }
    }
}

/// What shall happen there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Wait until the failpoint is removed.
    Pause,
    /// The step fails.
    Fail,
}

/// A failpoint that is set; removed when dropped, which ends a pause.
#[derive(Debug)]
pub struct Failpoint {
    file: PathBuf,
}

impl Failpoint {
    /// Sets a failpoint on a node.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn set(dir: &Path, node: &str, point: Point, action: Action) -> Result<Failpoint> {
        let file = dir.join(format!("{node}.{}", point.name()));
        let word = match action {
            Action::Pause => "pause",
            Action::Fail => "fail",
        };
        let failpoint = Failpoint { file };
        failpoint.forget_reached();
        // Renamed into place: the agent must not read a file without its content.
        let file = &failpoint.file;
        let draft = file.with_extension("draft");
        std::fs::write(&draft, word).with_context(|| format!("write {}", draft.display()))?;
        std::fs::rename(&draft, file).with_context(|| format!("write {}", file.display()))?;
        Ok(failpoint)
    }

    /// Waits until the agent has come there.
    ///
    /// # Errors
    /// When it doesn't within 20 s.
    pub fn reached(&self) -> Result<()> {
        let mark = self.mark();
        crate::wait::until(&mark.display().to_string(), Duration::from_secs(20), || {
            Ok(mark.exists().then_some(()))
        })
    }

    /// Whether the agent has come there.
    #[must_use]
    pub fn is_reached(&self) -> bool {
        self.mark().exists()
    }

    /// An earlier failpoint at the same place may live still, and its mark with it.
    fn forget_reached(&self) {
        let _ = std::fs::remove_file(self.mark());
    }

    fn mark(&self) -> PathBuf {
        let mut name = self.file.clone().into_os_string();
        name.push(".reached");
        name.into()
    }
}

impl Drop for Failpoint {
    fn drop(&mut self) {
        // Gone already where the agent took it, or where the cluster's directory went first.
        let _ = std::fs::remove_file(&self.file);
        self.forget_reached();
    }
}

/// Lets no packet of one node's underlay address into another node, while it lives.
#[derive(Debug)]
pub struct Cut {
    net: String,
}

impl Cut {
    /// Cuts a node off from what another one sends it.
    ///
    /// # Errors
    /// When the rule is refused.
    pub fn between(cluster: &Cluster, node: &str, other: &str) -> Result<Cut> {
        let other = cluster.member(other)?.underlay();
        let cut = Cut { net: format!("--net={}", cluster.netns(node)?.display()) };
        cut.nft(&format!(
            "table inet cut {{ chain in {{ type filter hook input priority -300; ip saddr {other} drop; }}; }}"
        ))?;
        Ok(cut)
    }

    fn nft(&self, rules: &str) -> Result<()> {
        let output = Command::new("nsenter").args([&self.net, "nft", rules]).output().context("nft")?;
        ensure!(output.status.success(), "nft {rules}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        if let Err(error) = self.nft("delete table inet cut") {
            eprintln!("{error:#}");
        }
    }
}
