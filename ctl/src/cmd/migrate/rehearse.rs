//! `migrate --dry-run`: says what prevents a migration, and what the migration would cost.

use super::begin::create_group;
use super::{Args, by_flag};
use crate::client::Client;
use crate::cmd::request_id;
use crate::output::migration::terms;
use crate::output::text::{bytes, count, micros, setting};
use crate::output::{Format, Out, table, word};
use crate::render::view::PreflightView;
use dray_proto::v1::finding::Severity;
use dray_proto::v1::migrations_client::MigrationsClient;
use dray_proto::v1::{CreateMigrationRequest, Engine, Estimate, MigrationTerms, PreflightMigrationResponse};
use std::process::ExitCode;

/// Asks the schedulers about every task, and about the group as a whole.
pub(super) async fn run(
    args: &Args,
    tasks: &[String],
    target: &str,
    client: &Client,
    out: &mut Out,
) -> anyhow::Result<ExitCode> {
    let mut answers = Vec::new();
    for task in tasks {
        let request = CreateMigrationRequest {
            task: task.clone(),
            target: target.to_owned(),
            request_id: request_id(),
            validate_only: true,
            policy: Some(args.terms.policy()),
        };
        let ask = async |channel| MigrationsClient::new(channel).preflight(request.clone()).await;
        answers.push((task.as_str(), client.call(ask).await.map_err(by_flag)?));
    }
    let blocked = answers.iter().any(|(_, answer)| is_blocked(answer));
    if args.group && !blocked {
        // Each task could move by itself. Only the scheduler knows whether all can move together.
        create_group(args, tasks, target, client, true).await?;
    }
    let views: Vec<_> = answers.iter().map(|(task, answer)| PreflightView::of(task, answer)).collect();
    match (args.output, views.as_slice()) {
        (Format::Data(encoding), [view]) => out.data(encoding, view)?,
        (Format::Data(encoding), views) => out.data(encoding, &views)?,
        (Format::Table | Format::Wide | Format::Name, _) => {
            answers.iter().try_for_each(|(task, answer)| show(out, task, answer))?;
        }
    }
    Ok(if blocked { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn is_blocked(answer: &PreflightMigrationResponse) -> bool {
    answer.findings.iter().any(|finding| finding.severity() == Severity::Blocker)
}

fn show(out: &mut Out, task: &str, answer: &PreflightMigrationResponse) -> anyhow::Result<()> {
    let to = if answer.target.is_empty() { String::new() } else { format!(" to {}", answer.target) };
    let could = if is_blocked(answer) { "could not begin" } else { "could begin" };
    out.line(format_args!("{task} from {}{to} {could} (dry run)", answer.source))?;
    if let Some(agreed) = &answer.terms {
        out.line(format_args!("  {}", terms(agreed)))?;
    }
    let agreed = answer.terms.unwrap_or_default();
    for line in answer.estimate.iter().flat_map(|estimate| costs(estimate, &agreed)) {
        out.line(format_args!("  {line}"))?;
    }
    let rows = answer.findings.iter().map(|finding| {
        vec![word::severity(finding.severity()).to_owned(), finding.check.clone(), finding.message.clone()]
    });
    let rows: Vec<_> = rows.collect();
    if !rows.is_empty() {
        out.bytes(table::plain(&["SEVERITY", "CHECK", "FINDING"], rows).as_bytes())?;
    }
    Ok(())
}

/// What a migration would cost, as far as that is known.
fn costs(estimate: &Estimate, agreed: &MigrationTerms) -> Vec<String> {
    let mut lines = vec![format!(
        "{} with {} of memory, {} of files",
        count(estimate.processes, "process"),
        bytes(estimate.memory_bytes),
        bytes(estimate.files_bytes)
    )];
    if estimate.bandwidth_bytes_per_s > 0 {
        let dirty = match estimate.dirty_bytes_per_s {
            0 => String::new(),
            rate => format!("; the task changes {}/s", bytes(rate)),
        };
        lines.push(format!("about {}/s to the target{dirty}", bytes(estimate.bandwidth_bytes_per_s)));
    }
    if estimate.precopy_us > 0 {
        lines.push(format!("copying while it runs: about {}", micros(estimate.precopy_us)));
    }
    if estimate.freeze_us > 0 {
        lines.push(freeze(estimate, agreed));
    }
    lines
}

/// How long the task would be frozen. This is known only if all memory is copied during the freeze; otherwise it also
/// depends on how much the task changes.
fn freeze(estimate: &Estimate, agreed: &MigrationTerms) -> String {
    let (took, budget) = (micros(estimate.freeze_us), setting(agreed.downtime_budget_ms));
    let fits = estimate.freeze_us <= agreed.downtime_budget_ms.saturating_mul(1000);
    match (agreed.engine() == Engine::None, fits) {
        (true, true) => format!("freeze: about {took}, within the budget of {budget}"),
        (true, false) => format!("freeze: about {took}, more than the budget of {budget}"),
        (false, true) => format!(
            "freeze: at least about {took} of the budget of {budget}; how much the task changes is known only once it \
             is copied"
        ),
        (false, false) => format!("freeze: at least about {took}, more than the budget of {budget}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(engine: Engine, freeze_us: u64, says: &str) {
        let agreed =
            MigrationTerms { engine: engine.into(), downtime_budget_ms: 100, ..MigrationTerms::default() };
        assert_eq!(freeze(&Estimate { freeze_us, ..Estimate::default() }, &agreed), says);
    }

    #[test]
    fn a_freeze_is_promised_only_where_it_is_known() {
        check(Engine::None, 60_000, "freeze: about 60.0 ms, within the budget of 100ms");
        check(Engine::None, 900_000, "freeze: about 900 ms, more than the budget of 100ms");
        check(
            Engine::WriteProtect,
            60_000,
            "freeze: at least about 60.0 ms of the budget of 100ms; how much the task changes is known only once it is \
             copied",
        );
        check(Engine::SoftDirty, 900_000, "freeze: at least about 900 ms, more than the budget of 100ms");
    }
}
