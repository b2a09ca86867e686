//! Texts and tables about migrations, for people.

use super::table::plain;
use super::text::{bytes, count, known, micros, setting, span};
use super::word;
use dray_proto::v1 as wire;
use dray_proto::v1::MigrationPhase;

/// Writes a rate in bytes per second; an empty text for zero.
pub(crate) fn per_second(value: u64) -> String {
    known(value, |value| format!("{}/s", bytes(value)))
}

/// Writes a percentage; an empty text for zero.
pub(crate) fn percent(value: u32) -> String {
    if value == 0 { String::new() } else { format!("{value}%") }
}

/// The first line of a failure. The other lines are the end of a log.
pub(crate) fn reason(failure: &str) -> &str {
    failure.lines().next().unwrap_or_default()
}

/// Whether a migration is over, except that its source may still have to clean up.
pub(crate) fn is_over(migration: &wire::Migration) -> bool {
    match migration.phase() {
        MigrationPhase::Resumed => !is_lent(migration),
        phase => {
            matches!(phase, MigrationPhase::Filled | MigrationPhase::Cleaned | MigrationPhase::Aborted)
        }
    }
}

/// Whether the task runs on the target while some of its memory may still be only on
/// the source. This happens after a post-copy.
pub(crate) fn is_lent(migration: &wire::Migration) -> bool {
    let terms = migration.terms.unwrap_or_default();
    let asked =
        terms.mode() == wire::MigrationMode::PostCopy || terms.on_timeout() == wire::OnTimeout::PostCopy;
    let carried = !matches!(terms.engine(), wire::Engine::None | wire::Engine::Unspecified);
    migration.phase() == MigrationPhase::Resumed && asked && carried
}

/// The terms of a migration, on one line.
pub(crate) fn terms(terms: &wire::MigrationTerms) -> String {
    let mut parts = vec![
        format!("mode {}", word::migration_mode(terms.mode())),
        format!("engine {}", word::engine(terms.engine())),
        format!("downtime budget {}", setting(terms.downtime_budget_ms)),
        format!("timeout {}, then {}", setting(terms.timeout_ms), word::on_timeout(terms.on_timeout())),
    ];
    if terms.bandwidth_bytes_per_s > 0 {
        parts.push(format!("at most {}", per_second(terms.bandwidth_bytes_per_s)));
    }
    if terms.verify() == wire::Verification::Contents {
        parts.push("contents verified".to_owned());
    }
    parts.join(", ")
}

/// The progress of a transfer, on one line.
pub(crate) fn going(progress: &wire::Progress) -> String {
    let sent = progress.sent.unwrap_or_default();
    let mut parts = vec![format!("round {}", progress.round)];
    for (value, word) in
        [(sent.memory, "of memory sent"), (sent.files, "of files sent"), (progress.remaining_bytes, "left")]
    {
        if value > 0 {
            parts.push(format!("{} {word}", bytes(value)));
        }
    }
    for (rate, word) in [(progress.bandwidth_bytes_per_s, "sent"), (progress.dirty_bytes_per_s, "changed")] {
        if rate > 0 {
            parts.push(format!("{} {word}", per_second(rate)));
        }
    }
    if progress.estimated_freeze_us > 0 {
        parts.push(format!(
            "a freeze would take {}{}",
            micros(progress.estimated_freeze_us),
            shares(progress)
        ));
    }
    if progress.throttle_percent > 0 {
        parts.push(format!("throttled by {}", percent(progress.throttle_percent)));
    }
    parts.join(", ")
}

/// How much of a freeze would be for memory and for files; the larger part comes first.
fn shares(progress: &wire::Progress) -> String {
    let mut shares =
        [(progress.estimated_memory_us, "for memory"), (progress.estimated_files_us, "for files")];
    shares.sort_unstable_by_key(|(took_us, _)| std::cmp::Reverse(*took_us));
    let known = shares.iter().filter(|(took_us, _)| *took_us > 0);
    let known: Vec<_> = known.map(|(took_us, what)| format!("{} {what}", micros(*took_us))).collect();
    if known.is_empty() { String::new() } else { format!(" ({})", known.join(", ")) }
}

/// What was measured of a migration, on one line.
pub(crate) fn figures(migration: &wire::Migration) -> String {
    let mut parts = Vec::new();
    if migration.freeze_us > 0 {
        parts.push(format!("freeze {}", micros(migration.freeze_us)));
    }
    if migration.bytes > 0 {
        parts.push(format!("sent {}", bytes(migration.bytes)));
    }
    if migration.frozen_bytes > 0 {
        parts.push(format!("{} of it frozen", bytes(migration.frozen_bytes)));
    }
    if !migration.rounds.is_empty() {
        parts.push(count(migration.rounds.len(), "round"));
    }
    if migration.memory_bytes > 0 {
        parts.push(format!("memory {}", bytes(migration.memory_bytes)));
    }
    if migration.throttle_percent > 0 {
        parts.push(format!("throttled by {}", percent(migration.throttle_percent)));
    }
    parts.join(", ")
}

/// Makes a table of a migration's phases: when each began, and how long it lasted. The
/// last phase hasn't ended.
pub(crate) fn phases(migration: &wire::Migration) -> String {
    let history = &migration.history;
    let began = history.first().map_or(0, |time| time.at_ms);
    let ends = history.iter().skip(1).map(|next| Some(next.at_ms)).chain([None]);
    let rows = history.iter().zip(ends).map(|(time, end)| {
        let at = span(time.at_ms.saturating_sub(began));
        let took = end.map(|end| span(end.saturating_sub(time.at_ms))).unwrap_or_default();
        vec![word::migration_phase(time.phase()).to_owned(), at, took]
    });
    plain(&["PHASE", "AT", "TOOK"], rows.collect())
}

/// Makes a table of the rounds in which memory was copied while the task ran; an empty text without any.
pub(crate) fn rounds(migration: &wire::Migration) -> String {
    let row = |round: &wire::Round| {
        vec![
            round.number.to_string(),
            bytes(round.sent_bytes),
            bytes(round.dirty_bytes),
            micros(round.took_us),
        ]
    };
    let rows: Vec<_> = migration.rounds.iter().map(row).collect();
    if rows.is_empty() { String::new() } else { plain(&["ROUND", "SENT", "CHANGED MEANWHILE", "TOOK"], rows) }
}

/// Makes a table of what both sides of a migration did, and how long it took; an empty
/// text if nothing is known.
pub(crate) fn steps(migration: &wire::Migration) -> String {
    let row = |step: &wire::Step| {
        let node = match step.side() {
            wire::Side::Source => migration.source.clone(),
            wire::Side::Target => migration.target.clone(),
            wire::Side::Unspecified => String::new(),
        };
        vec![word::side(step.side()).to_owned(), node, step.name.clone(), micros(step.took_us)]
    };
    let rows: Vec<_> = migration.steps.iter().map(row).collect();
    if rows.is_empty() { String::new() } else { plain(&["SIDE", "NODE", "STEP", "TOOK"], rows) }
}
