//! Display of workloads: container templates with a replica count and policies.

use super::{ApiObject, Cells, Deletion, KindInfo, ObjectKind, cpu};
use crate::manifest::ManifestSpec;
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::table::{pairs, plain};
use crate::output::text::{age, bytes, if_known, rfc3339, span};
use crate::output::{View, enum_name, yaml};
use dray_proto::v1 as wire;
use dray_proto::v1::DeleteWorkloadRequest;
use dray_proto::v1::workloads_client::WorkloadsClient;

impl ApiObject for wire::Workload {
    fn info() -> KindInfo {
        KindInfo {
            names: ["workload", "workloads", "wl"],
            columns: &["NAME", "TYPE", "READY", "UPDATED", "REVISION", "AGE"],
            wide_columns: &["SERVICE IP", "PORTS", "IMAGE", "CPU", "MEMORY", "LABELS"],
            related: &[ObjectKind::Task, ObjectKind::Volume, ObjectKind::Event],
            max_listed: usize::MAX,
            delete: Some(|channel, Deletion { name, volumes, request_id, validate_only, .. }| {
                let request =
                    DeleteWorkloadRequest { name, etag: String::new(), request_id, validate_only, volumes };
                Box::pin(async {
                    Ok(WorkloadsClient::new(channel).delete(request).await?.map(|one| one.name))
                })
            }),
        }
    }

    requests!(Workload, WorkloadsClient, workloads);

    /// The workload's manifest and status, which can be edited and applied again.
    fn view(&self) -> View<'_> {
        let metadata = View::default().field("name", &self.name).omit_empty("labels", &self.labels);
        let runs: Vec<_> = self.runs.iter().map(run_view).collect();
        let status = View::default()
            .field("running", self.running)
            .field("ready", ready(self))
            .field("updated", self.updated)
            .field("wanted", self.wanted)
            .field("revision", self.revision)
            .omit_empty("update", &update(self))
            .optional("runs", (!runs.is_empty()).then_some(runs))
            .omit_empty("nextRunAt", &if_known(self.next_run_ms, rfc3339))
            .omit_empty("address", &self.service_ip)
            .field("etag", &self.etag)
            .field("deleting", self.deleting)
            .field("createdAt", rfc3339(self.created_ms));
        View::default()
            .field("metadata", metadata)
            .optional("spec", spec_view(self.spec.as_ref()))
            .field("status", status)
    }

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let spec = self.spec.clone().unwrap_or_default();
        let containers = spec.template.iter().flat_map(|template| &template.containers);
        let lasting = || containers.clone().filter(|container| !container.is_init);
        let sum = |of: fn(wire::Quantities) -> Option<u64>| {
            lasting().map(requested).filter_map(of).reduce(u64::saturating_add)
        };
        let kind = enum_name::of(spec.kind());
        let is_suspended = spec.cron.as_ref().is_some_and(|cron| cron.suspended);
        let doing = match () {
            () if self.deleting => Some("deleting"),
            () if is_suspended => Some("suspended"),
            () => last_run(self).map(run_state),
        };
        let narrow = vec![
            self.name.clone(),
            doing.map_or_else(|| kind.clone(), |doing| format!("{kind},{doing}")),
            if is_job(self) {
                format!("{}/{}", self.succeeded, spec.replicas)
            } else {
                format!("{}/{}", ready(self), wanted(self))
            },
            self.updated.to_string(),
            self.revision.to_string(),
            age(self.created_ms, now_ms),
        ];
        let cpu = sum(|asked| asked.cpu_millis).map(cpu).unwrap_or_default();
        let memory = sum(|asked| asked.memory_bytes).map(bytes).unwrap_or_default();
        let (address, ports) = (self.service_ip.clone(), ports(&spec));
        let images = lasting().map(|container| container.image.as_str()).collect::<Vec<_>>().join(",");
        (narrow, vec![address, ports, images, cpu, memory, pairs(&self.labels)])
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let spec = self.spec.clone().unwrap_or_default();
        let mut text = fields(&[
            ("Name", self.name.clone()),
            ("Labels", pairs(&self.labels)),
            ("Type", enum_name::of(spec.kind())),
            ("Revision", self.revision.to_string()),
            ("Tasks", tasks(self)),
            ("Service IP", self.service_ip.clone()),
            ("Ports", ports(&spec)),
            ("Next run", if_known(self.next_run_ms, rfc3339)),
            ("Update", update(self)),
            ("Deleting", if self.deleting { "yes".into() } else { String::new() }),
            ("Created", timestamp_with_age(self.created_ms, now_ms)),
        ]);
        if !self.runs.is_empty() {
            text.push_str(&section("Runs", &runs(self, now_ms)));
        }
        if let Some(spec) = self.spec.clone() {
            text.push_str(&section("Spec", &yaml(&ManifestSpec::try_from(spec)?)?));
        }
        Ok(text)
    }

    fn spec(&self) -> Option<&wire::WorkloadSpec> {
        self.spec.as_ref()
    }

    fn spec_mut(&mut self) -> Option<&mut wire::WorkloadSpec> {
        self.spec.as_mut()
    }
}

/// Formats a workload's ports in Docker's style: `8080->80/tcp` is port 80 published as 8080.
fn ports(spec: &wire::WorkloadSpec) -> String {
    let port = |port: &wire::Port| {
        let published = if port.publish == 0 { String::new() } else { format!("{}->", port.publish) };
        let protocol = if port.protocol() == wire::Protocol::Udp { "udp" } else { "tcp" };
        format!("{published}{}/{protocol}", port.port)
    };
    let containers = spec.template.iter().flat_map(|template| &template.containers);
    containers.flat_map(|container| &container.ports).map(port).collect::<Vec<_>>().join(",")
}

/// Whether the workload's tasks run to completion, i.e. it is a job or cron job.
pub(crate) fn is_job(workload: &wire::Workload) -> bool {
    let kind = workload.spec.as_ref().map(wire::WorkloadSpec::kind);
    matches!(kind, Some(wire::WorkloadKind::Job | wire::WorkloadKind::Cron))
}

/// Returns a job's most recent run. A cron job may not have run yet.
pub(crate) fn last_run(workload: &wire::Workload) -> Option<&wire::JobRun> {
    workload.runs.last()
}

/// Returns a job run's state: `running`, `succeeded` or `failed`.
fn run_state(run: &wire::JobRun) -> &'static str {
    match (run.ended_ms, run.failure.is_empty()) {
        (0, _) => "running",
        (_, true) => "succeeded",
        (_, false) => "failed",
    }
}

/// Renders a table of a job's runs, followed by the last log lines of the failed ones.
pub(crate) fn runs(workload: &wire::Workload, now_ms: u64) -> String {
    let row = |run: &wire::JobRun| {
        let took = if run.ended_ms == 0 { now_ms } else { run.ended_ms }.saturating_sub(run.started_ms);
        vec![
            run.number.to_string(),
            age(run.started_ms, now_ms),
            span(took / 1000 * 1000),
            run_state(run).into(),
            run.failure.clone(),
        ]
    };
    let mut text =
        plain(&["RUN", "AGE", "DURATION", "RESULT", "REASON"], workload.runs.iter().map(row).collect());
    for run in workload.runs.iter().filter(|run| !run.last_logs.is_empty()) {
        text.push_str(&format!("\nrun {}: last log lines of task/{}:\n", run.number, run.failed_task));
        run.last_logs.lines().for_each(|line| text.push_str(&format!("  | {line}\n")));
    }
    text
}

/// Returns a workload's desired number of tasks.
fn wanted(workload: &wire::Workload) -> u32 {
    let replicas = workload.spec.as_ref().map_or(0, |spec| spec.replicas);
    let is_service = workload.spec.as_ref().is_none_or(|spec| spec.kind() == wire::WorkloadKind::Service);
    if is_service { replicas } else { workload.wanted }
}

fn tasks(workload: &wire::Workload) -> String {
    let running = workload.running;
    if is_job(workload) {
        let wanted = workload.spec.as_ref().map_or(0, |spec| spec.replicas);
        return format!("{wanted} desired, {running} running, {} succeeded", workload.succeeded);
    }
    let (wanted, ready) = (wanted(workload), ready(workload));
    format!("{wanted} desired, {running} running, {ready} ready, {} updated", workload.updated)
}

/// Describes the rolling update in progress, or returns an empty string if there is none.
fn update(workload: &wire::Workload) -> String {
    match workload.rollout {
        Some(wire::Rollout { from, paused }) => {
            let from = if from == 0 { String::new() } else { format!(" from revision {from}") };
            format!("to revision {}{from}{}", workload.revision, if paused { ", paused" } else { "" })
        }
        None => String::new(),
    }
}

/// Returns a workload's number of ready tasks.
fn ready(workload: &wire::Workload) -> u32 {
    workload.running.saturating_sub(workload.unready)
}

/// Returns a container's resource requests, which default to its limits.
fn requested(container: &wire::Container) -> wire::Quantities {
    let resources = container.resources.unwrap_or_default();
    let (requests, limits) = (resources.requests.unwrap_or_default(), resources.limits.unwrap_or_default());
    wire::Quantities {
        cpu_millis: requests.cpu_millis.or(limits.cpu_millis),
        memory_bytes: requests.memory_bytes.or(limits.memory_bytes),
        pids: requests.pids.or(limits.pids),
        disk_bytes: None,
    }
}

/// Converts a spec to manifest syntax. A spec that fails to convert comes from a newer scheduler, and is omitted.
pub(super) fn spec_view(spec: Option<&wire::WorkloadSpec>) -> Option<ManifestSpec> {
    spec?.clone().try_into().ok()
}

fn run_view(run: &wire::JobRun) -> View<'_> {
    View::default()
        .field("number", run.number)
        .field("result", run_state(run))
        .field("startedAt", rfc3339(run.started_ms))
        .omit_empty("endedAt", &if_known(run.ended_ms, rfc3339))
        .omit_empty("failedTask", &run.failed_task)
        .omit_empty("failure", &run.failure)
        .omit_empty("logTail", &run.last_logs)
}
