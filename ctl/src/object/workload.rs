//! Display of workloads: container templates with a replica count and policies.

use std::str::FromStr;
use std::sync::LazyLock;

use dray_api::summary::workload::{is_job, of_run};
use dray_api::{Object as _, summary};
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
            columns: &["NAME", "TYPE", "STATUS", "READY", "UPDATED", "REVISION", "AGE"],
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
        let wire::ReadyCount { ready, all } = tasks(self);
        let narrow = vec![
            self.name().into(),
            enum_name::of(spec.r#type()),
            status_text(self),
            format!("{ready}/{all}"),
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
            ("Status", status_text(self)),
            ("Revision", status.revision.to_string()),
            ("Tasks", task_counts(self)),
            ("Service IP", status.service_ip.clone()),
            ("Ports", ports(&spec)),
            ("Next run", if_known(status.next_run_at.ms(), rfc3339)),
            ("Update", rollout_summary(self)),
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

/// Formats a workload's STATUS column, such as `Ready,RolledBack`.
fn status_text(workload: &wire::Workload) -> String {
    status(workload).summary.clone().unwrap_or_else(|| summary::workload::of(workload)).status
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
        of_run(run).status.to_lowercase(),
        run.failure.as_ref().map(|failure| failure.reason.clone()).unwrap_or_default(),
    ]
}

/// Returns a workload's observed state, which is empty in a manifest.
pub(crate) fn status(workload: &wire::Workload) -> &wire::WorkloadStatus {
    static EMPTY: LazyLock<wire::WorkloadStatus> = LazyLock::new(Default::default);
    workload.status.as_ref().unwrap_or(&EMPTY)
}

fn tasks(workload: &wire::Workload) -> wire::ReadyCount {
    status(workload).tasks.unwrap_or_else(|| summary::workload::tasks(workload))
}

fn task_counts(workload: &wire::Workload) -> String {
    let wanted = tasks(workload).all;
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
