//! Display of tasks: the replicas of workloads.

use super::{ApiObject, Cells, DebugPriority, KindInfo, ObjectKind};
use crate::client::Client;
use crate::error::CallError;
use crate::output::View;
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::enum_name::{self, title};
use crate::output::table::{pairs, plain};
use crate::output::text::{age, bytes, rfc3339};
use dray_model::image::name;
use dray_proto::v1::tasks_client::TasksClient;
use dray_proto::v1::{self as wire, TaskPhase, TransferPhase};

impl ApiObject for wire::Task {
    fn info() -> KindInfo {
        KindInfo {
            names: ["task", "tasks", "t"],
            columns: &["NAME", "STATUS", "RESTARTS", "NODE", "IP", "AGE"],
            wide_columns: &["REVISION", "EPOCH", "IMAGE", "MESSAGE"],
            related: &[ObjectKind::Volume, ObjectKind::Migration, ObjectKind::Checkpoint, ObjectKind::Event],
            max_listed: usize::MAX,
            delete: None,
        }
    }

    requests!(Task, TasksClient, tasks);

    fn view(&self) -> View<'_> {
        let containers: Vec<_> = self.containers.iter().map(container_view).collect();
        View::default()
            .field("name", &self.id)
            .field("workload", &self.workload)
            .field("slot", self.slot)
            .omit_empty("labels", &self.labels)
            .field("image", &self.image)
            .optional("pulling", self.image_progress.map(pull_view))
            .field("revision", self.revision)
            .field("epoch", self.epoch)
            .field("ip", &self.ip)
            .field("mac", &self.mac)
            .omit_empty("node", &self.node)
            .field("desired", enum_name::of(self.desired()))
            .field("phase", enum_name::of(self.phase()))
            .field("ready", is_ready(self))
            .omit_empty("paused", &self.paused)
            .omit_empty("frozen", &(self.transfer_phase() == TransferPhase::Frozen))
            .omit_empty("nodeSilent", &self.silent)
            .omit_empty("message", &self.message)
            .field("restarts", self.restarts)
            .optional("lastExit", self.last_exit.map(exit_view))
            .optional("containers", (!containers.is_empty()).then_some(containers))
            .omit_empty("migration", &self.migration)
            .omit_empty("restore", &self.restore)
            .omit_empty("suspended", &self.suspended)
            .field("createdAt", rfc3339(self.created_ms))
            .field("since", rfc3339(self.since_ms))
    }

    fn name(&self) -> String {
        self.id.clone()
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let narrow = vec![
            self.id.clone(),
            status(self),
            self.restarts.to_string(),
            self.node.clone(),
            self.ip.clone(),
            age(self.created_ms, now_ms),
        ];
        let more = vec![
            self.revision.to_string(),
            self.epoch.to_string(),
            name(&self.image).into(),
            self.remark(now_ms),
        ];
        (narrow, more)
    }

    fn remark(&self, now_ms: u64) -> String {
        match self.phase() {
            TaskPhase::Running if self.silent => {
                format!("{} is not responding; the task may be frozen", self.node)
            }
            TaskPhase::Backoff | TaskPhase::Failed if self.retry_ms > now_ms => {
                format!("{}; retrying in {}s", self.message, (self.retry_ms - now_ms).div_ceil(1000))
            }
            _ => self.message.clone(),
        }
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let exit = self.last_exit.map(|exit| exit_text(&exit, now_ms));
        let summary = fields(&[
            ("Name", self.id.clone()),
            ("Workload", format!("{} (revision {})", self.workload, self.revision)),
            ("Labels", pairs(&self.labels)),
            ("Image", self.image.clone()),
            ("Status", status(self)),
            ("Message", self.remark(now_ms)),
            ("Since", timestamp_with_age(self.since_ms, now_ms)),
            ("Desired state", title(enum_name::of(self.desired()))),
            ("Node", if self.node.is_empty() { "<none>".into() } else { self.node.clone() }),
            ("IP", self.ip.clone()),
            ("MAC", self.mac.clone()),
            ("Epoch", self.epoch.to_string()),
            ("Restarts", self.restarts.to_string()),
            ("Last exit", exit.unwrap_or_default()),
            ("Restoring from", self.restore.clone()),
            ("Suspended by", self.suspended.clone()),
            ("Created", timestamp_with_age(self.created_ms, now_ms)),
        ]);
        Ok(summary + &containers(self, now_ms))
    }

    fn is_part_of(&self, kind: ObjectKind, name: &str) -> bool {
        match kind {
            ObjectKind::Workload => self.workload == name,
            ObjectKind::Node => self.node == name,
            _ => false,
        }
    }

    fn debug_priority(&self) -> DebugPriority {
        let badly = self.last_exit.is_some_and(|exit| exit.code != 0);
        match self.phase() {
            TaskPhase::Failed | TaskPhase::Backoff | TaskPhase::Unknown | TaskPhase::Unspecified => {
                DebugPriority::Failed
            }
            TaskPhase::Exited if badly => DebugPriority::Failed,
            TaskPhase::Pending | TaskPhase::Preparing | TaskPhase::Stopping => DebugPriority::InProgress,
            TaskPhase::Running if self.unready => DebugPriority::InProgress,
            TaskPhase::Running => DebugPriority::Running,
            TaskPhase::Exited | TaskPhase::Stopped => DebugPriority::Settled,
        }
    }

    fn texts_mut(&mut self) -> Vec<&mut String> {
        vec![&mut self.message]
    }
}

fn exit_text(exit: &wire::Exit, now_ms: u64) -> String {
    let cause = match (exit.oom_killed, exit.signal) {
        (true, _) if exit.node_oom => " (node out of memory)".to_owned(),
        (true, _) => " (out of memory)".to_owned(),
        (false, 0) => String::new(),
        (false, signal) => format!(" (signal {signal})"),
    };
    format!("code {}{cause}, {}", exit.code, timestamp_with_age(exit.at_ms, now_ms))
}

/// Renders the `Containers` section of `describe`. Empty for a single-container task.
fn containers(task: &wire::Task, now_ms: u64) -> String {
    if task.containers.is_empty() {
        return String::new();
    }
    let row = |container: &wire::ContainerStatus| {
        let init = if container.init { " (init)" } else { "" };
        let unready = if container.running && !container.ready && !container.init { ",unready" } else { "" };
        let exit = container.last_exit.map_or("-".into(), |exit| exit_text(&exit, now_ms));
        vec![
            container.name.clone() + init,
            title(container_state(container)) + unready,
            name(&container.image).into(),
            exit,
        ]
    };
    section(
        "Containers",
        &plain(&["NAME", "STATUS", "IMAGE", "LAST EXIT"], task.containers.iter().map(row).collect()),
    )
}

fn container_state(container: &wire::ContainerStatus) -> &'static str {
    match (container.running, container.last_exit) {
        (true, _) => "running",
        (false, Some(_)) => "exited",
        (false, None) => "waiting",
    }
}

/// Formats a task's STATUS column: phase, readiness, migration in progress and exit code.
pub(crate) fn status(task: &wire::Task) -> String {
    let mut status = title(enum_name::of(task.phase()));
    if task.phase() == TaskPhase::Running {
        match (task.pause_requested, task.paused) {
            _ if task.silent => status = "Unknown".into(),
            _ if task.transfer_phase() == TransferPhase::Frozen => status = "Frozen".into(),
            (true, true) => status = "Paused".into(),
            (true, false) => status = "Pausing".into(),
            (false, true) => status = "Paused,unpausing".into(),
            (false, false) if task.unready => status.push_str(",unready"),
            (false, false) => {}
        }
    }
    if let Some(init) = task.containers.iter().find(|container| container.init && container.running) {
        status.push_str(&format!(",init({})", init.name));
    }
    if let Some(wire::ImageProgress { done_bytes, total_bytes }) = task.image_progress {
        status.push_str(",pulling");
        if let Some(percent) = done_bytes.saturating_mul(100).checked_div(total_bytes) {
            status.push_str(&format!("({percent}% of {})", bytes(total_bytes)));
        }
    }
    if !task.migration.is_empty() {
        status.push_str(&format!(",migrating({})", task.migration));
    }
    if !task.suspended.is_empty() {
        status.push_str(&format!(",suspended({})", task.suspended));
    } else if !task.restore.is_empty() {
        status.push_str(&format!(",restoring({})", task.restore));
    }
    let ended = matches!(
        task.phase(),
        TaskPhase::Exited | TaskPhase::Backoff | TaskPhase::Failed | TaskPhase::Stopped
    );
    match &task.last_exit {
        Some(exit) if ended && exit.oom_killed => status.push_str("(out of memory)"),
        // A bare number could be mistaken for a retry count.
        Some(exit) if task.phase() == TaskPhase::Backoff => status.push_str(&format!("(exit={})", exit.code)),
        Some(exit) if ended => status.push_str(&format!("({})", exit.code)),
        Some(_) | None => {}
    }
    status
}

/// Formats a task's status as a progress message: `task/web-0 is Pending: no node has enough memory`.
pub(crate) fn status_message(task: &wire::Task) -> String {
    let why = if task.message.is_empty() { String::new() } else { format!(": {}", task.message) };
    format!("task/{} is {}{why}", task.id, status(task))
}

/// Lists the tasks of a workload.
pub(crate) async fn tasks_of(client: &Client, workload: &str) -> Result<Vec<wire::Task>, CallError> {
    let all = super::list_as::<wire::Task>(client, "").await?;
    Ok(all.into_iter().filter(|task| task.workload == workload).collect())
}

/// Whether a task's processes are currently executing as far as the cluster knows: not paused, frozen or on a
/// node that has missed heartbeats.
pub(crate) fn is_running(task: &wire::Task) -> bool {
    task.phase() == TaskPhase::Running
        && !task.paused
        && !task.silent
        && task.transfer_phase() != TransferPhase::Frozen
}

/// Whether a task is running and ready to serve.
pub(crate) fn is_ready(task: &wire::Task) -> bool {
    task.phase() == TaskPhase::Running && !task.unready
}

/// Progress of the image pull that a task is waiting for.
fn pull_view(progress: wire::ImageProgress) -> View<'static> {
    View::default().field("doneBytes", progress.done_bytes).field("totalBytes", progress.total_bytes)
}

fn container_view(container: &wire::ContainerStatus) -> View<'_> {
    View::default()
        .field("name", &container.name)
        .field("image", &container.image)
        .field("init", container.init)
        .field("state", container_state(container))
        .field("ready", container.ready)
        .optional("lastExit", container.last_exit.map(exit_view))
}

fn exit_view(exit: wire::Exit) -> View<'static> {
    View::default()
        .field("code", exit.code)
        .omit_empty("signal", &exit.signal)
        .field("oomKilled", exit.oom_killed)
        .omit_empty("nodeOom", &exit.node_oom)
        .field("at", rfc3339(exit.at_ms))
}
