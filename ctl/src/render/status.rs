//! Renders the output of `clusterctl cluster status`.

use std::collections::BTreeMap;

use dray_api::summary::cluster::{cluster_id, is_member, refused_nodes};
pub(crate) use dray_api::summary::cluster::{has_leader, has_quorum};
use dray_api::wait::READY;
use dray_api::{Object as _, summary};
use dray_proto::v1::{Cluster, Liveness, Node, ReadyCount, SchedulerStatus, StatusLevel};
use serde::Serialize;

use crate::object::{Object, is_running};
use crate::output::escape::printable;
use crate::output::table::plain;
use crate::output::{Format, PrintOptions, Printer};

/// The documented schema of `cluster status -o json`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StatusView<'a> {
    kind: &'static str,
    version: &'a str,
    cluster_id: &'a str,
    generation: u64,
    /// The Raft log index that each node has seen. Present only while the cluster is on hold:
    /// read-only because the schedulers' log lacks entries that nodes have acted on.
    #[serde(skip_serializing_if = "Option::is_none")]
    hold: Option<&'a BTreeMap<String, u64>>,
    /// The nodes that the schedulers refuse to serve, each with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    refused_nodes: BTreeMap<&'a str, &'a str>,
    /// The nodes that claim more than an admin has allowed, each with those claims.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    unapproved_nodes: BTreeMap<&'a str, &'a str>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    unconnected_nodes: &'a [String],
    key_number: u32,
    /// What a rotation of the cluster key is waiting for.
    #[serde(skip_serializing_if = "str::is_empty")]
    key_rotation: &'a str,
    cluster_cidr: &'a str,
    index: u64,
    cluster_version: u32,
    schedulers: Vec<SchedulerView<'a>>,
    /// Number of nodes per agent version.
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
    /// Whether the scheduler is still catching up, and doesn't vote.
    learner: bool,
    reachable: bool,
    /// Whether the scheduler is reachable and belongs to this cluster.
    member: bool,
    cluster_id: &'a str,
    term: u64,
    applied: u64,
    version: &'a str,
    cluster_version: u32,
    #[serde(skip_serializing_if = "str::is_empty")]
    backup_error: &'a str,
}

/// The total and ready counts of nodes or tasks.
#[derive(Clone, Copy, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Counts {
    all: u32,
    ready: u32,
}

impl From<ReadyCount> for Counts {
    fn from(ReadyCount { ready, all }: ReadyCount) -> Counts {
        Counts { all, ready }
    }
}

impl<'a> StatusView<'a> {
    /// Builds the `cluster status` output from a status response, with node and task counts if
    /// those lists are given.
    pub(crate) fn of(
        status: &'a Cluster,
        nodes: Option<&'a [Object]>,
        tasks: Option<&[Object]>,
    ) -> StatusView<'a> {
        let is_running_task = |task: &Object| matches!(task, Object::Task(t) if is_running(t));
        StatusView {
            kind: "ClusterStatus",
            version: &status.version,
            cluster_id: cluster_id(status),
            generation: status.generation,
            hold: status.hold.as_ref().map(|hold| &hold.nodes),
            refused_nodes: refused_nodes(status),
            unapproved_nodes: status
                .unapproved_nodes
                .iter()
                .map(|node| (node.name.as_str(), node.claims.as_str()))
                .collect(),
            unconnected_nodes: &status.unconnected_nodes,
            key_number: status.key_number,
            key_rotation: &status.key_rotation,
            cluster_cidr: &status.cluster_cidr,
            index: status.index,
            cluster_version: status.cluster_version,
            schedulers: status
                .schedulers
                .iter()
                .map(|reported| scheduler(status, reported))
                .collect(),
            agents: agents(nodes.unwrap_or_default()),
            nodes: nodes.map(|nodes| node_count(status, nodes).into()),
            tasks: tasks.map(|tasks| count(tasks, is_running_task).into()),
        }
    }
}

/// Whether the cluster is fully healthy: it has a leader, isn't on hold (read-only because its Raft
/// log is outdated), and all schedulers and nodes are available.
pub(crate) fn is_healthy(status: &Cluster, nodes: &[Object]) -> bool {
    let summary = status.summary.clone().unwrap_or_else(|| {
        summary::cluster::of(&Cluster { nodes: Some(node_count(status, nodes)), ..status.clone() })
    });
    summary.level() == StatusLevel::Ok
}

/// Returns the scheduler's count of the nodes. One that an upgrade hasn't reached yet sends none.
fn node_count(status: &Cluster, nodes: &[Object]) -> ReadyCount {
    let is_ready = |node: &Node| node.condition(READY).is_some_and(|ready| ready.status);
    status.nodes.unwrap_or_else(|| {
        count(nodes, |object| matches!(object, Object::Node(node) if is_ready(node)))
    })
}

fn count(objects: &[Object], is_ready: impl Fn(&Object) -> bool) -> ReadyCount {
    let mut count = ReadyCount::default();
    for object in objects {
        count.all += 1;
        count.ready += u32::from(is_ready(object));
    }
    count
}

/// Whether a node is neither lost nor missing heartbeats.
pub(crate) fn is_ready(node: &Node) -> bool {
    node.liveness() == Liveness::Ready && !node.silent
}

/// Prints the cluster status in the requested format.
pub(crate) fn print(
    out: &mut Printer,
    status: &Cluster,
    nodes: &[Object],
    tasks: &[Object],
    style: PrintOptions<'_>,
) -> anyhow::Result<()> {
    let view = StatusView::of(status, Some(nodes), Some(tasks));
    match style.format {
        Format::Data(encoding) => out.data(encoding, &view),
        Format::Table | Format::Wide | Format::Name => {
            Ok(out.bytes(text(&view, has_leader(status)).as_bytes())?)
        }
    }
}

/// Prints only the schedulers of the cluster status.
pub(crate) fn print_schedulers(
    out: &mut Printer,
    status: &Cluster,
    format: Format,
) -> anyhow::Result<()> {
    let view = StatusView::of(status, None, None);
    match format {
        Format::Data(encoding) => {
            out.data(encoding, &BTreeMap::from([("items", &view.schedulers)]))?
        }
        Format::Name => {
            for scheduler in &view.schedulers {
                out.line(scheduler.id)?;
            }
        }
        Format::Table | Format::Wide => {
            out.bytes(scheduler_table(&view, has_leader(status)).as_bytes())?;
        }
    }

    Ok(())
}

fn scheduler<'a>(status: &Cluster, scheduler: &'a SchedulerStatus) -> SchedulerView<'a> {
    SchedulerView {
        id: scheduler.id,
        address: &scheduler.address,
        leader: scheduler.leader,
        learner: scheduler.learner,
        reachable: scheduler.reachable,
        member: is_member(status, scheduler),
        cluster_id: &scheduler.cluster_id,
        term: scheduler.term,
        applied: scheduler.applied,
        version: &scheduler.version,
        backup_error: &scheduler.backup_error,
        cluster_version: scheduler.cluster_version,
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

fn scheduler_table(view: &StatusView<'_>, has_leader: bool) -> String {
    let rows = view.schedulers.iter().map(|scheduler| {
        let if_reachable = |text: String| if scheduler.reachable { text } else { "-".to_owned() };
        vec![
            scheduler.id.to_string(),
            scheduler.address.to_owned(),
            role(scheduler, has_leader).to_owned(),
            if_reachable(scheduler.term.to_string()),
            if_reachable(scheduler.applied.to_string()),
            if_reachable(scheduler.version.to_owned()),
            if_reachable(scheduler.cluster_version.to_string()),
        ]
    });

    plain(
        &["SCHEDULER", "ADDRESS", "ROLE", "TERM", "APPLIED", "VERSION", "CLUSTER VERSION"],
        rows.collect(),
    )
}

/// Returns a scheduler's Raft role, or the reason why it has none.
fn role(scheduler: &SchedulerView<'_>, has_leader: bool) -> &'static str {
    if !scheduler.reachable {
        "unreachable"
    } else if scheduler.cluster_id.is_empty() {
        "no data"
    } else if !scheduler.member {
        "other cluster"
    } else if !has_leader {
        "no leader"
    } else if scheduler.leader {
        "leader"
    } else if scheduler.learner {
        "learner"
    } else {
        "follower"
    }
}

/// Renders the status for people: the schedulers, any warnings, and the cluster's totals.
fn text(view: &StatusView<'_>, has_leader: bool) -> String {
    let mut text = scheduler_table(view, has_leader);
    text.extend(warnings(view).iter().map(|warning| format!("\n{warning}\n")));
    // No scheduler has any data, so there is no cluster to summarize.
    if view.cluster_id.is_empty() {
        return text;
    }

    if !has_leader {
        text.push_str(&no_leader_notice(view));
    }
    text + &totals(view)
}

/// Explains what the lack of a leader means, and what the user can do.
fn no_leader_notice(view: &StatusView<'_>) -> String {
    let voters = || view.schedulers.iter().filter(|scheduler| !scheduler.learner);
    let reachable = voters().filter(|scheduler| scheduler.member).count();
    let total = voters().count();
    format!(
        "\nno leader ({reachable} of {total} schedulers reachable): the cluster is read-only\n\
         tasks keep running on nodes that can reach more than half of all nodes; on other nodes, \
         tasks with a lease are frozen\n\
         showing the last known state; if the schedulers are lost for good, see `clusterctl \
         cluster recover`\n\
         if only their addresses have changed, run `clusterctl scheduler add` with each new one\n"
    )
}

/// Renders the numbers of nodes and tasks, the versions, and the cluster's identity.
fn totals(view: &StatusView<'_>) -> String {
    let nodes = view.nodes.unwrap_or_default();
    let tasks = view.tasks.unwrap_or_default();
    let agents: Vec<String> =
        view.agents.iter().map(|(version, count)| format!("{version} ({count})")).collect();

    let text = format!(
        "\nnodes {} of {} ready, tasks {} of {} running\n\
         cluster version {}, agents {}, CIDR {}, index {}\n",
        nodes.ready,
        nodes.all,
        tasks.ready,
        tasks.all,
        view.cluster_version,
        if agents.is_empty() { "none".into() } else { agents.join(", ") },
        view.cluster_cidr,
        view.index
    );

    text + &format!("cluster {}, generation {}\n", view.cluster_id, view.generation)
}

/// Returns warnings about the cluster's identity or Raft log, each with its remedy.
fn warnings(view: &StatusView<'_>) -> Vec<String> {
    let mut warnings = scheduler_warnings(view);

    for (node, claims) in &view.unapproved_nodes {
        let claims = printable(claims);
        warnings.push(format!(
            "{node} claims {claims}, which no admin has allowed; if that is right, run \
             `clusterctl node approve {node}`"
        ));
    }

    for node in view.unconnected_nodes {
        warnings.push(format!(
            "{node} has joined, but never connected; start its agent, or run `clusterctl node \
             revoke {node}`"
        ));
    }

    if !view.key_rotation.is_empty() {
        warnings.push(format!("the cluster key is being rotated: {}", view.key_rotation));
    }

    if let Some(index_by_node) = view.hold {
        warnings.push(hold_warning(index_by_node));
    }
    if let Some(warning) = refusal_warning(view) {
        warnings.push(warning);
    }

    warnings
}

/// Returns warnings about schedulers that have no data, belong to another cluster, or fail to back
/// up. An empty cluster ID means that there is no data.
fn scheduler_warnings(view: &StatusView<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    // Refused nodes suggest that a cluster existed and its data was lost. Bootstrapping would then
    // be the wrong advice, and `refusal_warning` reports the problem instead.
    if view.cluster_id.is_empty() && view.refused_nodes.is_empty() {
        warnings.push(
            "this scheduler has no data; create a cluster with `clusterctl cluster bootstrap`, or \
             run `clusterctl scheduler add` on an existing one"
                .into(),
        );
    }

    for scheduler in &view.schedulers {
        if scheduler.reachable && !scheduler.member && !view.cluster_id.is_empty() {
            let problem = match scheduler.cluster_id {
                "" => "has lost its data".into(),
                other => format!("belongs to cluster {other}"),
            };
            warnings.push(format!(
                "scheduler {} {problem} and is not a member of cluster {}; see docs/recovery.md",
                scheduler.id, view.cluster_id
            ));
        }
    }

    for SchedulerView { id, backup_error, .. } in &view.schedulers {
        if !backup_error.is_empty() {
            warnings
                .push(format!("scheduler {id} can't back up the cluster's state: {backup_error}"));
        }
    }

    warnings
}

fn hold_warning(index_by_node: &BTreeMap<String, u64>) -> String {
    let mut seen = String::new();
    for (node, index) in index_by_node {
        seen += &format!("\n  {node} has seen entry {index}");
    }

    format!(
        "the cluster is ON HOLD: the schedulers' log may lack entries that nodes have already \
         acted on{seen}\n\
         tasks keep running, but the cluster is read-only and `get` shows stale state\n\
         `clusterctl cluster resume` shows the difference, and adopts what the nodes run; see \
         docs/recovery.md"
    )
}

/// Lists the refused nodes, except those that the warning about the hold names.
fn refusal_warning(view: &StatusView<'_>) -> Option<String> {
    let mut refused = String::new();
    for (node, why) in &view.refused_nodes {
        if view.hold.is_none_or(|hold| !hold.contains_key(*node)) {
            refused += &format!("\n  {node}: {why}");
        }
    }
    if refused.is_empty() {
        return None;
    }

    Some(format!(
        "these nodes are rejected by the schedulers; their containers, images and volumes are \
         left untouched; see docs/recovery.md{refused}"
    ))
}
