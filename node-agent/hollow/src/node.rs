//! One hollow (simulated) node: holds a session with the leader scheduler and reconnects when it
//! ends.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use dray_discovery::{LeaderDiscovery, LeaderSession};
use dray_model::TaskId;
use dray_model::assignment::Assignment;
use dray_model::node::{Capabilities, NodeInfo};
use dray_model::resources::ResourceAmounts;
use dray_model::usage::{NodeUsage, TaskUsage};
use dray_pki::tls::Credentials;
use dray_proto::messages::{
    AgentMessage, CatalogApplied, Heartbeat, Hello, SchedulerMessage, UsageReport,
};
use tokio::sync::Semaphore;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, interval_at};
use tonic::transport::Endpoint;

use crate::report::Reported;

/// Timeout for a scheduler to accept a node's session. Longer than a real agent's
/// `WELCOME_TIMEOUT`, because thousands of nodes share the CPUs.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time before an HTTP/2 keepalive ping. Heartbeats are more frequent, so no CPU time is spent
/// on pings.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(8);

/// Maintains a simulated node's session with the leader scheduler, reconnecting forever.
pub(crate) async fn run(
    name: String,
    number: u32,
    schedulers: Arc<[SocketAddr]>,
    credentials: Credentials,
    permits: Arc<Semaphore>,
) {
    let quiet = |endpoint: Endpoint| endpoint.http2_keep_alive_interval(KEEPALIVE_INTERVAL);
    let mut discovery = LeaderDiscovery::new(credentials, &schedulers, number as usize, quiet);
    loop {
        if let Err(error) = run_session(&name, number, &mut discovery, &permits).await {
            tracing::debug!(node = name, "{error:#}");
        }
        discovery.back_off().await;
    }
}

/// Runs one session between a simulated node and the leader scheduler until it ends.
async fn run_session(
    name: &str,
    number: u32,
    discovery: &mut LeaderDiscovery,
    permits: &Semaphore,
) -> Result<()> {
    // The permits limit how many nodes connect at the same time.
    let permit = permits.acquire().await?;
    let LeaderSession { sender, mut receiver, .. } =
        discovery.attach(hello(name, number)?, ATTACH_TIMEOUT).await?;
    drop(permit);

    let Some(SchedulerMessage::Welcome(welcome)) = receiver.message().await? else {
        bail!("the scheduler did not start the session with a welcome message")
    };

    let mut heartbeats = interval(Duration::from_millis(welcome.heartbeat_ms.max(10)));
    heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut usage_reports = usage_report_timer(number);

    let mut assignment = Assignment::default();
    let mut reported = Reported::default();
    let mut sequence = 0;

    // A hollow node routes no traffic, so no stopping task needs to wait for it.
    let applied = CatalogApplied { index: u64::MAX, wants_confirmation: false };
    sender.send(AgentMessage::CatalogApplied(applied)).await?;

    loop {
        // Cancel-safe: every arm only waits, so canceling one loses nothing.
        tokio::select! {
            _ = usage_reports.tick() => sender.send(AgentMessage::Usage(usage(&assignment))).await?,
            _ = heartbeats.tick() => {
                sequence += 1;
                let generation = assignment.generation;
                let heartbeat = Heartbeat { sequence, generation, is_unanswered: false };
                sender.send(AgentMessage::Heartbeat(heartbeat)).await?;
            }
            received = receiver.message() => {
                match received? {
                    Some(SchedulerMessage::Full(full)) => assignment = full,
                    Some(SchedulerMessage::Diff(diff)) => assignment.apply(diff)?,
                    Some(_) => continue,
                    None => return Ok(()),
                }
                if let Some(report) = reported.report_changes(&assignment) {
                    sender.send(AgentMessage::Report(report)).await?;
                }
            }
        }
    }
}

/// Staggers the nodes' usage reports over their interval, so that they don't all arrive at once.
fn usage_report_timer(node_number: u32) -> Interval {
    let period = Duration::from_millis(dray_model::usage::REPORT_INTERVAL_MS);
    let delay_percent = node_number % 100;
    let mut timer = interval_at(Instant::now() + period * delay_percent / 100, period);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

/// Simulates resource usage: up to one CPU and 1 GiB per task, derived from the task's ordinal in
/// its workload.
fn usage(assignment: &Assignment) -> UsageReport {
    let tasks = assignment.tasks.keys().map(|task| (task.clone(), task_usage(task)));
    UsageReport::without_histories(NodeUsage { tasks: tasks.collect(), ..NodeUsage::default() })
}

fn task_usage(task: &TaskId) -> TaskUsage {
    let permille = u64::from(task.slot) * 37 % 1000;
    TaskUsage {
        cpu_millis: permille,
        working_set_bytes: permille << 20,
        unreclaimable_bytes: permille << 20,
        ..TaskUsage::default()
    }
}

/// Builds a simulated node's registration message, for a machine with 64 CPUs and 256 GiB of
/// memory. Its addresses are fake, and nothing is ever sent to them.
fn hello(name: &str, number: u32) -> Result<Hello> {
    // 198.18.0.0/15 is reserved for benchmarks (RFC 2544).
    let address = Ipv4Addr::from(u32::from(Ipv4Addr::new(198, 18, 0, 0)) + number);
    let capacity = ResourceAmounts {
        cpu_millis: 64_000,
        memory_bytes: 256 << 30,
        pids: 100_000,
        disk_bytes: 0,
    };

    let info = NodeInfo {
        boot_id: "hollow".into(),
        labels: Default::default(),
        capacity,
        peer_address: (address, 7100).into(),
        underlay_ip: address,
        capabilities: Capabilities {
            agent_version: env!("CARGO_PKG_VERSION").into(),
            ..Capabilities::default()
        },
    };
    Ok(Hello::new(name.parse()?, info))
}
