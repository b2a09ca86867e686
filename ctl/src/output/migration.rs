//! Human-readable summaries and tables of migrations.

use dray_proto::time::WireTime;
use dray_proto::v1 as wire;
use dray_proto::v1::MigrationPhase;

use super::enum_name;
use super::table::plain;
use super::text::{bytes, count, if_known, join_known, manifest_duration, micros, span};

/// Formats a rate in bytes per second, or an empty string for zero.
pub(crate) fn per_second(value: u64) -> String {
    if_known(value, |value| format!("{}/s", bytes(value)))
}

/// Formats a percentage, or an empty string for zero.
pub(crate) fn percent(value: u32) -> String {
    if value == 0 { String::new() } else { format!("{value}%") }
}

/// Formats a migration's task and nodes: `redis-0 from node-1 to node-2`.
pub(crate) fn format_route(migration: &wire::Migration) -> String {
    let group =
        if migration.group.is_empty() { String::new() } else { format!(" in {}", migration.group) };
    format!("{} from {} to {}{group}", migration.task, migration.source, migration.target)
}

/// Returns the first line of a failure message. The remaining lines are a log excerpt.
pub(crate) fn reason(failure: &str) -> &str {
    failure.lines().next().unwrap_or_default()
}

/// Whether a migration has finished, apart from any cleanup on the source node.
pub(crate) fn is_finished(migration: &wire::Migration) -> bool {
    match migration.phase() {
        MigrationPhase::Resumed => !is_in_postcopy(migration),
        phase => {
            matches!(
                phase,
                MigrationPhase::Filled | MigrationPhase::Cleaned | MigrationPhase::Aborted
            )
        }
    }
}

/// Whether a migration is in post-copy: the task runs on the target, but some of its memory may
/// still be only on the source.
pub(crate) fn is_in_postcopy(migration: &wire::Migration) -> bool {
    let params = migration.params.unwrap_or_default();
    let postcopy_enabled = params.mode() == wire::MigrationMode::Postcopy
        || params.on_timeout() == wire::OnTimeout::Postcopy;
    let tracks_memory = !matches!(
        params.dirty_tracking(),
        wire::DirtyTracking::None | wire::DirtyTracking::Unspecified
    );
    migration.phase() == MigrationPhase::Resumed && postcopy_enabled && tracks_memory
}

/// Formats migration parameters on one line.
pub(crate) fn format_params(params: &wire::MigrationParams) -> String {
    let timeout = manifest_duration(params.timeout.ms());
    let on_timeout = params.on_timeout();
    let kind = if params.stall_timeout { " without progress" } else { "" };
    join_known([
        format!("mode {}", enum_name::of(params.mode())),
        format!("dirty tracking {}", enum_name::of(params.dirty_tracking())),
        format!("downtime budget {}", manifest_duration(params.downtime_budget.ms())),
        if_known(params.max_downtime.ms(), |ms| format!("at most {}", manifest_duration(ms))),
        format!("timeout {timeout}{kind}, then {}", enum_name::of(on_timeout)),
        if_known(params.bandwidth_bytes_per_second, |rate| {
            format!("bandwidth limit {}", per_second(rate))
        }),
        if params.verify() == wire::Verification::Contents { "contents verified" } else { "" }
            .into(),
    ])
}

/// Formats the progress of a migration's transfer on one line.
pub(crate) fn format_progress(progress: &wire::TransferStatus) -> String {
    let sent = progress.sent.unwrap_or_default();
    let left_s =
        progress.remaining_bytes.checked_div(progress.bandwidth_bytes_per_second).unwrap_or(0);
    let estimate = |us| format!("estimated freeze {}{}", micros(us), freeze_breakdown(progress));

    join_known([
        format!("round {}", progress.round),
        if_known(progress.compared_bytes, |amount| format!("{} compared", bytes(amount))),
        if_known(sent.memory, |amount| format!("{} of memory sent", bytes(amount))),
        if_known(sent.files, |amount| format!("{} of files sent", bytes(amount))),
        if_known(progress.remaining_bytes, |amount| format!("{} remaining", bytes(amount))),
        if_known(left_s, |seconds| {
            format!("about {} left", manifest_duration(seconds.saturating_mul(1000)))
        }),
        if_known(progress.bandwidth_bytes_per_second, |rate| format!("{} sent", per_second(rate))),
        if_known(progress.dirty_bytes_per_second, |rate| format!("{} dirtied", per_second(rate))),
        if_known(progress.estimated_freeze.us(), estimate),
        if_known(progress.throttle_percent.into(), |percent| format!("throttled by {percent}%")),
    ])
}

/// Formats the estimated freeze time's split between memory and files, larger part first.
fn freeze_breakdown(progress: &wire::TransferStatus) -> String {
    let mut shares = [
        (progress.estimated_memory.us(), "for memory"),
        (progress.estimated_files.us(), "for files"),
    ];
    shares.sort_unstable_by_key(|(took_us, _)| std::cmp::Reverse(*took_us));

    let known = shares.iter().filter(|(took_us, _)| *took_us > 0);
    let known: Vec<_> =
        known.map(|(took_us, what)| format!("{} {what}", micros(*took_us))).collect();
    if known.is_empty() { String::new() } else { format!(" ({})", known.join(", ")) }
}

/// Formats a migration's statistics on one line.
pub(crate) fn migration_stats(migration: &wire::Migration) -> String {
    join_known([
        if_known(migration.freeze.us(), |us| format!("freeze {}", micros(us))),
        if_known(migration.sent_bytes, |amount| format!("sent {}", bytes(amount))),
        if_known(migration.frozen_bytes, |amount| format!("{} of it while frozen", bytes(amount))),
        if_known(migration.rounds.len() as u64, |rounds| count(rounds, "round")),
        if_known(migration.memory_bytes, |amount| format!("memory {}", bytes(amount))),
        if_known(migration.throttle_percent.into(), |percent| format!("throttled by {percent}%")),
        if migration.files_renumbered { "files renumbered".to_owned() } else { String::new() },
        format_engine(migration.engine(), &migration.engine_reason).unwrap_or_default(),
    ])
}

pub(crate) fn format_engine(engine: wire::MigrationEngine, reason: &str) -> Option<String> {
    match (engine, reason) {
        (wire::MigrationEngine::Unspecified, _) => None,
        (_, "") => Some(format!("engine {}", enum_name::of(engine))),
        _ => Some(format!("engine {} ({reason})", enum_name::of(engine))),
    }
}

/// Renders a table of a migration's phases with the start offset and duration of each. The last
/// phase has no duration.
pub(crate) fn phases(migration: &wire::Migration) -> String {
    let history = &migration.history;
    let started = history.first().map_or(0, |time| time.at.ms());
    let ends = history.iter().skip(1).map(|next| Some(next.at.ms())).chain([None]);
    let rows = history.iter().zip(ends).map(|(time, end)| {
        let at = span(time.at.ms().saturating_sub(started));
        let took = end.map(|end| span(end.saturating_sub(time.at.ms()))).unwrap_or_default();
        vec![enum_name::of(time.phase()), at, took]
    });
    plain(&["PHASE", "START", "DURATION"], rows.collect())
}

/// Renders a table of a migration's pre-copy rounds, or an empty string if there were none.
pub(crate) fn rounds(migration: &wire::Migration) -> String {
    if migration.rounds.is_empty() {
        return String::new();
    }

    let mut rows = Vec::new();
    for round in &migration.rounds {
        rows.push(vec![
            round.number.to_string(),
            bytes(round.sent_bytes),
            bytes(round.dirty_bytes),
            micros(round.duration.us()),
        ]);
    }
    plain(&["ROUND", "SENT", "DIRTIED", "DURATION"], rows)
}

/// Renders a table of the timed steps on a migration's source and target, or an empty string if
/// there are none.
pub(crate) fn steps(migration: &wire::Migration) -> String {
    if migration.steps.is_empty() {
        return String::new();
    }

    let mut rows = Vec::new();
    for step in &migration.steps {
        let node = match step.side() {
            wire::Side::Source => migration.source.clone(),
            wire::Side::Target => migration.target.clone(),
            wire::Side::Unspecified => String::new(),
        };
        rows.push(vec![
            enum_name::of(step.side()),
            node,
            step.name.clone(),
            micros(step.duration.us()),
        ]);
    }
    plain(&["SIDE", "NODE", "STEP", "DURATION"], rows)
}
