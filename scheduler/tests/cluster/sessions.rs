//! Tests of agent sessions, heartbeats and leases.

use std::time::{Duration, Instant};

use dray_model::assignment::ImageReport;
use dray_proto::messages::{AgentMessage, Heartbeat, Report};
use dray_proto::status::{Reason, leader_hint};
use dray_proto::v1 as wire;
use tonic::{Code, Status};
use wire::cluster_service_client::ClusterServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::agent::{FakeAgent, hello};
use crate::lab::{TEST_TIMEOUT, TestCluster, get, until, workload};

async fn task(lab: &TestCluster, id: &str) -> wire::Task {
    let leader = lab.leader().await;
    get(lab.admin(leader), id).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn task_is_scheduled_and_reported_running() {
    let lab = TestCluster::start();
    let mut agent = FakeAgent::attach(&lab, "node-1").await;
    assert_eq!(agent.welcome.cluster_cidr.to_string(), "10.88.0.0/16");
    assert_eq!(agent.welcome.lease_ms, 60_000);

    let follower = lab.follower().await;
    WorkloadServiceClient::new(lab.admin(follower))
        .put_workload(workload("redis", 2))
        .await
        .unwrap();
    agent.until(|assignment| assignment.tasks.len() == 2).await;
    agent.heartbeat(1).await.unwrap();
    agent.report_running().await;

    until("running tasks", || async {
        let task = task(&lab, "redis-1").await;
        (task.phase() == wire::TaskPhase::Running && task.node == "node-1").then_some(())
    })
    .await;

    assert_eq!(get::<wire::Node>(lab.admin(follower), "node-1").await.unwrap().tasks, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_node_tasks_are_rescheduled() {
    let lab = TestCluster::start_losing_nodes_after(4_000);
    let mut agents =
        [FakeAgent::attach(&lab, "node-1").await, FakeAgent::attach(&lab, "node-2").await];
    let leader = lab.leader().await;
    let mut request = workload("redis", 1);
    request.workload.as_mut().unwrap().spec.as_mut().unwrap().lease =
        dray_proto::time::duration(Duration::from_secs(1));
    WorkloadServiceClient::new(lab.admin(leader)).put_workload(request).await.unwrap();

    // A node that has been silent for a second gets no task.
    let mut first = String::new();
    let started = Instant::now();
    while first.is_empty() {
        assert!(started.elapsed() < TEST_TIMEOUT, "timed out waiting for the task's node");
        for agent in &mut agents {
            agent.heartbeat(0).await.unwrap();
        }
        first = task(&lab, "redis-0").await.node;
    }

    let [one, two] = &mut agents;
    let (silent, other) = if first == "node-1" { (one, two) } else { (two, one) };
    silent.until(|assignment| assignment.tasks.len() == 1 && !assignment.peers.is_empty()).await;
    silent.report_running().await;

    // To declare a node lost, the leader must reach half of the nodes that the node knows. So the
    // silent node must first confirm that it knows the other node.
    silent.heartbeat(1).await.unwrap();
    for sequence in 1.. {
        other.heartbeat(sequence).await.unwrap();
        if !other.assignment.tasks.is_empty() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let moved = task(&lab, "redis-0").await;
    assert!(moved.node != first && moved.epoch == 2, "{moved:?}");
    assert!(silent.heartbeat(2).await.is_err(), "the session of a lost node must stay closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_session_supersedes_old_one() {
    let lab = TestCluster::start();
    let mut first = FakeAgent::attach(&lab, "node-1").await;
    let mut second = FakeAgent::attach(&lab, "node-1").await;
    second.heartbeat(1).await.unwrap();
    assert_eq!(first.heartbeat(1).await.unwrap_err().code(), Code::Aborted);

    // An invalid message ends a session too, and the agent learns why.
    let image = ImageReport {
        reference: "not a name".into(),
        digest: "sha256:a".into(),
        size_bytes: 1,
        removed: false,
        volumes: Vec::new(),
    };
    second.send(AgentMessage::Report(Report { images: vec![image], ..Report::default() })).await;
    assert_eq!(second.heartbeat(2).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn attach_requires_leader_and_matching_certificate() {
    let lab = TestCluster::start();
    let leader = lab.leader().await;
    let follower = lab.follower().await;
    let attach = async |scheduler, holder, node_name| -> Status {
        FakeAgent::attach_as(&lab, scheduler, holder, hello(node_name))
            .await
            .err()
            .expect("the attach should be rejected")
    };
    let refused = attach(follower, "dray://node/node-1", "node-1").await;
    assert_eq!(Reason::of(&refused), Some(Reason::NotLeader));
    assert_eq!(leader_hint(&refused), Some(lab.addresses[&leader].to_string().as_str()));

    for holder in ["dray://node/node-2", "dray://user/admin", "dray://scheduler/1"] {
        assert_eq!(
            attach(leader, holder, "node-1").await.code(),
            Code::PermissionDenied,
            "{holder}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_reattaches_after_failover() {
    let mut lab = TestCluster::start();
    let mut agent = FakeAgent::attach(&lab, "node-1").await;
    let leader = lab.leader().await;
    WorkloadServiceClient::new(lab.admin(leader)).put_workload(workload("redis", 1)).await.unwrap();
    agent.until(|assignment| assignment.tasks.len() == 1).await;
    agent.report_running().await;
    lab.kill(leader);
    assert!(agent.heartbeat(9).await.is_err());

    let mut agent = FakeAgent::attach(&lab, "node-1").await;
    agent.heartbeat(1).await.unwrap();
    assert_eq!(agent.assignment.tasks.len(), 1);

    assert_eq!(task(&lab, "redis-0").await.epoch, 1, "the task should not have been rescheduled");
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_leader_does_not_extend_leases() {
    let lab = TestCluster::start();
    let mut agent = FakeAgent::attach(&lab, "node-1").await;
    agent.heartbeat(1).await.unwrap();

    let sleeper = lab.leader().await;
    lab.signal(sleeper, "STOP");
    let mut others = lab.ids();
    others.retain(|id| *id != sleeper);

    until("another leader", || async {
        let status = ClusterServiceClient::new(lab.admin(others[0]))
            .get_cluster(wire::GetClusterRequest {})
            .await
            .ok()?;
        status.into_inner().schedulers.iter().any(|s| s.leader && s.id != sleeper).then_some(())
    })
    .await;

    // The old leader receives this heartbeat when it resumes, while it still believes that it is
    // the leader.
    agent
        .send(AgentMessage::Heartbeat(Heartbeat {
            sequence: 2,
            generation: 0,
            is_unanswered: false,
        }))
        .await;

    tokio::time::sleep(Duration::from_millis(100)).await;
    lab.signal(sleeper, "CONT");
    let refused = agent.heartbeat(2).await.unwrap_err();
    assert_eq!(Reason::of(&refused), Some(Reason::NotLeader), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_without_quorum_acknowledges_nothing() {
    let lab = TestCluster::start();
    let mut agent = FakeAgent::attach(&lab, "node-1").await;
    let leader = lab.leader().await;
    let followers: Vec<u64> = lab.ids().into_iter().filter(|id| *id != leader).collect();
    for id in followers.iter() {
        lab.signal(*id, "STOP");
    }

    let refused = agent.heartbeat(1).await.unwrap_err();
    assert_eq!(
        Reason::of(&refused),
        Some(Reason::NotLeader),
        "the leader should step down: {refused:?}"
    );

    let mut client = WorkloadServiceClient::new(lab.admin(leader));
    let refused = client.put_workload(workload("redis", 0)).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    for id in followers.iter() {
        lab.signal(*id, "CONT");
    }

    until("a quorum", || async { client.clone().put_workload(workload("redis", 0)).await.ok() })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clone_of_a_connected_node_is_refused() {
    let (lab, _) = TestCluster::start_single().await;
    let mut original = FakeAgent::attach(&lab, "node-1").await;
    let mut clone = hello("node-1");
    clone.info.boot_id = "other".into();

    let beating = async {
        for sequence in 1..=u64::MAX {
            original.heartbeat(sequence).await.unwrap();
        }
    };
    tokio::select! {
        biased;
        () = beating => {}
        refused = FakeAgent::attach_as(&lab, 1, "dray://node/node-1", clone) => {
            assert!(refused.err().unwrap().message().contains("another machine is running as node-1"));
        }
    }

    let status = lab.status(1).await;
    assert!(status.schedulers[0].refused_nodes["node-1"].contains("two machines run as this node"));
}
