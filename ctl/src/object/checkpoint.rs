//! Display of checkpoints: point-in-time snapshots of a task's state.

use dray_api::Object as _;
use dray_proto::time::WireTime;
use dray_proto::v1::checkpoint_service_client::CheckpointServiceClient;
use dray_proto::v1::{self as wire, CheckpointPhase};

use super::{ApiObject, Cells, DebugPriority, KindInfo, ObjectKind};
use crate::output::describe::{failure_log, fields, section, timestamp_with_age};
use crate::output::enum_name::{self, title};
use crate::output::message_yaml;
use crate::output::migration::reason;
use crate::output::table::pairs;
use crate::output::text::{age, bytes, if_known, micros};

/// How many digits of a checkpoint's digest a table shows. As many as Docker shows of an ID.
const SHORT_DIGEST_LEN: usize = 12;

impl ApiObject for wire::Checkpoint {
    fn info() -> KindInfo {
        KindInfo {
            names: ["checkpoint", "checkpoints", "cp"],
            columns: &["NAME", "TASK", "PHASE", "SIZE", "FREEZE", "NODES", "ORIGIN", "AGE"],
            wide_columns: &["BASE", "STORED ON", "MEMORY", "DURATION", "DIGEST", "FAILURE"],
            related: &[ObjectKind::Event],
            max_listed: 10,
            delete: deletion!(CheckpointServiceClient::delete_checkpoint(DeleteCheckpointRequest)),
        }
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let subject = self.subject.clone().unwrap_or_default();
        let file = self.file.clone().unwrap_or_default();
        let stats = self.stats.unwrap_or_default();
        let narrow = vec![
            self.name().into(),
            subject.task,
            status(self),
            if_known(file.size_bytes, bytes),
            if_known(stats.freeze.us(), micros),
            self.holders.len().to_string(),
            enum_name::of(self.origin()),
            age(self.created_ms(), now_ms),
        ];

        let digest = file.digest.strip_prefix("sha256:").unwrap_or(&file.digest);
        let wide = vec![
            subject.base,
            self.holders.join(","),
            if_known(stats.memory_bytes, bytes),
            if_known(stats.duration.us(), micros),
            digest.chars().take(SHORT_DIGEST_LEN).collect(),
            reason(&self.failure).to_owned(),
        ];
        (narrow, wide)
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let subject = self.subject.clone().unwrap_or_default();
        let file = self.file.clone().unwrap_or_default();
        let task_outcome = if self.leave_running { "left running" } else { "stopped" };
        let mut text = fields(&[
            ("Name", self.name().into()),
            (
                "Task",
                format!("{} (revision {}, epoch {})", subject.task, subject.revision, self.epoch),
            ),
            ("Labels", pairs(&self.metadata().labels)),
            ("IP", subject.ip.clone()),
            ("Image", subject.image_digest.clone()),
            ("Status", status(self)),
            ("Failure", reason(&self.failure).to_owned()),
            ("Origin", enum_name::of(self.origin())),
            ("Base", subject.base.clone()),
            (
                "Task after checkpoint",
                // There is no digest until the checkpoint has been captured.
                if file.digest.is_empty() { String::new() } else { task_outcome.to_owned() },
            ),
            ("Source node", self.node.clone()),
            ("Requested", timestamp_with_age(self.created_ms(), now_ms)),
            ("Captured", timestamp_with_age(file.at.ms(), now_ms)),
            ("Size", if_known(file.size_bytes, bytes)),
            ("Digest", file.digest.clone()),
            ("Nodes", self.holders.join(", ")),
            ("Statistics", checkpoint_stats(self)),
        ]);
        text.push_str(&failure_log(&self.failure));

        if let Some(spec) = subject.spec {
            text.push_str(&section("Spec", &message_yaml(&spec)?));
        }

        Ok(text)
    }

    fn is_part_of(&self, kind: ObjectKind, name: &str) -> bool {
        kind == ObjectKind::Task
            && self.subject.as_ref().is_some_and(|subject| subject.task == name)
    }

    fn debug_priority(&self) -> DebugPriority {
        match self.phase() {
            CheckpointPhase::Failed | CheckpointPhase::Unspecified => DebugPriority::Failed,
            CheckpointPhase::Taking => DebugPriority::InProgress,
            CheckpointPhase::Ready => DebugPriority::Settled,
        }
    }

    fn spec(&self) -> Option<&wire::WorkloadSpec> {
        self.subject.as_ref()?.spec.as_ref()
    }

    fn spec_mut(&mut self) -> Option<&mut wire::WorkloadSpec> {
        self.subject.as_mut()?.spec.as_mut()
    }

    fn texts_mut(&mut self) -> Vec<&mut String> {
        vec![&mut self.failure]
    }
}

/// Formats a checkpoint's phase, with `,lost` appended if no remaining node has its file.
fn status(checkpoint: &wire::Checkpoint) -> String {
    let phase = title(enum_name::of(checkpoint.phase()));
    let lost = checkpoint.phase() == CheckpointPhase::Ready && checkpoint.holders.is_empty();
    if lost { format!("{phase},lost") } else { phase }
}

/// Formats a checkpoint's statistics on one line.
pub(crate) fn checkpoint_stats(checkpoint: &wire::Checkpoint) -> String {
    let stats = checkpoint.stats.unwrap_or_default();
    let parts = [
        ("freeze", if_known(stats.freeze.us(), micros)),
        ("duration", if_known(stats.duration.us(), micros)),
        ("memory", if_known(stats.memory_bytes, bytes)),
        ("content", if_known(stats.content_bytes, bytes)),
        ("file", if_known(checkpoint.file.as_ref().map_or(0, |file| file.size_bytes), bytes)),
    ];
    let known = parts.iter().filter(|(_, text)| !text.is_empty());
    known.map(|(name, text)| format!("{name} {text}")).collect::<Vec<_>>().join(", ")
}
