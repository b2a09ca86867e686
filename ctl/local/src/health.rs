//! Checks the health of a local cluster by inspecting its processes and querying its schedulers.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use dray_proto::v1::cluster_service_client::ClusterServiceClient;
use dray_proto::v1::node_service_client::NodeServiceClient;
use dray_proto::v1::{
    AddSchedulerRequest, BootstrapClusterRequest, Cluster, GetClusterRequest, ListNodesRequest,
    Liveness,
};
use tonic::transport::{Channel, Endpoint};

use super::layout::{Layout, Member, Role};
use super::process::Process;

/// Timeout for a status query to one scheduler. Longer than the 1.5 s for which the scheduler waits
/// for its peers.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for a daemon to start and accept requests. Generous for a busy machine: an
/// election normally takes about a second.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Polling interval while waiting for a local cluster's schedulers and nodes to become healthy.
/// Small beside an election, so that polling adds little to `local up`.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Number of log lines shown when a daemon has exited. Enough for an error and what led to it, on
/// one screen.
const LOG_TAIL_LINES: usize = 15;

/// The health of a member (simulated machine) of a local cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// A scheduler that is the Raft leader.
    Leader,
    /// A scheduler that is a Raft follower.
    Follower,
    /// A node that is neither lost nor missing heartbeats, so that it accepts tasks.
    Ready,
    /// The scheduler or node agent is running but not ready.
    NotReady,
    /// The scheduler or node agent is not running.
    Dead,
    /// A scheduler that was removed from the cluster.
    Removed,
    /// Not applicable: the simulated machine runs neither a scheduler nor a node agent.
    None,
}

impl Health {
    /// Whether this member of a local cluster is ready, or has no daemon to check.
    pub fn is_healthy(self) -> bool {
        match self {
            Self::Leader | Self::Follower | Self::Ready | Self::Removed | Self::None => true,
            Self::NotReady | Self::Dead => false,
        }
    }

    /// Returns the name of this health state, for both human-readable and machine-readable output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Ready => "ready",
            Self::NotReady => "not ready",
            Self::Dead => "dead",
            Self::Removed => "removed",
            Self::None => "-",
        }
    }
}

/// The schedulers' responses to one round of status queries.
#[derive(Debug, Default)]
struct SchedulerResponses {
    /// Each scheduler's status response, by scheduler number.
    status: BTreeMap<u8, Cluster>,
    /// Names of the ready nodes.
    nodes: Vec<String>,
}

/// Checks the health of every member (simulated machine) of a local cluster once.
pub(crate) async fn check_all(layout: &Layout) -> BTreeMap<Member, Health> {
    let responses = query_all(layout).await;
    layout
        .members()
        .into_iter()
        .map(|member| (member, health(layout, member, &responses)))
        .collect()
}

/// Waits until all schedulers and nodes of a local cluster are healthy. Fails if one of their
/// daemons exits or the timeout expires. Calls `on_progress` with the names of those that aren't
/// ready yet.
pub(crate) async fn wait_until_healthy(
    layout: &Layout,
    timeout: Duration,
    on_progress: &mut dyn FnMut(String),
) -> Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        let mut unready = Vec::new();
        for (member, health) in check_all(layout).await {
            // An exited daemon will never become ready, so fail at once, with the end of its log.
            if health == Health::Dead {
                fail_if_exited(layout, member)?;
            }
            if !health.is_healthy() {
                unready.push(member.to_string());
            }
        }
        if unready.is_empty() {
            return Ok(());
        }

        let unready = unready.join(", ");

        if Instant::now() > deadline {
            let logs = layout.dir.join("logs");
            bail!("timed out waiting for {unready} to become ready; see {}", logs.display());
        }

        on_progress(format!("waiting for {unready}"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Makes a scheduler a member of the Raft cluster. The first scheduler bootstraps that cluster.
pub(crate) async fn join_raft(layout: &Layout, scheduler: Member) -> Result<()> {
    wait_until_listening(layout, scheduler).await?;
    if scheduler.number == 1 {
        bootstrap(&layout.socket(scheduler)).await
    } else {
        add_through_earlier_scheduler(layout, scheduler).await
    }
}

async fn bootstrap(socket: &Path) -> Result<()> {
    let mut client = ClusterServiceClient::new(connect(socket).await?);
    client
        .bootstrap_cluster(BootstrapClusterRequest::default())
        .await
        .context("failed to bootstrap the cluster")?;
    Ok(())
}

/// Asks the schedulers with lower numbers, in turn, to add `scheduler`. Any of them may still be
/// starting, or may have been removed.
async fn add_through_earlier_scheduler(layout: &Layout, scheduler: Member) -> Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    let mut earlier = (1..scheduler.number).map(Member::scheduler).cycle();
    loop {
        let asked = earlier.next().unwrap_or(scheduler);
        match add_scheduler(&layout.socket(asked), scheduler).await {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() > deadline => {
                return Err(error.context(format!("failed to add {scheduler}")));
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Asks the scheduler at `socket` to add another.
async fn add_scheduler(socket: &Path, new: Member) -> Result<()> {
    let request = AddSchedulerRequest { address: new.listen().to_string(), validate_only: false };
    ClusterServiceClient::new(connect(socket).await?).add_scheduler(request).await?;
    Ok(())
}

/// Waits until a scheduler or node agent accepts connections. Fails if it exits.
pub(crate) async fn wait_until_listening(layout: &Layout, member: Member) -> Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    while !is_listening(layout, member).await {
        fail_if_exited(layout, member)?;
        if Instant::now() > deadline {
            bail!("timed out waiting for {member} to start; see {}", layout.log(member).display());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn is_listening(layout: &Layout, member: Member) -> bool {
    match member.role {
        Role::Scheduler => connect(&layout.socket(member)).await.is_ok(),
        Role::Node => Process::of(layout, member)
            .is_some_and(|agent| agent.is_listening(member.listen().port())),
        // Nothing calls hollow nodes.
        Role::Client => true,
    }
}

fn fail_if_exited(layout: &Layout, member: Member) -> Result<()> {
    if member.has_process() && Process::of(layout, member).is_none() {
        let log = layout.log(member);
        bail!("{member} exited; last lines of {}:\n{}", log.display(), last_lines(&log));
    }
    Ok(())
}

async fn connect(socket: &Path) -> Result<Channel> {
    Ok(Endpoint::from_shared(format!("unix://{}", socket.display()))?.connect().await?)
}

fn health(layout: &Layout, member: Member, responses: &SchedulerResponses) -> Health {
    if !member.has_process() {
        return Health::None;
    }

    let is_removed = |status: &Cluster| status.removed_schedulers.contains(&member.number.into());
    if member.role == Role::Scheduler && responses.status.values().any(is_removed) {
        return Health::Removed;
    }
    let Some(process) = Process::of(layout, member) else { return Health::Dead };

    match member.role {
        Role::Scheduler => scheduler_health(member.number, responses),
        // A node stays ready for some seconds after its agent has exited, so the schedulers'
        // answer may be about the previous agent.
        Role::Node if !process.is_listening(member.listen().port()) => Health::NotReady,
        Role::Node | Role::Client if responses.nodes.contains(&member.to_string()) => Health::Ready,
        Role::Node | Role::Client => Health::NotReady,
    }
}

/// Returns a scheduler's health. A scheduler is healthy if it responds, votes and knows the leader.
fn scheduler_health(number: u8, responses: &SchedulerResponses) -> Health {
    let Some(status) = responses.status.get(&number) else { return Health::NotReady };
    if status
        .schedulers
        .iter()
        .any(|scheduler| scheduler.id == u64::from(number) && scheduler.learner)
    {
        return Health::NotReady;
    }

    match status.schedulers.iter().find(|scheduler| scheduler.leader) {
        Some(leader) if leader.id == u64::from(number) => Health::Leader,
        Some(_) => Health::Follower,
        None => Health::NotReady,
    }
}

async fn query_all(layout: &Layout) -> SchedulerResponses {
    let mut responses = SchedulerResponses::default();
    for number in 1..=layout.schedulers {
        let socket = layout.socket(Member::scheduler(number));
        if let Ok(Ok((status, nodes))) =
            tokio::time::timeout(STATUS_TIMEOUT, query(&socket, layout)).await
        {
            responses.status.insert(number, status);
            responses.nodes = nodes;
        }
    }
    responses
}

/// Queries one scheduler for the cluster status and the names of the ready nodes.
async fn query(socket: &Path, layout: &Layout) -> Result<(Cluster, Vec<String>)> {
    let channel = connect(socket).await?;
    let status = ClusterServiceClient::new(channel.clone())
        .get_cluster(GetClusterRequest {})
        .await?
        .into_inner();

    // Hollow nodes would fill the first page.
    let names: Vec<String> = layout.members().iter().map(Member::to_string).collect();
    let request =
        ListNodesRequest { filter: format!("name in ({})", names.join(",")), ..Default::default() };
    let nodes = NodeServiceClient::new(channel).list_nodes(request).await?.into_inner().items;
    let ready = nodes.into_iter().filter(|node| node.liveness() == Liveness::Ready && !node.silent);
    Ok((status, ready.filter_map(|node| Some(node.metadata?.name)).collect()))
}

/// Returns the last `LOG_TAIL_LINES` lines of a log file.
fn last_lines(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use dray_proto::v1::SchedulerStatus;

    use super::*;

    fn response(leader: Option<u64>) -> Cluster {
        let scheduler =
            |id| SchedulerStatus { id, leader: Some(id) == leader, ..SchedulerStatus::default() };
        Cluster { schedulers: (1..=3).map(scheduler).collect(), ..Cluster::default() }
    }

    #[test]
    fn scheduler_health_follows_its_own_status() {
        let check = |number: u8, status: Option<Cluster>, want: Health| {
            let status = status.map(|status| (number, status)).into_iter().collect();
            assert_eq!(
                scheduler_health(number, &SchedulerResponses { status, nodes: Vec::new() }),
                want
            );
        };
        check(1, None, Health::NotReady);
        check(1, Some(response(None)), Health::NotReady);
        check(1, Some(response(Some(1))), Health::Leader);
        check(1, Some(response(Some(2))), Health::Follower);
    }

    #[tokio::test]
    async fn unstarted_cluster_is_dead() {
        let dir = tempfile::tempdir().unwrap();
        let layout =
            Layout { dir: dir.path().to_owned(), schedulers: 1, nodes: 1, colocated: false };
        let health: Vec<Health> = check_all(&layout).await.into_values().collect();
        assert_eq!(health, [Health::Dead, Health::Dead, Health::None]);
        let error =
            wait_until_healthy(&layout, Duration::from_secs(5), &mut |_| ()).await.unwrap_err();
        assert!(error.to_string().starts_with("scheduler-1 exited"), "{error}");
    }

    #[test]
    fn last_lines_returns_log_tail() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        fs::write(&log, (0..100).map(|n| format!("{n}\n")).collect::<String>()).unwrap();
        assert!(last_lines(&log).starts_with("85\n") && last_lines(&log).ends_with("99"));
    }
}
