//! Display of workloads: container templates with a replica count and policies.

use std::str::FromStr;
use std::sync::LazyLock;

use dray_api::Object as _;
use dray_model::{CpuMillis, MemoryBytes, namespace};
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;
use dray_proto::v1::workload_service_client::WorkloadServiceClient;

use super::{ApiObject, Cells, KindInfo, ObjectKind, cpu};
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::table::{pairs, plain};
use crate::output::text::{age, bytes, if_known, rfc3339, span};
use crate::output::{enum_name, message_yaml};

impl ApiObject for wire::Workload {
    fn info() -> KindInfo {
        KindInfo {
            names: ["workload", "workloads", "wl"],
            columns: &["NAME", "TYPE", "READY", "UPDATED", "REVISION", "AGE"],
            wide_columns: &["SERVICE IP", "PORTS", "IMAGE", "CPU", "MEMORY", "LABELS"],
            related: &[ObjectKind::Task, ObjectKind::Volume, ObjectKind::Event],
            max_listed: usize::MAX,
            delete: deletion!(WorkloadServiceClient::delete_workload(
                DeleteWorkloadRequest,
                volumes
            )),
        }
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let spec = self.spec.clone().unwrap_or_default();
        let status = status(self);
        let ready = if is_job(self) { status.succeeded } else { status.ready };
        let narrow = vec![
            self.name().into(),
            type_and_activity(&spec, status),
            format!("{ready}/{}", wanted(self)),
            status.updated.to_string(),
            status.revision.to_string(),
            age(self.created_ms(), now_ms),
        ];

        let containers = spec.template.iter().flat_map(|template| &template.containers);
        let images: Vec<&str> = containers.map(|container| container.image.as_str()).collect();
        let wide = vec![
            status.service_ip.clone(),
            ports(&spec),
            images.join(","),
            requested_cpu_millis(&spec).map(cpu).unwrap_or_default(),
            requested_memory_bytes(&spec).map(bytes).unwrap_or_default(),
            pairs(&self.metadata().labels),
        ];
        (narrow, wide)
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let spec = self.spec.clone().unwrap_or_default();
        let status = status(self);
        let mut text = fields(&[
            ("Name", self.name().into()),
            ("Labels", pairs(&self.metadata().labels)),
            ("Type", enum_name::of(spec.r#type())),
            ("Revision", status.revision.to_string()),
            ("Tasks", task_counts(self)),
            ("Service IP", status.service_ip.clone()),
            ("Ports", ports(&spec)),
            ("Next run", if_known(status.next_run_at.ms(), rfc3339)),
            ("Update", rollout_summary(self)),
            ("Deleting", if status.deleting { "yes".into() } else { String::new() }),
            ("Created", timestamp_with_age(self.created_ms(), now_ms)),
        ]);
        if !status.runs.is_empty() {
            text.push_str(&section("Runs", &runs_table(self, now_ms)));
        }
        if let Some(spec) = &self.spec {
            text.push_str(&section("Spec", &message_yaml(spec)?));
        }

        Ok(text)
    }

    fn is_part_of(&self, kind: ObjectKind, name: &str) -> bool {
        kind == ObjectKind::Namespace && namespace::of(self.name()) == name
    }

    fn spec(&self) -> Option<&wire::WorkloadSpec> {
        self.spec.as_ref()
    }

    fn spec_mut(&mut self) -> Option<&mut wire::WorkloadSpec> {
        self.spec.as_mut()
    }
}

/// Formats the TYPE column: a workload's type, and what it is doing, as in `cron,suspended`.
fn type_and_activity(spec: &wire::WorkloadSpec, status: &wire::WorkloadStatus) -> String {
    let workload_type = enum_name::of(spec.r#type());
    if status.deleting {
        format!("{workload_type},deleting")
    } else if spec.cron.as_ref().is_some_and(|cron| cron.suspended) {
        format!("{workload_type},suspended")
    } else if let Some(last_run) = status.runs.last() {
        format!("{workload_type},{}", run_state(last_run))
    } else {
        workload_type
    }
}

/// Formats a workload's ports in Docker's style: `8080->80/tcp` is port 80 published as 8080.
fn ports(spec: &wire::WorkloadSpec) -> String {
    let containers = spec.template.iter().flat_map(|template| &template.containers);
    let ports: Vec<String> =
        containers.flat_map(|container| &container.ports).map(format_port).collect();
    ports.join(",")
}

fn format_port(port: &wire::Port) -> String {
    let published = port.publish.map(|published| format!("{published}->")).unwrap_or_default();
    let protocol = if port.protocol() == wire::Protocol::Udp { "udp" } else { "tcp" };
    format!("{published}{}/{protocol}", port.port)
}

/// Whether the workload's tasks run to completion, i.e. it is a job or cron job.
pub(crate) fn is_job(workload: &wire::Workload) -> bool {
    let kind = workload.spec.as_ref().map(wire::WorkloadSpec::r#type);
    matches!(kind, Some(wire::WorkloadType::Job | wire::WorkloadType::Cron))
}

/// Returns a job run's state: `running`, `succeeded` or `failed`.
fn run_state(run: &wire::JobRun) -> &'static str {
    match (run.ended_at.ms(), run.failure.is_none()) {
        (0, _) => "running",
        (_, true) => "succeeded",
        (_, false) => "failed",
    }
}

/// Renders a table of a job's runs, followed by the last log lines of the failed ones.
pub(crate) fn runs_table(workload: &wire::Workload, now_ms: u64) -> String {
    let runs = &status(workload).runs;
    let rows = runs.iter().map(|run| run_row(run, now_ms)).collect();
    let mut text = plain(&["RUN", "AGE", "DURATION", "RESULT", "REASON"], rows);
    for run in runs {
        let Some(failure) = run.failure.as_ref().filter(|failure| !failure.last_logs.is_empty())
        else {
            continue;
        };

        text.push_str(&format!("\nrun {}: last log lines of task/{}:\n", run.number, failure.task));
        for line in failure.last_logs.lines() {
            text.push_str(&format!("  | {line}\n"));
        }
    }

    text
}

fn run_row(run: &wire::JobRun, now_ms: u64) -> Vec<String> {
    let ended_ms = if run.ended_at.ms() == 0 { now_ms } else { run.ended_at.ms() };
    let took_ms = ended_ms.saturating_sub(run.started_at.ms());

    vec![
        run.number.to_string(),
        age(run.started_at.ms(), now_ms),
        span(took_ms / 1000 * 1000),
        run_state(run).into(),
        run.failure.as_ref().map(|failure| failure.reason.clone()).unwrap_or_default(),
    ]
}

/// Returns a workload's observed state, which is empty in a manifest.
pub(crate) fn status(workload: &wire::Workload) -> &wire::WorkloadStatus {
    static EMPTY: LazyLock<wire::WorkloadStatus> = LazyLock::new(Default::default);
    workload.status.as_ref().unwrap_or(&EMPTY)
}

/// Returns a workload's desired number of tasks. For a job, that is the number of tasks that must
/// succeed.
fn wanted(workload: &wire::Workload) -> u32 {
    let Some(spec) = &workload.spec else { return 0 };
    match spec.r#type() {
        wire::WorkloadType::Daemon => status(workload).wanted,
        _ => spec.job.and_then(|job| job.completions).or(spec.replicas).unwrap_or(1),
    }
}

fn task_counts(workload: &wire::Workload) -> String {
    let wanted = wanted(workload);
    let wire::WorkloadStatus { running, ready, updated, succeeded, .. } = status(workload);
    if is_job(workload) {
        return format!("{wanted} desired, {running} running, {succeeded} succeeded");
    }
    format!("{wanted} desired, {running} running, {ready} ready, {updated} updated")
}

/// Describes the rolling update in progress, or returns an empty string if there is none.
fn rollout_summary(workload: &wire::Workload) -> String {
    match status(workload).rollout {
        Some(wire::Rollout { previous_revision: from, paused }) => {
            let from = if from == 0 { String::new() } else { format!(" from revision {from}") };
            format!(
                "to revision {}{from}{}",
                status(workload).revision,
                if paused { ", paused" } else { "" }
            )
        }
        None => String::new(),
    }
}

fn requested_cpu_millis(spec: &wire::WorkloadSpec) -> Option<u64> {
    requested(spec, |quantities| &quantities.cpu, |CpuMillis(millis)| millis)
}

fn requested_memory_bytes(spec: &wire::WorkloadSpec) -> Option<u64> {
    requested(spec, |quantities| &quantities.memory, |MemoryBytes(size)| size)
}

/// Sums one resource over the requests of a task's containers. A request defaults to its limit.
fn requested<T: FromStr>(
    spec: &wire::WorkloadSpec,
    of: fn(&wire::Quantities) -> &String,
    amount: fn(T) -> u64,
) -> Option<u64> {
    let request = |container: &wire::Container| {
        let resources = container.resources.as_ref()?;
        resources.requests.iter().chain(&resources.limits).find_map(|all| of(all).parse().ok())
    };

    spec.template
        .as_ref()?
        .containers
        .iter()
        .filter_map(request)
        .map(amount)
        .reduce(u64::saturating_add)
}
