//! Checks the health of a local cluster by inspecting its processes and querying its schedulers.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use dray_proto::v1::cluster_client::ClusterClient;
use dray_proto::v1::nodes_client::NodesClient;
use dray_proto::v1::{BootstrapRequest, ListRequest, Liveness, StatusRequest, StatusResponse};
use tonic::transport::{Channel, Endpoint};

use super::layout::{Layout, Member, Role};
use super::process::Process;

/// Timeout for a status query to one scheduler.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for new schedulers to start and accept the bootstrap request.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between health checks of all members.
const POLL: Duration = Duration::from_millis(50);

/// Number of log lines shown when a daemon has exited.
const LAST_LINES: usize = 15;

/// The health of a member of a local cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// A scheduler that is the Raft leader.
    Leader,
    /// A scheduler that is a Raft follower.
    Follower,
    /// A node that the schedulers report as ready.
    Ready,
    /// The member's daemon is running but not ready.
    NotReady,
    /// The member's daemon is not running.
    Dead,
    /// The member has no daemon.
    None,
}

impl Health {
    /// Whether the member is ready or has no daemon to check.
    pub fn is_good(self) -> bool {
        match self {
            Self::Leader | Self::Follower | Self::Ready | Self::None => true,
            Self::NotReady | Self::Dead => false,
        }
    }

    /// Returns the label used in both human-readable and machine-readable output.
    pub fn word(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Ready => "ready",
            Self::NotReady => "not ready",
            Self::Dead => "dead",
            Self::None => "-",
        }
    }
}

/// The schedulers' responses to one round of status queries.
#[derive(Debug, Default)]
struct Said {
    /// Each scheduler's status response, by scheduler number.
    status: BTreeMap<u8, StatusResponse>,
    /// Names of the ready nodes.
    nodes: Vec<String>,
}

/// Checks the health of every member once.
pub(crate) async fn look(layout: &Layout) -> BTreeMap<Member, Health> {
    let said = ask_all(layout).await;
    layout.members().into_iter().map(|member| (member, health(layout, member, &said))).collect()
}

/// Waits until all members are healthy. Fails if a daemon exits or the timeout expires. Calls `say` with the
/// members that aren't ready yet.
pub(crate) async fn wait(layout: &Layout, patience: Duration, say: &mut dyn FnMut(String)) -> Result<()> {
    let deadline = Instant::now() + patience;
    loop {
        let health = look(layout).await;
        check_alive(layout)?;
        let missing: Vec<String> = health
            .iter()
            .filter(|(_, health)| !health.is_good())
            .map(|(member, _)| member.to_string())
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("timed out waiting for {} to become ready; see {}", missing.join(", "), layout.dir.join("logs").display());
        }
        say(format!("waiting for {}", missing.join(", ")));
        tokio::time::sleep(POLL).await;
    }
}

/// Bootstraps the Raft cluster, retrying until all schedulers respond.
pub(crate) async fn bootstrap(layout: &Layout) -> Result<()> {
    let deadline = Instant::now() + BOOTSTRAP_TIMEOUT;
    let attempt = async || -> Result<()> {
        let mut client = ClusterClient::new(connect(&layout.socket(Member::scheduler(1))).await?);
        Ok(client.bootstrap(BootstrapRequest::default()).await.map(drop)?)
    };
    loop {
        match attempt().await {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() > deadline => {
                return Err(error.context("failed to bootstrap the cluster"));
            }
            Err(_) => check_alive(layout)?,
        }
        tokio::time::sleep(POLL).await;
    }
}

fn check_alive(layout: &Layout) -> Result<()> {
    let is_dead = |member: &Member| member.has_process() && Process::of(layout, *member).is_none();
    let Some(dead) = layout.members().into_iter().find(is_dead) else { return Ok(()) };
    let log = layout.log(dead);
    bail!("{dead} exited; last lines of {}:\n{}", log.display(), last_lines(&log))
}

async fn connect(socket: &Path) -> Result<Channel> {
    Ok(Endpoint::from_shared(format!("unix://{}", socket.display()))?.connect().await?)
}

fn health(layout: &Layout, member: Member, said: &Said) -> Health {
    if !member.has_process() {
        return Health::None;
    }
    if Process::of(layout, member).is_none() {
        return Health::Dead;
    }
    match member.role {
        Role::Scheduler => scheduler_health(member.number, said),
        Role::Node | Role::Client if said.nodes.contains(&member.to_string()) => Health::Ready,
        Role::Node | Role::Client => Health::NotReady,
    }
}

/// Returns a scheduler's health. A scheduler is healthy if it responds and knows the leader.
fn scheduler_health(number: u8, said: &Said) -> Health {
    let Some(status) = said.status.get(&number) else { return Health::NotReady };
    match status.schedulers.iter().find(|scheduler| scheduler.leader) {
        Some(leader) if leader.id == u64::from(number) => Health::Leader,
        Some(_) => Health::Follower,
        None => Health::NotReady,
    }
}

async fn ask_all(layout: &Layout) -> Said {
    let mut said = Said::default();
    for number in 1..=layout.schedulers {
        let Ok(Ok((status, nodes))) =
            tokio::time::timeout(ANSWER_TIMEOUT, ask(&layout.socket(Member::scheduler(number)))).await
        else {
            continue;
        };
        said.status.insert(number, status);
        said.nodes = nodes;
    }
    said
}

/// Queries one scheduler for the cluster status and the names of the ready nodes.
async fn ask(socket: &Path) -> Result<(StatusResponse, Vec<String>)> {
    let channel = connect(socket).await?;
    let status = ClusterClient::new(channel.clone()).status(StatusRequest {}).await?.into_inner();
    let nodes = NodesClient::new(channel).list(ListRequest::default()).await?.into_inner().nodes;
    let heard = nodes.into_iter().filter(|node| node.liveness() == Liveness::Ready);
    Ok((status, heard.map(|node| node.name).collect()))
}

/// Returns the last `LAST_LINES` lines of a log file.
fn last_lines(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LAST_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_proto::v1::SchedulerStatus;

    fn answer(leader: Option<u64>) -> StatusResponse {
        let scheduler = |id| SchedulerStatus { id, leader: Some(id) == leader, ..SchedulerStatus::default() };
        StatusResponse { schedulers: (1..=3).map(scheduler).collect(), ..StatusResponse::default() }
    }

    #[test]
    fn a_scheduler_is_what_it_says_itself() {
        let check = |number: u8, status: Option<StatusResponse>, want: Health| {
            let status = status.map(|status| (number, status)).into_iter().collect();
            assert_eq!(scheduler_health(number, &Said { status, nodes: Vec::new() }), want);
        };
        check(1, None, Health::NotReady);
        check(1, Some(answer(None)), Health::NotReady);
        check(1, Some(answer(Some(1))), Health::Leader);
        check(1, Some(answer(Some(2))), Health::Follower);
    }

    #[tokio::test]
    async fn a_cluster_that_was_never_started_is_dead() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout { dir: dir.path().to_owned(), schedulers: 1, nodes: 1 };
        let health: Vec<Health> = look(&layout).await.into_values().collect();
        assert_eq!(health, [Health::Dead, Health::Dead, Health::None]);
        let error = wait(&layout, Duration::from_secs(5), &mut |_| ()).await.unwrap_err();
        assert!(error.to_string().starts_with("scheduler-1 exited"), "{error}");
    }

    #[test]
    fn the_end_of_a_log_is_its_last_lines() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        fs::write(&log, (0..100).map(|n| format!("{n}\n")).collect::<String>()).unwrap();
        assert!(last_lines(&log).starts_with("85\n") && last_lines(&log).ends_with("99"));
    }
}
