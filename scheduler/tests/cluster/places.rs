//! Tests of the endpoint locations that schedulers stream to nodes.

use crate::agent::{FakeAgent, hello, underlay};
use crate::lab::{Lab, PATIENCE, workload};
use crate::moves::{report, request, with_two_nodes};
use dray_model::Desired;
use dray_model::places::{Places, Wish};
use dray_proto::v1 as wire;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Instant;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use wire::agent_message::Message;
use wire::migrations_client::MigrationsClient;
use wire::places_client::PlacesClient;
use wire::workloads_client::WorkloadsClient;

/// An address that no task or node has in these tests.
const FREE: Ipv4Addr = Ipv4Addr::new(10, 88, 200, 1);

/// A fake node that subscribes to endpoint locations.
struct Follower {
    /// Dropping this sender closes the stream.
    _ask: mpsc::Sender<wire::FollowRequest>,
    hear: Streaming<wire::FollowResponse>,
    nodes: BTreeMap<Ipv4Addr, Option<Ipv4Addr>>,
}

impl Follower {
    async fn begin(lab: &Lab, scheduler: u64, holder: &str, wish: Wish) -> Result<Follower, Status> {
        let (ask, asked) = mpsc::channel(4);
        ask.send(wish.into()).await.unwrap();
        let mut client = PlacesClient::new(lab.channel_as(holder, scheduler));
        let hear = client.follow(ReceiverStream::new(asked)).await?.into_inner();
        Ok(Follower { _ask: ask, hear, nodes: BTreeMap::new() })
    }

    /// Receives updates until `address` is reported at `node`.
    async fn until(&mut self, address: Ipv4Addr, node: Option<Ipv4Addr>) {
        while self.nodes.get(&address) != Some(&node) {
            let heard = timeout(PATIENCE, self.hear.message()).await;
            let heard = heard.unwrap_or_else(|_| panic!("{address} at {node:?}: {:?}", self.nodes));
            self.nodes.extend(Places::try_from(heard.unwrap().expect("the stream ended unexpectedly")).unwrap().nodes);
        }
    }
}

fn follow<const N: usize>(addresses: [Ipv4Addr; N]) -> Wish {
    Wish { follow: addresses.into(), ..Wish::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_scheduler_tells_of_a_move_when_it_is_committed() {
    let (lab, source, mut target) = with_two_nodes().await;
    let task = source.assignment.tasks.values().next().unwrap().ip;
    let mut followers = Vec::new();
    for scheduler in lab.ids() {
        let holder = format!("dray://node/node-{}", scheduler + 5);
        let mut follower = Follower::begin(&lab, scheduler, &holder, follow([task, FREE])).await.unwrap();
        follower.until(task, Some(underlay(1))).await;
        follower.until(FREE, None).await;
        followers.push(follower);
    }
    MigrationsClient::new(lab.admin(lab.leader().await)).create(request()).await.unwrap();
    target.until(|assignment| assignment.migrations.len() == 1).await;
    report(&target, wire::Side::Target, wire::Milestone::Prepared).await;
    let restored = Instant::now();
    report(&target, wire::Side::Target, wire::Milestone::Restored).await;
    // The target learns of the commit through its session.
    let commit = async {
        target.until(|assignment| assignment.tasks.len() == 1).await;
        restored.elapsed()
    };
    let told = followers.iter_mut().map(async |follower| {
        follower.until(task, Some(underlay(2))).await;
        restored.elapsed()
    });
    let (commit, told) = futures::join!(commit, join_all(told));
    println!("the target learned of the commit after {commit:?}, subscribers after {told:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_is_followed_from_before_its_task_to_after_its_end() {
    let lab = Lab::start();
    let agent = FakeAgent::attach(&lab, "node-1").await;
    let node: Ipv4Addr = agent.welcome.overlay_ip.parse().unwrap();
    // Addresses are allocated sequentially.
    let task = Ipv4Addr::from(u32::from(node) + 1);
    let follower = lab.follower().await;
    let mut follower =
        Follower::begin(&lab, follower, "dray://node/node-9", follow([task, node])).await.unwrap();
    follower.until(node, Some(underlay(1))).await;
    follower.until(task, None).await;
    let mut workloads = WorkloadsClient::new(lab.admin(lab.leader().await));
    workloads.apply(workload("redis", 1)).await.unwrap();
    follower.until(task, Some(underlay(1))).await;

    drop(agent);
    let moved = wire::Hello { underlay_ip: underlay(5).to_string(), ..hello("node-1") };
    let mut agent = FakeAgent::attach_with(&lab, moved).await;
    follower.until(node, Some(underlay(5))).await;
    follower.until(task, Some(underlay(5))).await;

    workloads
        .delete(wire::DeleteWorkloadRequest { name: "redis".into(), ..Default::default() })
        .await
        .unwrap();
    agent.until(|assignment| assignment.tasks.values().all(|task| task.desired == Desired::Stop)).await;
    let stopped = wire::TaskReport {
        task: "redis-0".into(),
        epoch: 1,
        phase: wire::TaskPhase::Stopped.into(),
        since_ms: 1,
        ..Default::default()
    };
    agent.say(Message::Report(wire::Report { tasks: vec![stopped], ..Default::default() })).await;
    follower.until(task, None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_nodes_are_told_where_addresses_are() {
    let lab = Lab::start();
    let leader = lab.leader().await;
    for holder in ["dray://user/admin", "dray://scheduler/1"] {
        let refused = Follower::begin(&lab, leader, holder, follow([FREE])).await.err().unwrap();
        assert_eq!(refused.code(), Code::PermissionDenied, "{holder}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_knows_no_leader_sends_nodes_to_others_unless_there_are_none() {
    let mut lab = Lab::start();
    let last = lab.follower().await;
    let mut follower = Follower::begin(&lab, last, "dray://node/node-1", follow([FREE])).await.unwrap();
    follower.until(FREE, None).await;
    for id in lab.ids().into_iter().filter(|id| *id != last) {
        lab.kill(id);
    }
    let ended = timeout(PATIENCE, follower.hear.message()).await.expect("the stream should end");
    assert_eq!(ended.unwrap_err().code(), Code::Unavailable);
    let refused = Follower::begin(&lab, last, "dray://node/node-1", follow([FREE])).await.err().unwrap();
    assert_eq!(refused.code(), Code::Unavailable);
    let wish = Wish { accept_old: true, ..follow([FREE]) };
    let mut follower = Follower::begin(&lab, last, "dray://node/node-1", wish).await.unwrap();
    follower.until(FREE, None).await;
}
