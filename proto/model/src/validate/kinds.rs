//! Validates the settings that depend on a workload's type: jobs, schedules and disruption budgets.

use std::time::Duration;

use super::{DAY, REPLICAS_MAX, SECOND, Violation, Violations};
use crate::job::JobPolicy;
use crate::schedule::{Schedule, ScheduleError};
use crate::spec::{WorkloadKind, WorkloadSpec};
use crate::update::UpdateOrder;

/// One year as humantime defines it, so that it is formatted as `1year`.
const YEAR: Duration = Duration::from_secs(31_557_600);

pub(super) fn check_kind(found: &mut Violations<'_>, spec: &WorkloadSpec) {
    let is_job = spec.kind.is_job();
    let is_cron = spec.kind == WorkloadKind::Cron;
    found.check(
        spec.job.is_none() || is_job,
        "job",
        "is only allowed for `type: job` and `type: cron`",
    );

    found.check(spec.cron.is_none() || is_cron, "cron", "is only allowed for `type: cron`");
    let problem = "is required for `type: cron`: for example, `cron: { schedule: \"30 3 * * *\" }`";
    found.check(spec.cron.is_some() || !is_cron, "cron", problem);
    if is_job && let Some(job) = &spec.job {
        check_job(found, job, spec.replicas);
    }

    if let Some(cron) = &spec.cron {
        found.check(
            spec.job.as_ref().is_none_or(|job| job.ttl_after_finished.is_none()),
            "job.ttlAfterFinished",
            "is not allowed for `type: cron`: it would delete the schedule, and only the last run \
             is kept anyway",
        );
        found.check_duration("cron.startingDeadline", cron.starting_deadline, SECOND..=30 * DAY);
    }

    let problem = "is not allowed for a daemon, which runs one task on each eligible node";
    found.check(spec.kind != WorkloadKind::Daemon || spec.replicas == 1, "replicas", problem);
    check_disruptions(found, spec);
}

fn check_job(found: &mut Violations<'_>, job: &JobPolicy, replicas: u32) {
    found.check_range("job.completions", job.completions, 1..=REPLICAS_MAX);
    found.check_range("job.parallelism", job.parallelism, 1..=REPLICAS_MAX);

    // Once defaults are filled in, `replicas` equals `completions`.
    let problem = "is not allowed for a job: use `job: { completions: ... }` instead";
    found.check(replicas == 1 || replicas == job.completions, "replicas", problem);
    if let Some(deadline) = job.active_deadline {
        found.check_duration("job.activeDeadline", deadline, SECOND..=YEAR);
    }
    if let Some(ttl) = job.ttl_after_finished {
        found.check_duration("job.ttlAfterFinished", ttl, Duration::ZERO..=YEAR);
    }
}

fn check_disruptions(found: &mut Violations<'_>, spec: &WorkloadSpec) {
    if spec.update.order == UpdateOrder::StartFirst {
        let problem = "`startFirst` is only allowed for `type: service`";
        found.check(spec.kind == WorkloadKind::Service, "update.order", problem);
        let problem = "`startFirst` is not allowed with volumes, which the old task must release \
                       first: use `stopFirst`";
        found.check(!spec.template.has_declared_volumes(), "update.order", problem);
    } else if spec.max_unavailable == Some(0) && !spec.kind.is_job() {
        let problem = "0 would prevent any task from being replaced: use 1, or `update: { order: \
                       startFirst }`";
        found.add("disruptionBudget.maxUnavailable", problem);
    }
}

/// Validates a workload's cron schedule. This runs when a user submits the spec, not when the Raft
/// log is applied, because the result depends on the scheduler's time zone database.
pub fn schedule_violations(spec: &WorkloadSpec) -> Vec<Violation> {
    let Some(Err(error)) = spec.cron.as_ref().map(Schedule::submitted) else { return Vec::new() };
    let field = match error {
        ScheduleError::TimeZone { .. } => "spec.cron.timeZone",
        ScheduleError::Pattern { .. }
        | ScheduleError::ExtraFields { .. }
        | ScheduleError::Never { .. } => "spec.cron.schedule",
    };
    vec![Violation { field: field.into(), problem: error.to_string() }]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::selector::Labels;
    use crate::validate::violations;

    fn fields(kind: &str, more: Value) -> Vec<String> {
        let mut spec = json!({
            "kind": kind, "replicas": 1, "template": {"containers": [{"name": "main", "image": "busybox:1"}]},
        });
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());

        let spec: WorkloadSpec = serde_json::from_value(spec).unwrap();
        let mut found = violations("x", &Labels::new(), &spec);
        found.extend(schedule_violations(&spec));

        found.into_iter().map(|violation| violation.field).collect()
    }

    #[test]
    fn fields_are_validated_per_workload_type() {
        let nightly = json!({"schedule": "0 3 * * *"});
        let volumes = json!({"containers": [{
            "name": "main", "image": "redis:7", "volumes": [{"name": "data", "mountPath": "/data"}],
        }]});
        for (kind, more, field) in [
            ("service", json!({}), None),
            ("daemon", json!({}), None),
            ("job", json!({}), None),
            ("job", json!({"replicas": 5, "job": {"completions": 5, "parallelism": 2}}), None),
            ("cron", json!({"cron": nightly}), None),
            ("service", json!({"update": {"order": "startFirst"}, "maxUnavailable": 0}), None),
            ("service", json!({"job": {}}), Some("spec.job")),
            ("job", json!({"cron": nightly}), Some("spec.cron")),
            ("cron", json!({}), Some("spec.cron")),
            ("cron", json!({"cron": {"schedule": "0 0 31 2 *"}}), Some("spec.cron.schedule")),
            (
                "cron",
                json!({"cron": {"schedule": "@daily", "timeZone": "Mars"}}),
                Some("spec.cron.timeZone"),
            ),
            ("job", json!({"replicas": 3}), None),
            ("job", json!({"replicas": 3, "job": {"completions": 5}}), Some("spec.replicas")),
            ("job", json!({"job": {"parallelism": 0}}), Some("spec.job.parallelism")),
            ("job", json!({"job": {"activeDeadline": "0s"}}), Some("spec.job.activeDeadline")),
            (
                "cron",
                json!({"cron": nightly, "job": {"ttlAfterFinished": "1h"}}),
                Some("spec.job.ttlAfterFinished"),
            ),
            ("daemon", json!({"replicas": 3}), Some("spec.replicas")),
            ("daemon", json!({"update": {"order": "startFirst"}}), Some("spec.update.order")),
            (
                "service",
                json!({"update": {"order": "startFirst"}, "template": volumes}),
                Some("spec.update.order"),
            ),
            ("service", json!({"maxUnavailable": 0}), Some("spec.disruptionBudget.maxUnavailable")),
        ] {
            assert_eq!(
                fields(kind, more.clone()).first().map(String::as_str),
                field,
                "{kind} {more}"
            );
        }
    }
}
