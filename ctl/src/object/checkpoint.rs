//! Display of checkpoints: point-in-time snapshots of a task's state.

use super::{ApiObject, Cells, DebugPriority, KindInfo, ObjectKind};
use crate::manifest::ManifestSpec;
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::enum_name::{self, title};
use crate::output::escape::printable;
use crate::output::migration::reason;
use crate::output::table::pairs;
use crate::output::text::{age, bytes, if_known, micros, rfc3339};
use crate::output::yaml;
use dray_model::spec::Labels;
use dray_proto::v1::checkpoints_client::CheckpointsClient;
use dray_proto::v1::{self as wire, CheckpointPhase, DeleteCheckpointRequest};
use serde::Serialize;

impl ApiObject for wire::Checkpoint {
    fn info() -> KindInfo {
        KindInfo {
            names: ["checkpoint", "checkpoints", "cp"],
            columns: &["NAME", "TASK", "PHASE", "SIZE", "FREEZE", "NODES", "REASON", "AGE"],
            wide_columns: &["BASE", "STORED ON", "MEMORY", "DURATION", "DIGEST", "FAILURE"],
            related: &[ObjectKind::Event],
            max_listed: 10,
            delete: Some(|channel, deletion| {
                let (name, request_id, validate_only) =
                    (deletion.name, deletion.request_id, deletion.validate_only);
                let request = DeleteCheckpointRequest { name, request_id, validate_only };
                Box::pin(async move {
                    Ok(CheckpointsClient::new(channel)
                        .delete(request)
                        .await?
                        .map(|checkpoint| checkpoint.name))
                })
            }),
        }
    }

    requests!(Checkpoint, CheckpointsClient, checkpoints);

    fn view(&self) -> impl Serialize {
        let file = self.file.as_ref();
        CheckpointView {
            name: &self.name,
            phase: enum_name::checkpoint_phase(self.phase()),
            failure: &self.failure,
            reason: enum_name::origin(self.reason()),
            node: &self.node,
            epoch: self.epoch,
            leave_running: self.leave_running,
            subject: self.subject.as_ref().map(SubjectView::from),
            file: file.map(|file| FileView {
                digest: &file.digest,
                size_bytes: file.size_bytes,
                at: rfc3339(file.at_ms),
            }),
            // Statistics exist only once the checkpoint file does.
            stats: file.and(self.stats).map(CheckpointStatsView::from),
            holders: &self.holders,
            created_at: rfc3339(self.created_ms),
        }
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
            enum_name::origin(self.reason()).to_owned(),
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
            ("Reason", enum_name::origin(self.reason()).to_owned()),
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
        let log: Vec<&str> = self.failure.lines().skip(1).collect();
        if !log.is_empty() {
            text.push_str(&section("Log", &printable(&log.join("\n"), "\n\t")));
        }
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
    let phase = title(enum_name::checkpoint_phase(checkpoint.phase()));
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

/// The `-o json` and `-o yaml` representation of a checkpoint.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CheckpointView<'a> {
    name: &'a str,
    phase: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    failure: &'a str,
    reason: &'static str,
    node: &'a str,
    epoch: u64,
    leave_running: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<SubjectView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<FileView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stats: Option<CheckpointStatsView>,
    holders: &'a [String],
    created_at: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SubjectView<'a> {
    task: &'a str,
    #[serde(skip_serializing_if = "Labels::is_empty")]
    labels: &'a Labels,
    revision: u64,
    ip: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    image_digest: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    base: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    spec: Option<ManifestSpec>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct FileView<'a> {
    digest: &'a str,
    size_bytes: u64,
    at: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CheckpointStatsView {
    memory_bytes: u64,
    content_bytes: u64,
    freeze_us: u64,
    duration_us: u64,
}

impl<'a> From<&'a wire::CheckpointSubject> for SubjectView<'a> {
    fn from(subject: &'a wire::CheckpointSubject) -> Self {
        SubjectView {
            task: &subject.task,
            labels: &subject.labels,
            revision: subject.revision,
            ip: &subject.ip,
            image_digest: &subject.image_digest,
            base: &subject.base,
            // A spec that fails to convert comes from a newer scheduler, so omit it.
            spec: subject.spec.clone().and_then(|spec| spec.try_into().ok()),
        }
    }
}

impl From<wire::CheckpointStats> for CheckpointStatsView {
    fn from(stats: wire::CheckpointStats) -> Self {
        CheckpointStatsView {
            memory_bytes: stats.memory_bytes,
            content_bytes: stats.content_bytes,
            freeze_us: stats.freeze_us,
            duration_us: stats.took_us,
        }
    }
}
