//! Display of tasks: the replicas of workloads.

use dray_api::{Object as _, summary};
use dray_client::{CallError, Client, Selection};
use dray_model::image;
use dray_proto::time::WireTime;
use dray_proto::v1::{self as wire, TaskPhase, TransferPhase};

use super::{ApiObject, Cells, DebugPriority, KindInfo, ObjectKind};
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::enum_name::{self, title};
use crate::output::table::{pairs, plain};
use crate::output::text::{age, bytes};

const MIGRATABLE: &str = "Migratable";

impl ApiObject for wire::Task {
    fn info() -> KindInfo {
        KindInfo {
            names: ["task", "tasks", "t"],
            columns: &["NAME", "STATUS", "RESTARTS", "NODE", "IP", "MIGRATABLE", "AGE"],
            wide_columns: &["REVISION", "EPOCH", "IMAGE", "MESSAGE"],
            related: &[
                ObjectKind::Volume,
                ObjectKind::Migration,
                ObjectKind::Checkpoint,
                ObjectKind::Event,
            ],
            max_listed: usize::MAX,
            delete: None,
        }
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let narrow = vec![
            self.name().into(),
            status(self),
            self.restarts.to_string(),
            self.node.clone(),
            if self.floating_ip.is_empty() {
                self.ip.clone()
            } else {
                format!("{},{}", self.ip, self.floating_ip)
            },
            migratable(self).into(),
            age(self.created_ms(), now_ms),
        ];

        let wide = vec![
            self.revision.to_string(),
            self.epoch.to_string(),
            image::name(&self.image).into(),
            detailed_remark(self, now_ms),
        ];
        (narrow, wide)
    }

    fn remark(&self, now_ms: u64) -> String {
        match self.phase() {
            TaskPhase::BackOff | TaskPhase::Failed if self.retry_at.ms() > now_ms => {
                format!(
                    "{}; retrying in {}s",
                    self.message,
                    (self.retry_at.ms() - now_ms).div_ceil(1000)
                )
            }
            TaskPhase::Running if self.message.is_empty() => {
                let blocked =
                    self.condition(MIGRATABLE).filter(|condition| condition.reason == "Blocked");
                blocked
                    .map(|blocked| format!("can't migrate: {}", blocked.message))
                    .unwrap_or_default()
            }
            _ => self.message.clone(),
        }
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let exit = self.last_exit.map(|exit| exit_text(&exit, now_ms));
        let summary = fields(&[
            ("Name", self.name().into()),
            ("Workload", format!("{} (revision {})", self.workload, self.revision)),
            ("Labels", pairs(&self.metadata().labels)),
            ("Image", self.image.clone()),
            ("Status", status(self)),
            ("Message", detailed_remark(self, now_ms)),
            ("Since", timestamp_with_age(self.since.ms(), now_ms)),
            ("Desired state", title(enum_name::of(self.desired()))),
            ("Node", if self.node.is_empty() { "<none>".into() } else { self.node.clone() }),
            ("IP", self.ip.clone()),
            ("Floating IP", self.floating_ip.clone()),
            (
                "Migratable",
                if self.phase() == TaskPhase::Running {
                    migratable(self).into()
                } else {
                    String::new()
                },
            ),
            ("Epoch", self.epoch.to_string()),
            ("Restarts", self.restarts.to_string()),
            ("Last exit", exit.unwrap_or_default()),
            ("Restoring from", self.restoring_from.clone()),
            ("Suspended by", self.suspended_by.clone()),
            ("Preempted by", self.preempted_by.clone()),
            ("Created", timestamp_with_age(self.created_ms(), now_ms)),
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
            TaskPhase::Failed
            | TaskPhase::BackOff
            | TaskPhase::Unknown
            | TaskPhase::Unspecified => DebugPriority::Failed,
            TaskPhase::Exited if badly => DebugPriority::Failed,
            TaskPhase::Pending | TaskPhase::Preparing | TaskPhase::Stopping => {
                DebugPriority::InProgress
            }
            TaskPhase::Running if !self.ready => DebugPriority::InProgress,
            TaskPhase::Running => DebugPriority::Running,
            TaskPhase::Exited | TaskPhase::Stopped => DebugPriority::Settled,
        }
    }

    fn texts_mut(&mut self) -> Vec<&mut String> {
        vec![&mut self.message]
    }
}

/// Returns a task's remark, or else why it may not migrate. The default table omits that reason,
/// because it is usually the user's own choice, such as `mode: never`.
fn detailed_remark(task: &wire::Task, now_ms: u64) -> String {
    let remark = task.remark(now_ms);
    match task.condition(MIGRATABLE) {
        Some(condition) if remark.is_empty() && condition.reason == "NotAllowed" => {
            condition.message.clone()
        }
        Some(_) | None => remark,
    }
}

/// Formats the condition `Migratable` as one word.
fn migratable(task: &wire::Task) -> &'static str {
    match task.condition(MIGRATABLE) {
        Some(condition) if condition.status => "yes",
        Some(condition) if ["Blocked", "NotAllowed"].contains(&condition.reason.as_str()) => "no",
        Some(_) | None => "-",
    }
}

fn exit_text(exit: &wire::Exit, now_ms: u64) -> String {
    let cause = match (exit.oom_killed, exit.signal) {
        (true, _) if exit.node_oom => " (node out of memory)".to_owned(),
        (true, _) => " (out of memory)".to_owned(),
        (false, 0) => String::new(),
        (false, signal) => format!(" (signal {signal})"),
    };
    format!("code {}{cause}, {}", exit.code, timestamp_with_age(exit.at.ms(), now_ms))
}

/// Renders the `Containers` section of `describe`. Empty for a single-container task.
fn containers(task: &wire::Task, now_ms: u64) -> String {
    if task.containers.is_empty() {
        return String::new();
    }

    let rows = task.containers.iter().map(|container| container_row(container, now_ms)).collect();
    section("Containers", &plain(&["NAME", "STATUS", "IMAGE", "LAST EXIT"], rows))
}

fn container_row(container: &wire::ContainerStatus, now_ms: u64) -> Vec<String> {
    let init = if container.init { " (init)" } else { "" };
    let unready =
        if container.running && !container.ready && !container.init { ",unready" } else { "" };
    let exit = container.last_exit.map_or("-".into(), |exit| exit_text(&exit, now_ms));

    vec![
        container.name.clone() + init,
        title(container_state(container)) + unready,
        image::name(&container.image).into(),
        exit,
    ]
}

fn container_state(container: &wire::ContainerStatus) -> &'static str {
    match (container.running, container.last_exit) {
        (true, _) => "running",
        (false, Some(_)) => "exited",
        (false, None) => "waiting",
    }
}

/// Formats a task's STATUS column, with the progress of an image's transfer.
pub(crate) fn status(task: &wire::Task) -> String {
    let mut status = task.summary.clone().unwrap_or_else(|| summary::task::of(task)).status;
    if let Some(wire::ImageProgress { done_bytes, total_bytes }) = task.pulling
        && let Some(percent) = done_bytes.saturating_mul(100).checked_div(total_bytes)
    {
        status.push_str(&format!("({percent}% of {})", bytes(total_bytes)));
    }
    status
}

/// Formats a task's status as a progress message: `task/web-0 is Pending: no node has enough
/// memory`.
pub(crate) fn status_message(task: &wire::Task) -> String {
    let why = if task.message.is_empty() { String::new() } else { format!(": {}", task.message) };
    format!("task/{} is {}{why}", task.name(), status(task))
}

/// Lists the tasks of a workload.
pub(crate) async fn tasks_of(
    client: &Client,
    workload: &str,
) -> Result<Vec<wire::Task>, CallError> {
    client.list(&Selection::filter(format!("workload={workload}"))).await
}

/// Whether a task's processes are currently executing as far as the cluster knows: not paused,
/// frozen or on a node that has missed heartbeats.
pub(crate) fn is_running(task: &wire::Task) -> bool {
    task.phase() == TaskPhase::Running
        && !task.paused
        && !task.node_silent
        && task.transfer_phase() != TransferPhase::Frozen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheduler_says_why_a_status_is_unknown() {
        let task = wire::Task {
            phase: TaskPhase::Running.into(),
            node_silent: true,
            message: "the cluster is on hold".into(),
            ..Default::default()
        };

        assert_eq!(status(&task), "Unknown");
        assert_eq!(task.remark(0), "the cluster is on hold");
    }

    #[test]
    fn wide_table_says_why_a_task_may_not_migrate() {
        let condition = wire::Condition {
            r#type: MIGRATABLE.into(),
            reason: "NotAllowed".into(),
            message: "its mode is never".into(),
            ..Default::default()
        };
        let task = wire::Task {
            phase: TaskPhase::Running.into(),
            conditions: vec![condition],
            ..Default::default()
        };

        let (_, wide) = task.cells(0);
        assert_eq!(wide.last().unwrap(), "its mode is never");
        assert_eq!(task.remark(0), "");
    }
}
