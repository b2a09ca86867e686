//! Tests of authentication, authorization and the API's transports.

use crate::lab::{TestCluster, workload, workload_names};
use dray_proto::connect::ExpectedPeer;
use dray_proto::tls::{Credentials, Peer};
use dray_proto::v1 as wire;
use std::os::unix::fs::PermissionsExt;
use tokio_stream::StreamExt;
use tonic::Code;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use wire::raft_client::RaftClient;
use wire::workloads_client::WorkloadsClient;

#[tokio::test(flavor = "multi_thread")]
async fn user_api_rejects_non_users() {
    let lab = TestCluster::start();
    let leader = lab.leader().await;
    for holder in ["dray://node/node-1", "dray://scheduler/2"] {
        let mut client = WorkloadsClient::new(lab.channel_as(holder, leader));
        let refused = client.apply(workload("redis", 1)).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{holder}");
    }
    let mut nameless = WorkloadsClient::new(lab.channel_as("https://example.org", leader));
    let refused = nameless.list(wire::ListRequest::default()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    let stranger = TestCluster::prepare(1, 500);
    let files = stranger.certificate("dray://user/admin");
    let credentials = Credentials::load(&files).unwrap();
    let channel =
        credentials.channel_to(&lab.addresses[&leader].to_string(), ExpectedPeer::AnyScheduler).unwrap();
    let refused = WorkloadsClient::new(channel).list(wire::ListRequest::default()).await.unwrap_err();
    assert!(matches!(refused.code(), Code::Unavailable | Code::Unknown), "{refused}");
    assert!(workload_names(lab.admin(leader)).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_service_rejects_non_voters() {
    let lab = TestCluster::start();
    let leader = lab.leader().await;
    for holder in ["dray://node/node-1", "dray://user/admin", "dray://scheduler/9"] {
        let mut client = RaftClient::new(lab.channel_as(holder, leader));
        let refused = client.read_index(wire::ReadIndexRequest {}).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{holder}");
        let frame = tokio_stream::iter([wire::RaftFrame { message: vec![1].into() }]);
        assert_eq!(client.send(frame).await.unwrap_err().code(), Code::PermissionDenied, "{holder}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unix_socket_needs_no_certificate() {
    let lab = TestCluster::start();
    let leader = lab.leader().await;
    let path = lab.unix_socket(leader);
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let channel = Endpoint::from_shared(format!("unix:{}", path.display())).unwrap().connect().await.unwrap();
    WorkloadsClient::new(channel.clone()).apply(workload("redis", 1)).await.unwrap();
    let health = HealthClient::new(channel.clone()).check(HealthCheckRequest::default()).await.unwrap();
    assert_eq!(health.into_inner().status, 1);
    let mut raft = RaftClient::new(channel);
    assert_eq!(raft.read_index(wire::ReadIndexRequest {}).await.unwrap_err().code(), Code::Unimplemented);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_after_failover() {
    let mut lab = TestCluster::start();
    let leader = lab.leader().await;
    let mut client = WorkloadsClient::new(lab.admin(leader));
    client.apply(workload("a", 1)).await.unwrap();
    let mut watch = client.watch(wire::WatchRequest::default()).await.unwrap().into_inner();
    let mut index = 0;
    while index == 0 {
        let response = watch.next().await.unwrap().unwrap();
        if matches!(response.object, Some(wire::watch_response::Object::Synced(true))) {
            index = response.index;
        }
    }
    client.apply(workload("b", 1)).await.unwrap();
    lab.kill(leader);
    let follower = lab.leader().await;
    let mut client = WorkloadsClient::new(lab.admin(follower));
    client.apply(workload("c", 1)).await.unwrap();
    let request = wire::WatchRequest { after_index: index, ..Default::default() };
    let mut watch = client.watch(request).await.unwrap().into_inner();
    let mut seen = Vec::new();
    while !seen.contains(&"c".to_owned()) {
        let response = watch.next().await.unwrap().unwrap();
        assert!(response.index >= index, "the watch index went backwards");
        index = response.index;
        if let Some(wire::watch_response::Object::Workload(workload)) = response.object {
            seen.push(workload.name);
        }
    }
    assert!(seen.contains(&"b".to_owned()), "the watch skipped workload b: {seen:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn graceful_shutdown_transfers_leadership() {
    let mut lab = TestCluster::start();
    let leader = lab.leader().await;
    let follower = lab.follower().await;
    assert_eq!(lab.terminate(leader), Some(0));
    let started = std::time::Instant::now();
    WorkloadsClient::new(lab.admin(follower)).apply(workload("redis", 1)).await.unwrap();
    println!("write succeeded {:?} after graceful shutdown", started.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn channel_verifies_server_identity() {
    let lab = TestCluster::start();
    let leader = lab.leader().await;
    let credentials = Credentials::load(&lab.certificate("dray://user/admin")).unwrap();
    let address = lab.addresses[&leader].to_string();
    let list = async |expected_peer| {
        let channel = credentials.channel_to(&address, expected_peer).unwrap();
        WorkloadsClient::new(channel).list(wire::ListRequest::default()).await
    };
    list(ExpectedPeer::Exactly(Peer::Scheduler(leader))).await.unwrap();
    list(ExpectedPeer::AnyScheduler).await.unwrap();
    for other in [Peer::Scheduler(leader + 1), Peer::Node("node-1".parse().unwrap())] {
        let refused = list(ExpectedPeer::Exactly(other)).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_events_survive_full_restart() {
    let mut lab = TestCluster::start();
    let follower = lab.follower().await;
    for (user, replicas) in [("ann", 1), ("bob", 2)] {
        let channel = lab.channel_as(&format!("dray://user/{user}"), follower);
        WorkloadsClient::new(channel).apply(workload("redis", replicas)).await.unwrap();
    }
    lab.ids().into_iter().for_each(|id| lab.kill(id));
    lab.ids().into_iter().for_each(|id| lab.run(id));
    let mut client = wire::cluster_client::ClusterClient::new(lab.admin(lab.leader().await));
    let events = client.list_events(wire::ListRequest::default()).await.unwrap().into_inner().events;
    let events = events.iter().filter(|event| !event.by.is_empty());
    let audit_trail: Vec<_> = events.map(|event| format!("{} by {}", event.reason, event.by)).collect();
    assert_eq!(audit_trail, ["Created by ann", "Updated by bob"]);
}
