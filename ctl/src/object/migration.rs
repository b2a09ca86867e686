//! Display of live migrations of tasks between nodes.

use super::{ApiObject, Cells, DebugPriority, KindInfo, ObjectKind};
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::enum_name::{self, title};
use crate::output::escape::printable;
use crate::output::migration::{
    format_params, format_progress, is_finished, is_in_postcopy, migration_stats, per_second, percent,
    phases, reason, rounds, steps,
};
use crate::output::table::plain;
use crate::output::text::{age, bytes, if_known, micros, rfc3339, rfc3339_micros, span};
use dray_proto::v1::migrations_client::MigrationsClient;
use dray_proto::v1::{self as wire, MigrationPhase};
use serde::Serialize;

impl ApiObject for wire::Migration {
    fn info() -> KindInfo {
        KindInfo {
            names: ["migration", "migrations", "mig"],
            columns: &[
                "NAME",
                "TASK",
                "SOURCE",
                "TARGET",
                "PHASE",
                "ROUND",
                "REMAINING",
                "RATE",
                "FREEZE",
                "SENT",
                "DURATION",
                "AGE",
            ],
            wide_columns: &["ENGINE", "DIRTY", "THROTTLE", "MEMORY", "GROUP", "EPOCH", "REASON", "FAILURE"],
            related: &[ObjectKind::Event],
            max_listed: 10,
            delete: None,
        }
    }

    requests!(Migration, MigrationsClient, migrations);

    fn view(&self) -> impl Serialize {
        MigrationView::from(self)
    }

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let progress = self.progress.unwrap_or_default();
        let rounds = self.rounds.len().max(progress.round as usize);
        let narrow = vec![
            self.name.clone(),
            self.task.clone(),
            self.source.clone(),
            self.target.clone(),
            title(enum_name::migration_phase(self.phase())),
            if rounds == 0 { String::new() } else { rounds.to_string() },
            if_known(progress.remaining_bytes, bytes),
            per_second(progress.bandwidth_bytes_per_s),
            freeze(self),
            if_known(sent(self), bytes),
            elapsed(self, now_ms),
            age(self.history.first().map_or(0, |time| time.at_ms), now_ms),
        ];
        let more = vec![
            enum_name::engine(self.params.unwrap_or_default().engine()).to_owned(),
            per_second(progress.dirty_bytes_per_s),
            percent(progress.throttle_percent.max(self.throttle_percent)),
            if_known(self.memory_bytes, bytes),
            self.group.clone(),
            self.epoch.to_string(),
            self.reason.clone(),
            reason(&self.failure).to_owned(),
        ];
        (narrow, more)
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let mut text = fields(&[
            ("Name", self.name.clone()),
            ("Group", self.group.clone()),
            ("Task", self.task.clone()),
            ("Source", self.source.clone()),
            ("Target", self.target.clone()),
            ("Epoch", format!("{} to {}", self.epoch, self.epoch.saturating_add(1))),
            ("Phase", title(enum_name::migration_phase(self.phase()))),
            ("Reason", self.reason.clone()),
            ("Failure", reason(&self.failure).to_owned()),
            ("Started", timestamp_with_age(self.history.first().map_or(0, |time| time.at_ms), now_ms)),
            (
                "Forced",
                if self.forced { "yes: pre-copy did not converge in time".into() } else { String::new() },
            ),
            ("Parameters", self.params.as_ref().map(format_params).unwrap_or_default()),
            ("Progress", current_progress(self)),
            ("Statistics", migration_stats(self)),
        ]);
        text.push_str(&section("Phases", &phases(self)));
        for (heading, rows) in [("Rounds", rounds(self)), ("Sent", totals(self)), ("Steps", steps(self))] {
            if !rows.is_empty() {
                text.push_str(&section(heading, &rows));
            }
        }
        let log: Vec<&str> = self.failure.lines().skip(1).collect();
        if !log.is_empty() {
            text.push_str(&section("Log", &printable(&log.join("\n"), "\n\t")));
        }
        Ok(text)
    }

    fn is_part_of(&self, kind: ObjectKind, name: &str) -> bool {
        kind == ObjectKind::Task && self.task == name
    }

    fn debug_priority(&self) -> DebugPriority {
        match self.phase() {
            MigrationPhase::Aborted => DebugPriority::Failed,
            _ if is_finished(self) => DebugPriority::Settled,
            _ => DebugPriority::InProgress,
        }
    }

    fn texts_mut(&mut self) -> Vec<&mut String> {
        vec![&mut self.failure, &mut self.reason]
    }
}

/// Formats a migration's freeze time. During pre-copy, shows the current estimate with a `~` prefix.
fn freeze(migration: &wire::Migration) -> String {
    let estimated = migration.progress.unwrap_or_default().estimated_freeze_us;
    match (migration.freeze_us, estimated) {
        (0, 0) => String::new(),
        (0, estimated) => format!("~{}", micros(estimated)),
        (frozen, _) => micros(frozen),
    }
}

/// Returns the number of bytes that a migration has sent so far.
fn sent(migration: &wire::Migration) -> u64 {
    let sent = migration.progress.and_then(|progress| progress.sent).unwrap_or_default();
    migration.bytes.max(sent.memory.saturating_add(sent.files).saturating_add(sent.checkpoint))
}

/// Formats a migration's current progress, or returns an empty string if it is unknown.
fn current_progress(migration: &wire::Migration) -> String {
    match &migration.progress {
        Some(progress) if is_in_postcopy(migration) => {
            format!("{} remaining on {}", bytes(progress.remaining_bytes), migration.source)
        }
        Some(progress) => format_progress(progress),
        None => String::new(),
    }
}

/// Renders a table of the bytes that a migration sent (memory, files, checkpoint), or an empty string if it
/// sent nothing.
fn totals(migration: &wire::Migration) -> String {
    let sent = migration.sent.unwrap_or_default();
    let kinds = [
        ("memory", sent.memory),
        ("files", sent.files),
        ("checkpoint", sent.checkpoint),
        ("total", migration.bytes),
    ];
    if migration.bytes == 0 {
        return String::new();
    }
    plain(&["KIND", "BYTES"], kinds.map(|(kind, amount)| vec![kind.to_owned(), bytes(amount)]).to_vec())
}

/// Formats a migration's duration: from its request until the task resumed or the migration was aborted, or
/// until now if neither has happened.
fn elapsed(migration: &wire::Migration, now_ms: u64) -> String {
    let began_ms = migration.history.first().map_or(0, |time| time.at_ms);
    let end = |phase| migration.history.iter().find(|time| time.phase() == phase).map(|time| time.at_ms);
    let ended_ms = end(MigrationPhase::Resumed).or(end(MigrationPhase::Aborted));
    span(ended_ms.unwrap_or(now_ms).saturating_sub(began_ms))
}

/// The `-o json` and `-o yaml` representation of a migration.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MigrationView<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    group: &'a str,
    task: &'a str,
    source: &'a str,
    target: &'a str,
    epoch: u64,
    phase: &'static str,
    reason: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    failure: &'a str,
    params: MigrationParamsView,
    forced: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    progress: Option<ProgressView>,
    history: Vec<PhaseTimeView>,
    rounds: Vec<RoundView>,
    steps: Vec<StepView<'a>>,
    bytes: u64,
    sent: BytesView,
    frozen_bytes: u64,
    memory_bytes: u64,
    freeze_us: u64,
    throttle_percent: u32,
    #[serde(skip_serializing_if = "String::is_empty")]
    deadline: String,
}

/// The JSON and YAML representation of migration parameters.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MigrationParamsView {
    mode: &'static str,
    engine: &'static str,
    downtime_budget_ms: u64,
    timeout_ms: u64,
    on_timeout: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    bandwidth_bytes_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    verify: Option<&'static str>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ProgressView {
    round: u32,
    sent: BytesView,
    remaining_bytes: u64,
    dirty_bytes_per_second: u64,
    bandwidth_bytes_per_second: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    estimated_freeze_us: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    estimated_memory_us: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    estimated_files_us: Option<u64>,
    throttle_percent: u32,
}

#[derive(Serialize)]
struct BytesView {
    memory: u64,
    files: u64,
    checkpoint: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PhaseTimeView {
    phase: &'static str,
    at: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RoundView {
    number: u32,
    sent_bytes: u64,
    dirty_bytes: u64,
    duration_us: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StepView<'a> {
    side: &'static str,
    name: &'a str,
    started_at: String,
    duration_us: u64,
}

/// Maps zero, which means unknown, to `None`.
pub(crate) fn positive(value: u64) -> Option<u64> {
    Some(value).filter(|value| *value > 0)
}

impl From<wire::MigrationParams> for MigrationParamsView {
    fn from(params: wire::MigrationParams) -> Self {
        MigrationParamsView {
            mode: enum_name::migration_mode(params.mode()),
            engine: enum_name::engine(params.engine()),
            downtime_budget_ms: params.downtime_budget_ms,
            timeout_ms: params.timeout_ms,
            on_timeout: enum_name::on_timeout(params.on_timeout()),
            bandwidth_bytes_per_second: positive(params.bandwidth_bytes_per_s),
            verify: (params.verify() == wire::Verification::Contents).then_some("contents"),
        }
    }
}

impl From<wire::TransferBytes> for BytesView {
    fn from(bytes: wire::TransferBytes) -> Self {
        BytesView { memory: bytes.memory, files: bytes.files, checkpoint: bytes.checkpoint }
    }
}

impl From<wire::TransferStatus> for ProgressView {
    fn from(progress: wire::TransferStatus) -> Self {
        ProgressView {
            round: progress.round,
            sent: progress.sent.unwrap_or_default().into(),
            remaining_bytes: progress.remaining_bytes,
            dirty_bytes_per_second: progress.dirty_bytes_per_s,
            bandwidth_bytes_per_second: progress.bandwidth_bytes_per_s,
            estimated_freeze_us: positive(progress.estimated_freeze_us),
            estimated_memory_us: positive(progress.estimated_memory_us),
            estimated_files_us: positive(progress.estimated_files_us),
            throttle_percent: progress.throttle_percent,
        }
    }
}

impl From<&wire::PreCopyRound> for RoundView {
    fn from(round: &wire::PreCopyRound) -> Self {
        RoundView {
            number: round.number,
            sent_bytes: round.sent_bytes,
            dirty_bytes: round.dirty_bytes,
            duration_us: round.took_us,
        }
    }
}

impl<'a> From<&'a wire::Migration> for MigrationView<'a> {
    fn from(migration: &'a wire::Migration) -> Self {
        let history = migration.history.iter();
        let history = history
            .map(|t| PhaseTimeView { phase: enum_name::migration_phase(t.phase()), at: rfc3339(t.at_ms) });
        let steps = migration.steps.iter().map(|step| StepView {
            side: enum_name::side(step.side()),
            name: &step.name,
            started_at: rfc3339_micros(step.started_us),
            duration_us: step.took_us,
        });
        MigrationView {
            name: &migration.name,
            group: &migration.group,
            task: &migration.task,
            source: &migration.source,
            target: &migration.target,
            epoch: migration.epoch,
            phase: enum_name::migration_phase(migration.phase()),
            reason: &migration.reason,
            failure: &migration.failure,
            params: migration.params.unwrap_or_default().into(),
            forced: migration.forced,
            progress: migration.progress.map(Into::into),
            history: history.collect(),
            rounds: migration.rounds.iter().map(Into::into).collect(),
            steps: steps.collect(),
            bytes: migration.bytes,
            sent: migration.sent.unwrap_or_default().into(),
            frozen_bytes: migration.frozen_bytes,
            memory_bytes: migration.memory_bytes,
            freeze_us: migration.freeze_us,
            throttle_percent: migration.throttle_percent,
            deadline: positive(migration.deadline_ms).map(rfc3339).unwrap_or_default(),
        }
    }
}
