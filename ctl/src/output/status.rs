//! Shows the status of the cluster.

use super::table::plain;
use super::{Format, Out, Style};
use crate::object::{Object, is_running};
use dray_proto::v1::{Liveness, SchedulerStatus, StatusResponse};
use serde::Serialize;
use std::collections::BTreeMap;

/// The documented shape of `cluster status -o json`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StatusView<'a> {
    kind: &'static str,
    version: &'a str,
    cluster_cidr: &'a str,
    index: u64,
    level: u32,
    schedulers: Vec<SchedulerView<'a>>,
    /// How many nodes have each version of the agent.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    agents: BTreeMap<&'a str, usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    nodes: Option<Counts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tasks: Option<Counts>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SchedulerView<'a> {
    id: u64,
    address: &'a str,
    leader: bool,
    reachable: bool,
    term: u64,
    applied: u64,
    version: &'a str,
    level: u32,
}

/// How many nodes or tasks there are, and how many of them work.
#[derive(Clone, Copy, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Counts {
    all: usize,
    ready: usize,
}

impl Counts {
    fn of(objects: &[Object], is_ready: impl Fn(&Object) -> bool) -> Counts {
        Counts { all: objects.len(), ready: objects.iter().filter(|object| is_ready(object)).count() }
    }
}

impl<'a> StatusView<'a> {
    /// Takes the schedulers from the status, and counts nodes and tasks if they are given.
    pub(crate) fn of(
        status: &'a StatusResponse,
        nodes: Option<&'a [Object]>,
        tasks: Option<&[Object]>,
    ) -> StatusView<'a> {
        let runs = |task: &Object| matches!(task, Object::Task(t) if is_running(t));
        StatusView {
            kind: "ClusterStatus",
            version: &status.version,
            cluster_cidr: &status.cluster_cidr,
            index: status.index,
            level: status.level,
            schedulers: status.schedulers.iter().map(scheduler).collect(),
            agents: agents(nodes.unwrap_or_default()),
            nodes: nodes.map(|nodes| Counts::of(nodes, is_ready)),
            tasks: tasks.map(|tasks| Counts::of(tasks, runs)),
        }
    }
}

/// Whether the scheduler that answers reaches more than half of all schedulers.
pub(crate) fn has_majority(status: &StatusResponse) -> bool {
    2 * status.schedulers.iter().filter(|one| one.reachable).count() > status.schedulers.len()
}

/// Whether a scheduler leads, and a majority can follow it.
pub(crate) fn is_led(status: &StatusResponse) -> bool {
    has_majority(status) && status.schedulers.iter().any(|one| one.leader)
}

/// Whether all schedulers and nodes are there.
pub(crate) fn is_well(status: &StatusResponse, nodes: &[Object]) -> bool {
    is_led(status) && status.schedulers.iter().all(|one| one.reachable) && nodes.iter().all(is_ready)
}

fn is_ready(node: &Object) -> bool {
    matches!(node, Object::Node(node) if node.liveness() == Liveness::Ready && !node.silent)
}

/// Prints the status.
pub(crate) fn print(
    out: &mut Out,
    status: &StatusResponse,
    nodes: &[Object],
    tasks: &[Object],
    style: Style,
) -> anyhow::Result<()> {
    let view = StatusView::of(status, Some(nodes), Some(tasks));
    match style.format {
        Format::Json => out.json(&view),
        Format::Yaml => out.yaml(&view),
        Format::Table | Format::Wide | Format::Name => Ok(out.bytes(text(&view, is_led(status)).as_bytes())?),
    }
}

fn scheduler(scheduler: &SchedulerStatus) -> SchedulerView<'_> {
    SchedulerView {
        id: scheduler.id,
        address: &scheduler.address,
        leader: scheduler.leader,
        reachable: scheduler.reachable,
        term: scheduler.term,
        applied: scheduler.applied,
        version: &scheduler.version,
        level: scheduler.level,
    }
}

fn agents(nodes: &[Object]) -> BTreeMap<&str, usize> {
    let mut agents = BTreeMap::new();
    for node in nodes {
        if let Object::Node(node) = node
            && let Some(capabilities) = &node.capabilities
        {
            *agents.entry(capabilities.agent_version.as_str()).or_default() += 1;
        }
    }
    agents
}

fn text(view: &StatusView<'_>, is_led: bool) -> String {
    let rows = view.schedulers.iter().map(|scheduler| {
        let role = match (scheduler.reachable, scheduler.leader) {
            (false, _) => "unreachable",
            (true, _) if !is_led => "no leader",
            (true, true) => "leader",
            (true, false) => "follower",
        };
        let said = |text: String| if scheduler.reachable { text } else { "-".to_owned() };
        vec![
            scheduler.id.to_string(),
            scheduler.address.to_owned(),
            role.to_owned(),
            said(scheduler.term.to_string()),
            said(scheduler.applied.to_string()),
            said(scheduler.version.to_owned()),
            said(scheduler.level.to_string()),
        ]
    });
    let mut text =
        plain(&["SCHEDULER", "ADDRESS", "ROLE", "TERM", "APPLIED", "VERSION", "LEVEL"], rows.collect());
    if !is_led {
        let (heard, all) =
            (view.schedulers.iter().filter(|one| one.reachable).count(), view.schedulers.len());
        text.push_str(&format!(
            "\nno scheduler leads, and {heard} of {all} can be reached: nothing can be changed\n"
        ));
        text.push_str(
            "tasks go on where a node reaches more than half of all nodes; elsewhere those with a lease are frozen\n",
        );
        text.push_str("the following is what was last known\n");
    }
    let (nodes, tasks) = (view.nodes.unwrap_or_default(), view.tasks.unwrap_or_default());
    let agents: Vec<String> =
        view.agents.iter().map(|(version, count)| format!("{version} ({count})")).collect();
    text.push_str(&format!(
        "\nnodes {} of {} ready, tasks {} of {} running\nlevel {}, agents {}, addresses {}, index {}\n",
        nodes.ready,
        nodes.all,
        tasks.ready,
        tasks.all,
        view.level,
        if agents.is_empty() { "none".into() } else { agents.join(", ") },
        view.cluster_cidr,
        view.index
    ));
    text
}
