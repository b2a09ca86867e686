//! `migrate --dry-run`: reports migration blockers and the estimated cost of a migration.

use super::start::create_group;
use super::{Args, with_flag_names};
use crate::output::migration::format_params;
use crate::output::text::{bytes, count, manifest_duration, micros};
use crate::output::{Format, Printer, enum_name};
use dray_api::json::Json;
use dray_client::Client;
use dray_proto::time::WireTime;
use dray_proto::v1::migration_service_client::MigrationServiceClient;
use dray_proto::v1::{
    MigrationEstimate, MigrationParams, PreflightMigrationRequest, PreflightMigrationResponse, Severity,
    TrackingEngine,
};
use std::process::ExitCode;

/// Checks whether each task can be migrated and, with `--group`, whether they can be migrated together.
/// Prints the results without migrating anything.
pub(super) async fn run(
    args: &Args,
    tasks: &[String],
    target: &str,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let mut responses = Vec::new();
    for task in tasks {
        let request = PreflightMigrationRequest {
            task: task.clone(),
            target: target.into(),
            policy: Some(args.params.policy()),
        };
        let ask =
            async |channel| MigrationServiceClient::new(channel).preflight_migration(request.clone()).await;
        responses.push(client.call(ask).await.map_err(with_flag_names)?);
    }
    let blocked = responses.iter().any(is_blocked);
    if args.group && !blocked {
        // Each task can migrate individually, but only the scheduler knows whether they can as a group.
        create_group(args, tasks, target, client).await?;
    }
    match args.output {
        Format::Data(encoding) => {
            let views: Vec<_> = responses.iter().map(|response| encoding.adapt(Json::of(response))).collect();
            match &views[..] {
                [view] => out.data(encoding, view)?,
                views => out.data(encoding, &views)?,
            }
        }
        Format::Table | Format::Wide | Format::Name => {
            responses.iter().try_for_each(|response| show(out, response))?
        }
    }
    Ok(if blocked { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn is_blocked(response: &PreflightMigrationResponse) -> bool {
    response.findings.iter().any(|finding| finding.severity() == Severity::Blocker)
}

fn show(out: &mut Printer, response: &PreflightMigrationResponse) -> anyhow::Result<()> {
    let to = if response.target.is_empty() { String::new() } else { format!(" to {}", response.target) };
    let could = if is_blocked(response) { "cannot be migrated" } else { "can be migrated" };
    out.line(format_args!("{} {could} from {}{to} (dry run)", response.task, response.source))?;
    if let Some(agreed) = &response.params {
        out.line(format_args!("  {}", format_params(agreed)))?;
    }
    let agreed = response.params.unwrap_or_default();
    for line in response.estimate.iter().flat_map(|estimate| costs(estimate, &agreed)) {
        out.line(format_args!("  {line}"))?;
    }
    let rows = response.findings.iter().map(|finding| {
        vec![enum_name::of(finding.severity()), finding.check.clone(), finding.message.clone()]
    });
    let rows: Vec<_> = rows.collect();
    if !rows.is_empty() {
        out.table(&["SEVERITY", "CHECK", "FINDING"], rows)?;
    }
    Ok(())
}

/// Formats the known parts of a migration's cost estimate, one per line.
fn costs(estimate: &MigrationEstimate, params: &MigrationParams) -> Vec<String> {
    let mut lines = vec![format!(
        "{} with {} of memory, {} of files",
        count(estimate.processes, "process"),
        bytes(estimate.memory_bytes),
        bytes(estimate.files_bytes)
    )];
    if estimate.bandwidth_bytes_per_second > 0 {
        let dirty = match estimate.dirty_bytes_per_second {
            0 => String::new(),
            rate => format!("; dirty rate {}/s", bytes(rate)),
        };
        lines.push(format!("bandwidth: about {}/s{dirty}", bytes(estimate.bandwidth_bytes_per_second)));
    }
    if estimate.precopy.us() > 0 {
        lines.push(format!("pre-copy: about {}", micros(estimate.precopy.us())));
    }
    if estimate.freeze.us() > 0 {
        lines.push(format_freeze_estimate(estimate, params));
    }
    lines
}

/// Formats the estimate of how long a migration will freeze the task. The estimate is complete only for
/// stop-and-copy; otherwise it is a lower bound, because the freeze time also depends on how fast the task
/// dirties memory.
fn format_freeze_estimate(estimate: &MigrationEstimate, params: &MigrationParams) -> String {
    let (took, budget) = (micros(estimate.freeze.us()), manifest_duration(params.downtime_budget.ms()));
    let fits = estimate.freeze.us() <= params.downtime_budget.us();
    match (params.engine() == TrackingEngine::None, fits) {
        (true, true) => format!("freeze time: about {took}, within the {budget} budget"),
        (true, false) => format!("freeze time: about {took}, exceeds the {budget} budget"),
        (false, true) => format!(
            "freeze time: at least {took} of the {budget} budget; the rest depends on the dirty rate, which is \
             measured during pre-copy"
        ),
        (false, false) => format!("freeze time: at least {took}, exceeds the {budget} budget"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_proto::time::{from_ms, from_us};

    #[track_caller]
    fn check(engine: TrackingEngine, freeze_us: u64, expected: &str) {
        let agreed = MigrationParams {
            engine: engine.into(),
            downtime_budget: from_ms(100),
            ..MigrationParams::default()
        };
        assert_eq!(
            format_freeze_estimate(
                &MigrationEstimate { freeze: from_us(freeze_us), ..MigrationEstimate::default() },
                &agreed
            ),
            expected
        );
    }

    #[test]
    fn freeze_estimate_is_lower_bound_with_precopy() {
        check(TrackingEngine::None, 60_000, "freeze time: about 60.0 ms, within the 100ms budget");
        check(TrackingEngine::None, 900_000, "freeze time: about 900 ms, exceeds the 100ms budget");
        check(
            TrackingEngine::WriteProtect,
            60_000,
            "freeze time: at least 60.0 ms of the 100ms budget; the rest depends on the dirty rate, which is \
             measured during pre-copy",
        );
        check(TrackingEngine::SoftDirty, 900_000, "freeze time: at least 900 ms, exceeds the 100ms budget");
    }
}
