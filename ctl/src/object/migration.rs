//! Display of live migrations of tasks between nodes.

use dray_api::Object as _;
use dray_proto::time::WireTime;
use dray_proto::v1::{self as wire, MigrationPhase};

use super::{ApiObject, Cells, DebugPriority, KindInfo, Namespacing, ObjectKind};
use crate::output::describe::{failure_log, fields, section, timestamp_with_age};
use crate::output::enum_name::{self, title};
use crate::output::migration::{
    format_params, format_progress, is_finished, is_in_postcopy, migration_stats, per_second,
    percent, phases, reason, rounds, steps,
};
use crate::output::table::plain;
use crate::output::text::{age, bytes, if_known, micros, span};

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
            wide_columns: &[
                "TRACKING", "DIRTY", "THROTTLE", "MEMORY", "GROUP", "EPOCH", "REASON", "FAILURE",
            ],
            related: &[ObjectKind::Event],
            max_listed: 10,
            delete: None,
        }
    }

    fn namespacing() -> Namespacing {
        Namespacing::OfSubject
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let progress = self.progress.clone().unwrap_or_default();
        // `rounds` lists only the finished rounds, while `progress` has the current one.
        let rounds = self.rounds.len().max(progress.round as usize);
        let narrow = vec![
            self.name().into(),
            self.task.clone(),
            self.source.clone(),
            self.target.clone(),
            title(enum_name::of(self.phase())),
            if rounds == 0 { String::new() } else { rounds.to_string() },
            if_known(progress.remaining_bytes, bytes),
            per_second(progress.bandwidth_bytes_per_second),
            freeze(self),
            if_known(sent(self), bytes),
            elapsed(self, now_ms),
            age(self.history.first().map_or(0, |time| time.at.ms()), now_ms),
        ];

        let wide = vec![
            enum_name::of(self.params.unwrap_or_default().dirty_tracking()),
            per_second(progress.dirty_bytes_per_second),
            percent(progress.throttle_percent.max(self.throttle_percent)),
            if_known(self.memory_bytes, bytes),
            self.group.clone(),
            self.epoch.to_string(),
            self.reason.clone(),
            reason(&self.failure).to_owned(),
        ];

        (narrow, wide)
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let mut text = fields(&[
            ("Name", self.name().into()),
            ("Group", self.group.clone()),
            ("Task", self.task.clone()),
            ("Source", self.source.clone()),
            ("Target", self.target.clone()),
            ("Epoch", format!("{} to {}", self.epoch, self.epoch.saturating_add(1))),
            ("Phase", title(enum_name::of(self.phase()))),
            ("Reason", self.reason.clone()),
            ("Failure", reason(&self.failure).to_owned()),
            (
                "Started",
                timestamp_with_age(self.history.first().map_or(0, |time| time.at.ms()), now_ms),
            ),
            (
                "Forced",
                if self.forced {
                    "yes: pre-copy did not converge in time".into()
                } else {
                    String::new()
                },
            ),
            ("Parameters", self.params.as_ref().map(format_params).unwrap_or_default()),
            ("Progress", current_progress(self)),
            ("Statistics", migration_stats(self)),
        ]);
        text.push_str(&section("Phases", &phases(self)));

        for (heading, rows) in
            [("Rounds", rounds(self)), ("Sent", totals(self)), ("Steps", steps(self))]
        {
            if !rows.is_empty() {
                text.push_str(&section(heading, &rows));
            }
        }

        Ok(text + &failure_log(&self.failure))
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

/// Formats a migration's freeze time. During pre-copy, shows the current estimate with a `~`
/// prefix.
fn freeze(migration: &wire::Migration) -> String {
    let estimated =
        migration.progress.as_ref().map_or(0, |progress| progress.estimated_freeze.us());
    match (migration.freeze.us(), estimated) {
        (0, 0) => String::new(),
        (0, estimated) => format!("~{}", micros(estimated)),
        (frozen, _) => micros(frozen),
    }
}

/// Returns the number of bytes that a migration has sent so far.
fn sent(migration: &wire::Migration) -> u64 {
    let sent = migration.progress.as_ref().and_then(|progress| progress.sent).unwrap_or_default();
    migration.sent_bytes.max(sent.memory.saturating_add(sent.files).saturating_add(sent.checkpoint))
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

/// Renders a table of the bytes that a migration sent (memory, files, checkpoint), or an empty
/// string if it sent nothing.
fn totals(migration: &wire::Migration) -> String {
    let sent = migration.sent.unwrap_or_default();
    let kinds = [
        ("memory", sent.memory),
        ("files", sent.files),
        ("checkpoint", sent.checkpoint),
        ("total", migration.sent_bytes),
    ];

    if migration.sent_bytes == 0 {
        return String::new();
    }

    plain(
        &["KIND", "BYTES"],
        kinds.map(|(kind, amount)| vec![kind.to_owned(), bytes(amount)]).to_vec(),
    )
}

/// Formats a migration's duration: from its request until the task resumed or the migration was
/// aborted, or until now if neither has happened.
fn elapsed(migration: &wire::Migration, now_ms: u64) -> String {
    let began_ms = migration.history.first().map_or(0, |time| time.at.ms());
    let end = |phase| {
        migration.history.iter().find(|time| time.phase() == phase).map(|time| time.at.ms())
    };
    let ended_ms = end(MigrationPhase::Resumed).or(end(MigrationPhase::Aborted));
    span(ended_ms.unwrap_or(now_ms).saturating_sub(began_ms))
}
