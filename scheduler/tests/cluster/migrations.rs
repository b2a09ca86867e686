//! Tests of the migration API: preflight blockers, progress and completion.

use std::net::TcpListener;
use std::time::Duration;

use dray_client::Channel;
use dray_model::MigrationId;
use dray_model::assignment::MigrationReport;
use dray_model::migration::{DirtyTracking, Milestone, Side, TransferStatus};
use dray_model::usage::{NodeUsage, TaskUsage};
use dray_proto::messages::{AgentMessage, Hello, Report, UsageReport};
use dray_proto::time::{WireTime, from_ms};
use dray_proto::v1 as wire;
use wire::MigrationPhase::{Committed, PreCopy, Prepared, Requested, Reserved, Restored};
use wire::migration_service_client::MigrationServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::agent::{FakeAgent, hello};
use crate::lab::{TestCluster, get, list, until, workload};
use crate::relays::FakePeer;

/// Starts a cluster with two nodes that support dirty page tracking, and a task running on the
/// first.
pub(crate) async fn with_two_nodes() -> (TestCluster, FakeAgent, FakeAgent) {
    let lab = TestCluster::start();
    let source = FakePeer::default().serve(&lab, "node-1").await;
    with_source(lab, source).await
}

/// Like `with_two_nodes`, with a custom `Hello` for the source node.
async fn with_source(lab: TestCluster, source: Hello) -> (TestCluster, FakeAgent, FakeAgent) {
    let able = |mut hello: Hello| {
        hello.info.capabilities.dirty_tracking = [DirtyTracking::WriteProtect].into();
        hello
    };
    let mut source = FakeAgent::attach_with(&lab, able(source)).await;

    let leader = lab.leader().await;
    WorkloadServiceClient::new(lab.admin(leader)).put_workload(workload("redis", 1)).await.unwrap();

    source.until(|assignment| assignment.tasks.len() == 1).await;
    source.heartbeat(1).await.unwrap();
    source.report_running().await;

    until("a running task", || async {
        let task = get::<wire::Task>(lab.admin(leader), "redis-0").await.ok()?;
        (task.phase() == wire::TaskPhase::Running).then_some(())
    })
    .await;
    let target = FakeAgent::attach_with(&lab, able(hello("node-2"))).await;
    (lab, source, target)
}

pub(crate) fn request() -> wire::CreateMigrationRequest {
    let wire::PreflightMigrationRequest { task, policy, .. } = preflight();
    wire::CreateMigrationRequest { task, policy, ..Default::default() }
}

fn preflight() -> wire::PreflightMigrationRequest {
    let policy = wire::MigrationPolicy { downtime_budget: from_ms(70), ..Default::default() };
    wire::PreflightMigrationRequest {
        task: "redis-0".into(),
        policy: Some(policy),
        ..Default::default()
    }
}

pub(crate) async fn report(agent: &FakeAgent, side: Side, milestone: Milestone) {
    let report =
        MigrationReport { migration: MigrationId(1), side, milestone, stats: Default::default() };
    agent
        .send(AgentMessage::Report(Report { migrations: vec![report], ..Default::default() }))
        .await;
}

/// Reports that processes outside of Dray use all of a node's memory.
pub(crate) async fn report_full_memory(agent: &FakeAgent) {
    let all_memory = TaskUsage {
        working_set_bytes: 4 << 30,
        unreclaimable_bytes: 4 << 30,
        ..TaskUsage::default()
    };
    let usage = NodeUsage { other: all_memory, ..NodeUsage::default() };
    agent.send(AgentMessage::Usage(UsageReport::without_histories(usage))).await;
}

async fn progress(agent: &FakeAgent, round: u32) {
    let progress = TransferStatus { round, remaining_bytes: 4096, ..Default::default() };
    agent.send(AgentMessage::Progress([(MigrationId(1), progress)].into())).await;
}

async fn migration(channel: Channel) -> wire::Migration {
    get(channel, "m-1").await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn refusal_names_the_memory_in_use() {
    let (lab, _source, target) = with_two_nodes().await;
    report_full_memory(&target).await;

    let admin = lab.admin(lab.follower().await);
    let refusal = until("the leader to notice the usage", || async {
        let dry_run = wire::CreateMigrationRequest { validate_only: true, ..request() };
        MigrationServiceClient::new(admin.clone()).create_migration(dry_run).await.err()
    })
    .await;

    assert!(refusal.message().contains("insufficient unused memory"), "{refusal:?}");
    assert_eq!(refusal.code(), tonic::Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread")]
async fn preflight_combines_scheduler_and_source_findings() {
    let (lab, mut source, mut target) = with_two_nodes().await;
    let mut client = MigrationServiceClient::new(lab.admin(lab.follower().await));
    source.heartbeat(2).await.unwrap();
    target.heartbeat(2).await.unwrap();
    let answer = client.preflight_migration(preflight()).await.unwrap().into_inner();

    let params = answer.params.unwrap();
    assert_eq!((answer.source.as_str(), answer.target.as_str()), ("node-1", "node-2"));
    assert_eq!(
        (params.dirty_tracking(), params.downtime_budget.ms()),
        (wire::DirtyTracking::WriteProtect, 70)
    );
    assert_eq!(answer.findings[0].message, "a debugger is attached");
    assert_eq!(answer.estimate.unwrap().memory_bytes, 4096);

    let blocked = wire::PreflightMigrationRequest { target: "node-1".into(), ..preflight() };
    let answer = client.preflight_migration(blocked).await.unwrap().into_inner();
    assert_eq!(answer.findings[0].severity(), wire::Severity::Blocker);
    assert_eq!(answer.findings[0].message, "task redis-0 is already on node-1");

    let unknown = wire::PreflightMigrationRequest { task: "redis-9".into(), ..preflight() };
    assert_eq!(
        client.preflight_migration(unknown).await.unwrap_err().code(),
        tonic::Code::NotFound
    );
    let migrations = list::<wire::Migration>(lab.admin(lab.leader().await)).await.unwrap();
    assert!(migrations.is_empty(), "a preflight must not create a migration");
}

#[tokio::test(flavor = "multi_thread")]
async fn preflight_checks_a_group_as_a_whole() {
    let (lab, mut source, mut target) = with_two_nodes().await;
    let admin = lab.admin(lab.leader().await);

    let mut web = workload("web", 1);
    let spec = web.workload.as_mut().unwrap().spec.as_mut().unwrap();
    spec.template.as_mut().unwrap().affinity =
        Some(wire::Affinity { with: vec!["redis".into()], ..Default::default() });
    WorkloadServiceClient::new(admin.clone()).put_workload(web).await.unwrap();

    source.until(|assignment| assignment.tasks.len() == 2).await;
    source.report_running().await;
    until("a second running task", || async {
        let task = get::<wire::Task>(admin.clone(), "web-0").await.ok()?;
        (task.phase() == wire::TaskPhase::Running).then_some(())
    })
    .await;
    source.heartbeat(2).await.unwrap();
    target.heartbeat(2).await.unwrap();

    let ask = async |task: &str, group: &[&str]| {
        let request = wire::PreflightMigrationRequest {
            task: task.into(),
            group: group.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        let mut client = MigrationServiceClient::new(admin.clone());
        client.preflight_migration(request).await.unwrap().into_inner()
    };
    let has_finding = |answer: wire::PreflightMigrationResponse, check: &str| {
        answer.findings.iter().any(|finding| finding.check == check)
    };

    assert!(has_finding(ask("web-0", &[]).await, "Scheduler"));
    assert_eq!(ask("web-0", &["redis-0"]).await.target, "node-2");

    assert!(has_finding(ask("redis-0", &[]).await, "Affinity"));
    assert!(!has_finding(ask("redis-0", &["redis-0", "web-0"]).await, "Affinity"));
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_source_is_a_blocker() {
    let lab = TestCluster::start();
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut source = hello("node-1");
    source.info.peer_address = closed;
    let (lab, _source, _target) = with_source(lab, source).await;
    let mut client = MigrationServiceClient::new(lab.admin(lab.leader().await));
    let answer = client.preflight_migration(preflight()).await.unwrap().into_inner();
    let [finding] = answer.findings.as_slice() else { panic!("{:?}", answer.findings) };

    assert_eq!(finding.severity(), wire::Severity::Blocker);
    let expected_prefix = "node-1 failed to inspect the task, so a migration cannot start: ";
    assert!(
        finding.message.starts_with(expected_prefix) && answer.estimate.is_none(),
        "{finding:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_is_visible_on_all_schedulers_until_commit() {
    let (lab, mut source, mut target) = with_two_nodes().await;
    let follower = lab.follower().await;
    let mut client = MigrationServiceClient::new(lab.admin(follower));
    client.create_migration(request()).await.unwrap();

    let mut watch = client
        .watch_migrations(wire::WatchMigrationsRequest::default())
        .await
        .unwrap()
        .into_inner();

    target.until(|assignment| assignment.migrations.len() == 1).await;
    report(&target, Side::Target, Milestone::Prepared).await;
    source
        .until(|a| a.migrations.values().any(|m| m.phase == dray_model::MigrationPhase::Prepared))
        .await;
    report(&source, Side::Source, Milestone::PreCopy).await;

    // Progress reported before the transfer has started is discarded.
    until("the transfer", || async {
        (migration(lab.admin(follower)).await.phase() == PreCopy).then_some(())
    })
    .await;

    for round in [1, 2] {
        progress(&source, round).await;
        // Progress from any node but the source is ignored.
        progress(&target, 9).await;
        let seen = async {
            loop {
                let response = watch.message().await.unwrap().unwrap();
                if let Some(m) = response.object
                    && m.progress.is_some_and(|progress| progress.round == round)
                {
                    return;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(20), seen)
            .await
            .expect("the watch should report the progress");
    }

    for scheduler in lab.ids() {
        until("the last round", || async {
            let now = migration(lab.admin(scheduler)).await.progress?;
            ((now.round, now.remaining_bytes) == (2, 4096)).then_some(())
        })
        .await;
    }

    report(&target, Side::Target, Milestone::Restored).await;
    until("the commit", || async {
        let now = migration(lab.admin(follower)).await;
        (now.phase() == Committed && now.progress.is_none()).then_some(())
    })
    .await;

    let phases: Vec<_> =
        migration(lab.admin(follower)).await.history.iter().map(|t| t.phase()).collect();
    assert_eq!(
        phases,
        [Requested, Reserved, Prepared, PreCopy, wire::MigrationPhase::Frozen, Restored, Committed]
    );
}
