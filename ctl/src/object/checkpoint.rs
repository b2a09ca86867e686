//! Display of checkpoints: point-in-time snapshots of a task's state.

use super::workload::spec_view;
use super::{ApiObject, Cells, DebugPriority, Deletion, KindInfo, ObjectKind};
use crate::manifest::ManifestSpec;
use crate::output::describe::{failure_log, fields, section, timestamp_with_age};
use crate::output::enum_name::{self, title};
use crate::output::migration::reason;
use crate::output::table::pairs;
use crate::output::text::{age, bytes, if_known, micros, rfc3339};
use crate::output::{View, yaml};
use dray_proto::v1::checkpoints_client::CheckpointsClient;
use dray_proto::v1::{self as wire, CheckpointPhase, DeleteCheckpointRequest};

impl ApiObject for wire::Checkpoint {
    fn info() -> KindInfo {
        KindInfo {
            names: ["checkpoint", "checkpoints", "cp"],
            columns: &["NAME", "TASK", "PHASE", "SIZE", "FREEZE", "NODES", "REASON", "AGE"],
            wide_columns: &["BASE", "STORED ON", "MEMORY", "DURATION", "DIGEST", "FAILURE"],
            related: &[ObjectKind::Event],
            max_listed: 10,
            delete: Some(|channel, Deletion { name, request_id, validate_only, .. }| {
                let request = DeleteCheckpointRequest { name, request_id, validate_only };
                Box::pin(async {
                    Ok(CheckpointsClient::new(channel).delete(request).await?.map(|one| one.name))
                })
            }),
        }
    }

    requests!(Checkpoint, CheckpointsClient, checkpoints);

    fn view(&self) -> View<'_> {
        // Statistics exist only once the checkpoint file does.
        let stats = self.file.as_ref().and(self.stats);
        View::default()
            .field("name", &self.name)
            .field("phase", enum_name::of(self.phase()))
            .omit_empty("failure", &self.failure)
            .field("reason", enum_name::of(self.reason()))
            .field("node", &self.node)
            .field("epoch", self.epoch)
            .field("leaveRunning", self.leave_running)
            .optional("subject", self.subject.as_ref().map(subject_view))
            .optional("file", self.file.as_ref().map(file_view))
            .optional("stats", stats.map(stats_view))
            .field("holders", &self.holders)
            .field("createdAt", rfc3339(self.created_ms))
    }

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let subject = self.subject.clone().unwrap_or_default();
        let file = self.file.clone().unwrap_or_default();
        let stats = self.stats.unwrap_or_default();
        let narrow = vec![
            self.name.clone(),
            subject.task,
            status(self),
            if_known(file.size_bytes, bytes),
            if_known(stats.freeze_us, micros),
            self.holders.len().to_string(),
            enum_name::of(self.reason()),
            age(self.created_ms, now_ms),
        ];
        let digest = file.digest.strip_prefix("sha256:").unwrap_or(&file.digest);
        let more = vec![
            subject.base,
            self.holders.join(","),
            if_known(stats.memory_bytes, bytes),
            if_known(stats.took_us, micros),
            digest.chars().take(12).collect(),
            reason(&self.failure).to_owned(),
        ];
        (narrow, more)
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let subject = self.subject.clone().unwrap_or_default();
        let file = self.file.clone().unwrap_or_default();
        let task_outcome = if self.leave_running { "left running" } else { "stopped" };
        let mut text = fields(&[
            ("Name", self.name.clone()),
            ("Task", format!("{} (revision {}, epoch {})", subject.task, subject.revision, self.epoch)),
            ("Labels", pairs(&subject.labels)),
            ("IP", subject.ip.clone()),
            ("Image", subject.image_digest.clone()),
            ("Status", status(self)),
            ("Failure", reason(&self.failure).to_owned()),
            ("Reason", enum_name::of(self.reason())),
            ("Base", subject.base.clone()),
            (
                "Task after checkpoint",
                if file.digest.is_empty() { String::new() } else { task_outcome.to_owned() },
            ),
            ("Source node", self.node.clone()),
            ("Requested", timestamp_with_age(self.created_ms, now_ms)),
            ("Captured", timestamp_with_age(file.at_ms, now_ms)),
            ("Size", if_known(file.size_bytes, bytes)),
            ("Digest", file.digest.clone()),
            ("Nodes", self.holders.join(", ")),
            ("Statistics", checkpoint_stats(self)),
        ]);
        text.push_str(&failure_log(&self.failure));
        if let Some(spec) = subject.spec {
            text.push_str(&section("Spec", &yaml(&ManifestSpec::try_from(spec)?)?));
        }
        Ok(text)
    }

    fn is_part_of(&self, kind: ObjectKind, name: &str) -> bool {
        kind == ObjectKind::Task && self.subject.as_ref().is_some_and(|subject| subject.task == name)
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
        ("freeze", if_known(stats.freeze_us, micros)),
        ("duration", if_known(stats.took_us, micros)),
        ("memory", if_known(stats.memory_bytes, bytes)),
        ("content", if_known(stats.content_bytes, bytes)),
        ("file", if_known(checkpoint.file.as_ref().map_or(0, |file| file.size_bytes), bytes)),
    ];
    let known = parts.iter().filter(|(_, text)| !text.is_empty());
    known.map(|(name, text)| format!("{name} {text}")).collect::<Vec<_>>().join(", ")
}

fn subject_view(subject: &wire::CheckpointSubject) -> View<'_> {
    View::default()
        .field("task", &subject.task)
        .omit_empty("labels", &subject.labels)
        .field("revision", subject.revision)
        .field("ip", &subject.ip)
        .omit_empty("imageDigest", &subject.image_digest)
        .omit_empty("base", &subject.base)
        .optional("spec", spec_view(subject.spec.as_ref()))
}

fn file_view(file: &wire::CheckpointFile) -> View<'_> {
    View::default()
        .field("digest", &file.digest)
        .field("sizeBytes", file.size_bytes)
        .field("at", rfc3339(file.at_ms))
}

fn stats_view(stats: wire::CheckpointStats) -> View<'static> {
    View::default()
        .field("memoryBytes", stats.memory_bytes)
        .field("contentBytes", stats.content_bytes)
        .field("freezeUs", stats.freeze_us)
        .field("durationUs", stats.took_us)
}
