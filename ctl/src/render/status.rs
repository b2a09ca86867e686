//! Shows the status of the cluster.

use crate::object::{Object, is_running};
use crate::output::table::plain;
use crate::output::{Format, Out, Style};
use dray_proto::v1::{Liveness, SchedulerStatus, StatusResponse};
use serde::Serialize;
use std::collections::BTreeMap;

/// The documented shape of `cluster status -o json`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StatusView<'a> {
    kind: &'static str,
    version: &'a str,
    cluster_id: &'a str,
    generation: u64,
    /// The log index that each node has seen, if the cluster is on hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    hold: Option<&'a BTreeMap<String, u64>>,
    /// Why schedulers refuse these nodes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    refused_nodes: BTreeMap<&'a str, &'a str>,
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
    /// Whether it answers, and belongs to this cluster.
    member: bool,
    cluster_id: &'a str,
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
            cluster_id: cluster_id(status),
            generation: status.generation,
            hold: status.hold.as_ref().map(|hold| &hold.nodes),
            refused_nodes: refused_nodes(status),
            cluster_cidr: &status.cluster_cidr,
            index: status.index,
            level: status.level,
            schedulers: status.schedulers.iter().map(|one| scheduler(status, one)).collect(),
            agents: agents(nodes.unwrap_or_default()),
            nodes: nodes.map(|nodes| Counts::of(nodes, is_ready)),
            tasks: tasks.map(|tasks| Counts::of(tasks, runs)),
        }
    }
}

/// The cluster of the scheduler that answers or, if that one is empty, of another.
fn cluster_id(status: &StatusResponse) -> &str {
    let others = status.schedulers.iter().map(|one| &one.cluster_id);
    std::iter::once(&status.cluster_id).chain(others).find(|id| !id.is_empty()).map_or("", String::as_str)
}

fn is_member(status: &StatusResponse, scheduler: &SchedulerStatus) -> bool {
    scheduler.reachable && !scheduler.cluster_id.is_empty() && scheduler.cluster_id == cluster_id(status)
}

/// The nodes that schedulers refuse. Once the cluster has a leader, only its members' refusals matter.
fn refused_nodes(status: &StatusResponse) -> BTreeMap<&str, &str> {
    let schedulers = status.schedulers.iter().filter(|one| is_member(status, one) || !is_led(status));
    schedulers.flat_map(|one| &one.refused_nodes).map(|(node, why)| (&**node, &**why)).collect()
}

/// Whether the scheduler that answers reaches more than half of all schedulers.
pub(crate) fn has_majority(status: &StatusResponse) -> bool {
    2 * status.schedulers.iter().filter(|one| is_member(status, one)).count() > status.schedulers.len()
}

/// Whether a scheduler leads, and a majority can follow it.
pub(crate) fn is_led(status: &StatusResponse) -> bool {
    has_majority(status) && status.schedulers.iter().any(|one| one.leader && is_member(status, one))
}

/// Whether all schedulers and nodes are there.
pub(crate) fn is_well(status: &StatusResponse, nodes: &[Object]) -> bool {
    let serves_all = status.hold.is_none() && refused_nodes(status).is_empty();
    let is_complete = status.schedulers.iter().all(|one| is_member(status, one));
    is_led(status) && serves_all && is_complete && nodes.iter().all(is_ready)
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
        Format::Data(encoding) => out.data(encoding, &view),
        Format::Table | Format::Wide | Format::Name => Ok(out.bytes(text(&view, is_led(status)).as_bytes())?),
    }
}

fn scheduler<'a>(status: &StatusResponse, scheduler: &'a SchedulerStatus) -> SchedulerView<'a> {
    SchedulerView {
        id: scheduler.id,
        address: &scheduler.address,
        leader: scheduler.leader,
        reachable: scheduler.reachable,
        member: is_member(status, scheduler),
        cluster_id: &scheduler.cluster_id,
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
            (true, _) if scheduler.cluster_id.is_empty() => "no data",
            (true, _) if !scheduler.member => "other cluster",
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
    text.extend(warnings(view).iter().map(|warning| format!("\n{warning}\n")));
    if view.cluster_id.is_empty() {
        return text;
    }
    if !is_led {
        let (heard, all) = (view.schedulers.iter().filter(|one| one.member).count(), view.schedulers.len());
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
    text + &format!("cluster {}, generation {}\n", view.cluster_id, view.generation)
}

/// Says what is wrong with the cluster's identity or log, and what to do about it.
fn warnings(view: &StatusView<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    if view.cluster_id.is_empty() && view.refused_nodes.is_empty() {
        warnings
            .push("no scheduler has any data; `clusterctl cluster bootstrap` founds a new cluster".into());
    }
    let strangers =
        view.schedulers.iter().filter(|one| one.reachable && !one.member && !view.cluster_id.is_empty());
    warnings.extend(strangers.map(|one| {
        let has = match one.cluster_id {
            "" => "has lost its data".into(),
            other => format!("belongs to cluster {other}"),
        };
        format!(
            "scheduler {} {has}, and takes no part in cluster {}; see docs/recovery.md",
            one.id, view.cluster_id
        )
    }));
    if let Some(hold) = &view.hold {
        let seen: Vec<String> =
            hold.iter().map(|(node, index)| format!("\n  {node} has seen entry {index}")).collect();
        warnings.push(format!(
            "the cluster is ON HOLD: the schedulers' log lacks entries that nodes have acted on, so it is an old copy{}\n\
             tasks keep running, nothing can be changed, and `get` shows the old state\n\
             put the schedulers' newest data back, or accept the loss with `clusterctl cluster resume`; see docs/recovery.md",
            seen.concat()
        ));
    }
    let is_news = |(node, _): &(&&str, &&str)| view.hold.is_none_or(|hold| !hold.contains_key(**node));
    let refused: Vec<String> =
        view.refused_nodes.iter().filter(is_news).map(|(node, why)| format!("\n  {node}: {why}")).collect();
    if !refused.is_empty() {
        let what = "these nodes are refused, and leave their containers, images and volumes alone";
        warnings.push(format!("{what}; see docs/recovery.md{}", refused.concat()));
    }
    warnings
}
