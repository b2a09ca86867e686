//! Integration tests that run real scheduler processes with TLS and on-disk logs.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod access;
mod agent;
mod api;
mod calls;
mod compose;
mod coverage;
mod disasters;
mod endpoints;
mod lab;
mod largest;
mod limits;
mod membership;
mod migrations;
mod operator_errors;
mod recovery;
mod registries;
mod relays;
mod secrets;
mod sessions;
mod speed;
mod trust;
mod users;
mod viewers;

use dray_proto::status::{Reason, violations};
use dray_proto::v1 as wire;
use lab::{TestCluster, get, list, workload, workload_names};
use tonic::Code;
use wire::workload_service_client::WorkloadServiceClient;

#[tokio::test(flavor = "multi_thread")]
async fn write_via_follower_survives_leader_crash() {
    let mut lab = TestCluster::start();
    let follower = lab.follower().await;
    let mut client = WorkloadServiceClient::new(lab.admin(follower));
    let applied = client.put_workload(workload("redis", 2)).await.unwrap().into_inner();
    assert_eq!(applied.change(), wire::Change::Created);
    let again = client.put_workload(workload("redis", 2)).await.unwrap().into_inner();
    assert_eq!(again.change(), wire::Change::Unchanged);

    let leader = lab.leader().await;
    lab.kill(leader);
    let started = std::time::Instant::now();
    client.put_workload(workload("nginx", 1)).await.unwrap();
    println!("next write succeeded {:?} after the leader was killed", started.elapsed());
    assert_eq!(workload_names(lab.admin(follower)).await, ["nginx", "redis"]);
    lab.run(leader);
    lab::until("the old leader", || async { list::<wire::Node>(lab.admin(leader)).await.ok() })
        .await;
    assert_eq!(workload_names(lab.admin(leader)).await, ["nginx", "redis"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_full_crash() {
    let mut lab = TestCluster::start();
    let leader = lab.leader().await;
    let mut client = WorkloadServiceClient::new(lab.admin(leader));
    let mut expected = Vec::new();
    for n in 0..20 {
        client.put_workload(workload(&format!("w{n:02}"), 1)).await.unwrap();
        expected.push(format!("w{n:02}"));
    }

    for id in lab.ids() {
        lab.kill(id);
    }

    for id in lab.ids() {
        lab.run(id);
    }

    let leader = lab.leader().await;
    assert_eq!(workload_names(lab.admin(leader)).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_and_dry_run_requests_change_nothing() {
    let lab = TestCluster::start();
    let leader = lab.leader().await;
    let mut client = WorkloadServiceClient::new(lab.admin(leader));
    let refused = client.put_workload(workload("redis", 1_000_000)).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(violations(&refused)[0].field, "spec.replicas");

    let dry_run = wire::PutWorkloadRequest { validate_only: true, ..workload("redis", 1) };
    let dry_run = client.put_workload(dry_run).await.unwrap().into_inner();
    assert_eq!(dry_run.change(), wire::Change::Created);
    let unknown = get::<wire::Workload>(lab.admin(leader), "redis").await.unwrap_err();
    assert_eq!((unknown.code(), Reason::of(&unknown)), (Code::NotFound, Some(Reason::NotFound)));
}
