//! `migrate --dry-run`: reports migration blockers and the estimated cost of a migration.

use std::process::ExitCode;
use std::time::Duration;

use dray_api::json::Json;
use dray_client::{Client, RetryPolicy};
use dray_proto::time::WireTime;
use dray_proto::v1::migration_service_client::MigrationServiceClient;
use dray_proto::v1::{
    DirtyTracking, MigrationEstimate, MigrationParams, PreflightMigrationRequest,
    PreflightMigrationResponse, Severity, Verification,
};

use super::Args;
use crate::flag_names::with_flag_names;
use crate::output::migration::{format_engine, format_params};
use crate::output::text::{bytes, count, manifest_duration, micros};
use crate::output::{Format, Printer, enum_name};

/// Slightly longer than a scheduler waits for the source node.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(27);

/// Checks whether each task can be migrated and, with `--group`, whether they can be migrated
/// together. Prints the results without migrating anything.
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
            group: if args.group { tasks.to_vec() } else { Vec::new() },
        };
        let ask = async |channel| {
            MigrationServiceClient::new(channel).preflight_migration(request.clone()).await
        };
        let response = client.call_with(RetryPolicy::FailFast, Some(INSPECTION_TIMEOUT), ask).await;
        responses.push(response.map_err(with_flag_names)?);
    }

    match args.output {
        Format::Data(encoding) => {
            let views: Vec<_> =
                responses.iter().map(|response| encoding.adapt(Json::of(response))).collect();
            match &views[..] {
                [view] => out.data(encoding, view)?,
                views => out.data(encoding, &views)?,
            }
        }
        Format::Table | Format::Wide | Format::Name => {
            for response in &responses {
                print_verdict(out, response)?;
            }
        }
    }

    let blocked = responses.iter().any(is_blocked);
    Ok(if blocked { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn is_blocked(response: &PreflightMigrationResponse) -> bool {
    response.findings.iter().any(|finding| finding.severity() == Severity::Blocker)
}

/// Prints whether one task can be migrated, with the parameters, the cost and the findings.
fn print_verdict(out: &mut Printer, response: &PreflightMigrationResponse) -> anyhow::Result<()> {
    // The target is empty if no node can take the task.
    let to =
        if response.target.is_empty() { String::new() } else { format!(" to {}", response.target) };
    let verdict = if is_blocked(response) { "cannot be migrated" } else { "can be migrated" };
    out.line(format_args!("{} {verdict} from {}{to} (dry run)", response.task, response.source))?;
    if let Some(params) = &response.params {
        out.line(format_args!("  {}", format_params(params)))?;
    }

    if let Some(estimate) = &response.estimate {
        for line in format_costs(estimate, &response.params.unwrap_or_default()) {
            out.line(format_args!("  {line}"))?;
        }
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

/// Formats the known parts of a migration's cost estimate, one per line. Zero means unknown.
fn format_costs(estimate: &MigrationEstimate, params: &MigrationParams) -> Vec<String> {
    let mut lines = vec![format!(
        "{} with {} of memory, {} of files",
        count(estimate.processes, "process"),
        bytes(estimate.memory_bytes),
        bytes(estimate.files_bytes)
    )];
    if let Some(engine) = format_engine(estimate.engine(), &estimate.engine_reason) {
        lines.push(engine);
    }

    if estimate.bandwidth_bytes_per_second > 0 {
        let dirty = match estimate.dirty_bytes_per_second {
            0 => String::new(),
            rate => format!("; dirty rate {}/s", bytes(rate)),
        };
        lines.push(format!(
            "bandwidth: about {}/s{dirty}",
            bytes(estimate.bandwidth_bytes_per_second)
        ));
    }

    if estimate.precopy.us() > 0 {
        lines.push(format!("pre-copy: about {}", micros(estimate.precopy.us())));
    }
    if estimate.freeze.us() > 0 {
        lines.push(format_freeze_estimate(estimate, params));
    }

    lines
}

/// Formats the estimate of how long a migration will freeze the task, and what follows if that is
/// too long. With pre-copy, the estimate leaves out the memory that the task dirties meanwhile.
fn format_freeze_estimate(estimate: &MigrationEstimate, params: &MigrationParams) -> String {
    let freeze_us = estimate.freeze.us();
    let budget = manifest_duration(params.downtime_budget.ms());
    let verdict = if (1..freeze_us).contains(&params.max_downtime.us()) {
        let limit = manifest_duration(params.max_downtime.ms());
        format!("over the maxDowntime of {limit}, so the migration would probably be aborted")
    } else if params.verify() == Verification::Contents {
        "plus the time to read all memory and files on both nodes, for `verify: contents`"
            .to_owned()
    } else if freeze_us > params.downtime_budget.us() {
        format!("over the {budget} budget, which doesn't stop the migration (see --max-downtime)")
    } else if params.dirty_tracking() == DirtyTracking::None {
        format!("within the {budget} budget")
    } else {
        format!("plus the last dirty pages, within the {budget} budget")
    };

    format!("freeze time: about {}, {verdict}", micros(freeze_us))
}

#[cfg(test)]
mod tests {
    use dray_proto::time::{from_ms, from_us};

    use super::*;

    #[track_caller]
    fn check(dirty_tracking: DirtyTracking, freeze_us: u64, expected: &str) {
        let agreed = MigrationParams {
            dirty_tracking: dirty_tracking.into(),
            downtime_budget: from_ms(100),
            max_downtime: from_ms(500),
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
    fn verified_freeze_is_not_promised_to_be_within_its_budget() {
        let params =
            MigrationParams { verify: Verification::Contents.into(), ..MigrationParams::default() };
        let text = format_freeze_estimate(&MigrationEstimate::default(), &params);

        assert!(text.ends_with("for `verify: contents`"), "{text}");
    }

    #[test]
    fn freeze_estimate_says_what_follows() {
        check(DirtyTracking::None, 60_000, "freeze time: about 60.0 ms, within the 100ms budget");
        let with_precopy =
            |freeze_us, expected| check(DirtyTracking::WriteProtect, freeze_us, expected);
        with_precopy(
            60_000,
            "freeze time: about 60.0 ms, plus the last dirty pages, within the 100ms budget",
        );

        with_precopy(
            400_000,
            "freeze time: about 400 ms, over the 100ms budget, which doesn't stop the migration \
             (see --max-downtime)",
        );

        with_precopy(
            900_000,
            "freeze time: about 900 ms, over the maxDowntime of 500ms, so the migration would \
             probably be aborted",
        );
    }
}
