//! Tests of the endpoint locations that schedulers stream to nodes.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Instant;

use dray_model::assignment::TaskReport;
use dray_model::endpoints::{EndpointSubscription, EndpointUpdate};
use dray_model::migration::{Milestone, Side};
use dray_model::{DesiredState, Epoch, TaskPhase};
use dray_proto::messages::{AgentMessage, Report};
use dray_proto::rpc::Streaming;
use dray_proto::{internal, v1 as wire};
use futures::future::join_all;
use internal::endpoint_service_client::EndpointServiceClient;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use wire::migration_service_client::MigrationServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::agent::{FakeAgent, hello, underlay};
use crate::lab::{TEST_TIMEOUT, TestCluster, workload};
use crate::migrations::{report, request, with_two_nodes};

/// An address that no task or node has in these tests.
const FREE: Ipv4Addr = Ipv4Addr::new(10, 88, 200, 1);

/// A fake node that subscribes to endpoint locations.
struct Subscriber {
    /// Dropping this sender closes the stream.
    _requests: mpsc::Sender<EndpointSubscription>,
    responses: Streaming<EndpointUpdate>,
    nodes: BTreeMap<Ipv4Addr, Option<Ipv4Addr>>,
}

impl Subscriber {
    async fn connect(
        lab: &TestCluster,
        scheduler: u64,
        holder: &str,
        request: EndpointSubscription,
    ) -> Result<Subscriber, Status> {
        let (ask, asked) = mpsc::channel(4);
        ask.send(request).await.unwrap();
        let mut client = EndpointServiceClient::new(lab.channel_as(holder, scheduler));
        let responses = client.watch(ReceiverStream::new(asked)).await?.into_inner();
        Ok(Subscriber { _requests: ask, responses, nodes: BTreeMap::new() })
    }

    /// Receives updates until `address` is reported at `node`.
    async fn until(&mut self, address: Ipv4Addr, node: Option<Ipv4Addr>) {
        while self.nodes.get(&address) != Some(&node) {
            let received = timeout(TEST_TIMEOUT, self.responses.message()).await;
            let received =
                received.unwrap_or_else(|_| panic!("{address} at {node:?}: {:?}", self.nodes));
            self.nodes.extend(received.unwrap().expect("the stream ended unexpectedly").nodes);
        }
    }
}

fn follow<const N: usize>(addresses: [Ipv4Addr; N]) -> EndpointSubscription {
    EndpointSubscription { subscribe: addresses.into(), ..EndpointSubscription::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_schedulers_publish_location_on_commit() {
    let (lab, source, mut target) = with_two_nodes().await;
    let task = source.assignment.tasks.values().next().unwrap().ip;
    let mut followers = Vec::new();
    for scheduler in lab.ids() {
        let holder = format!("dray://node/node-{}", scheduler + 5);
        let mut follower =
            Subscriber::connect(&lab, scheduler, &holder, follow([task, FREE])).await.unwrap();
        follower.until(task, Some(underlay(1))).await;
        follower.until(FREE, None).await;
        followers.push(follower);
    }

    MigrationServiceClient::new(lab.admin(lab.leader().await))
        .create_migration(request())
        .await
        .unwrap();
    target.until(|assignment| assignment.migrations.len() == 1).await;
    report(&target, Side::Target, Milestone::Prepared).await;

    let restored = Instant::now();
    report(&target, Side::Target, Milestone::Restored).await;

    // The target learns of the commit through its session.
    let commit = async {
        target.until(|assignment| assignment.tasks.len() == 1).await;
        restored.elapsed()
    };
    let notified = followers.iter_mut().map(async |follower| {
        follower.until(task, Some(underlay(2))).await;
        restored.elapsed()
    });
    let (commit, notified) = futures::join!(commit, join_all(notified));
    println!("the target learned of the commit after {commit:?}, subscribers after {notified:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_tracks_address_through_task_lifecycle() {
    let lab = TestCluster::start();
    let mut agent = FakeAgent::attach(&lab, "node-1").await;
    let node = agent.welcome.overlay_ip;
    // Addresses are allocated sequentially.
    let task = Ipv4Addr::from(u32::from(node) + 1);
    let follower = lab.follower().await;
    let mut follower =
        Subscriber::connect(&lab, follower, "dray://node/node-9", follow([task, node]))
            .await
            .unwrap();
    follower.until(node, Some(underlay(1))).await;
    follower.until(task, None).await;

    let mut workloads = WorkloadServiceClient::new(lab.admin(lab.leader().await));
    workloads.put_workload(workload("redis", 1)).await.unwrap();
    agent.until(|assignment| assignment.tasks.len() == 1).await;
    follower.until(task, Some(underlay(1))).await;

    drop(agent);
    let mut moved = hello("node-1");
    moved.info.underlay_ip = underlay(5);
    let leader = lab.leader().await;
    assert!(FakeAgent::attach_as(&lab, leader, "dray://node/node-1", moved.clone()).await.is_err());

    let approve = wire::ApproveNodeRequest { name: "node-1".into(), ..Default::default() };
    wire::trust_service_client::TrustServiceClient::new(lab.admin(leader))
        .approve_node(approve)
        .await
        .unwrap();

    let mut agent = FakeAgent::attach_with(&lab, moved).await;
    follower.until(node, Some(underlay(5))).await;
    follower.until(task, Some(underlay(5))).await;

    workloads
        .delete_workload(wire::DeleteWorkloadRequest { name: "redis".into(), ..Default::default() })
        .await
        .unwrap();

    agent
        .until(|assignment| {
            assignment.tasks.values().all(|task| task.desired == DesiredState::Stop)
        })
        .await;

    let stopped = TaskReport::new("redis-0".parse().unwrap(), Epoch(1), TaskPhase::Stopped, 1);
    agent.send(AgentMessage::Report(Report { tasks: vec![stopped], ..Default::default() })).await;

    follower.until(task, None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_nodes_may_subscribe() {
    let lab = TestCluster::start();
    let leader = lab.leader().await;
    for holder in ["dray://user/admin", "dray://scheduler/1"] {
        let refused =
            Subscriber::connect(&lab, leader, holder, follow([FREE])).await.err().unwrap();
        assert_eq!(refused.code(), Code::PermissionDenied, "{holder}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leaderless_scheduler_serves_only_stale_subscribers() {
    let mut lab = TestCluster::start();
    let last = lab.follower().await;
    let mut follower =
        Subscriber::connect(&lab, last, "dray://node/node-1", follow([FREE])).await.unwrap();
    follower.until(FREE, None).await;
    for id in lab.ids().into_iter().filter(|id| *id != last) {
        lab.kill(id);
    }

    let ended =
        timeout(TEST_TIMEOUT, follower.responses.message()).await.expect("the stream should end");
    assert_eq!(ended.unwrap_err().code(), Code::Unavailable);

    let refused =
        Subscriber::connect(&lab, last, "dray://node/node-1", follow([FREE])).await.err().unwrap();
    assert_eq!(refused.code(), Code::Unavailable);

    let stale_request = EndpointSubscription { allow_stale: true, ..follow([FREE]) };
    let mut follower =
        Subscriber::connect(&lab, last, "dray://node/node-1", stale_request).await.unwrap();
    follower.until(FREE, None).await;
}
