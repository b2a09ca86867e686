//! Schedulers are added, removed and moved while the cluster runs.

use std::fs;
use std::time::Duration;

use dray_proto::internal::raft_service_client::RaftServiceClient;
use dray_proto::status::Reason;
use dray_proto::{internal, v1 as wire};
use futures::stream;
use tokio_stream::StreamExt as _;
use wire::cluster_service_client::ClusterServiceClient;
use wire::user_service_client::UserServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::lab::{
    TEST_TIMEOUT, TestCluster, assert_refused, free_address, list, until, workload, workload_names,
};
use crate::operator_errors::copy;

async fn apply(lab: &TestCluster, through: u64, name: &str) {
    WorkloadServiceClient::new(lab.admin(through)).put_workload(workload(name, 0)).await.unwrap();
}

#[track_caller]
#[tokio::test(flavor = "multi_thread")]
async fn every_scheduler_is_replaced_without_a_failed_write() {
    let mut lab = TestCluster::start();
    let mut names = Vec::new();
    for new in 4..=6 {
        lab.add_machine(new);
        let leader = lab.leader().await;
        lab.join(new, leader).await;

        // The leader leaves if it is one of the first three.
        let old =
            lab.running().into_iter().filter(|id| *id <= 3).max_by_key(|id| *id == leader).unwrap();
        let batch: Vec<_> = (0..20).map(|number| format!("w{new}-{number:02}")).collect();
        let write = async {
            for name in &batch {
                apply(&lab, new, name).await;
            }
        };
        assert_eq!(tokio::join!(lab.remove(old, new), write).0.unwrap().voters, 3);
        assert_eq!(lab.wait_for_exit(old).await, Some(3));

        names.extend(batch);
    }

    for id in [4, 5, 6] {
        lab.kill(id);
    }

    for id in [4, 5] {
        lab.run(id);
    }

    assert_eq!(workload_names(lab.admin(lab.leader().await)).await, names);
    assert_eq!(lab.status(4).await.removed_schedulers, [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_ends_an_open_raft_stream() {
    let mut lab = TestCluster::start();
    lab.kill(3);
    let mut client = RaftServiceClient::new(lab.channel_as("dray://scheduler/3", 1));
    let frames = stream::repeat(internal::RaftFrame { message: vec![1].into() })
        .throttle(Duration::from_millis(10));
    let remove = async {
        apply(&lab, 1, "meanwhile").await;
        lab.remove(3, 1).await.unwrap();
    };
    let (sent, ()) = tokio::join!(tokio::time::timeout(TEST_TIMEOUT, client.send(frames)), remove);
    assert_refused(sent.unwrap(), Reason::SchedulerRemoved, "was removed");
}

/// Scheduler 3 is removed through itself, and then its heir through another.
#[tokio::test(flavor = "multi_thread")]
async fn audit_log_outlives_its_schedulers() {
    let mut lab = TestCluster::start();
    lab.leader().await;
    for id in 1..=3 {
        apply(&lab, id, &format!("through-{id}")).await;
    }

    for (old, through) in [(3, 3), (1, 2)] {
        lab.remove(old, through).await.unwrap();
        lab.kill(old);
    }

    let request = wire::ExportAuditLogRequest::default();
    let export = UserServiceClient::new(lab.admin(2)).export_audit_log(request).await;
    let entries: Vec<_> = export.unwrap().into_inner().map(Result::unwrap).collect().await;
    let calls: Vec<_> = entries
        .iter()
        .filter(|entry| entry.error.is_empty())
        .filter(|entry| ["PutWorkload", "RemoveScheduler"].contains(&entry.call.as_str()))
        .map(|entry| format!("{} {}", entry.scheduler, entry.call))
        .collect();
    let removals = ["3 RemoveScheduler", "2 RemoveScheduler"];
    assert_eq!(
        calls,
        [&["1 PutWorkload", "2 PutWorkload", "3 PutWorkload"][..], &removals].concat()
    );
}

/// Scheduler 2 comes back with the data of a later cluster, which has removed its own scheduler 1.
#[tokio::test(flavor = "multi_thread")]
async fn removal_from_another_cluster_stops_no_scheduler() {
    let mut lab = TestCluster::start();
    for id in 1..=3 {
        lab.kill(id);
        fs::rename(lab.data_dir(id), lab.path(&format!("first-{id}"))).unwrap();
        fs::create_dir(lab.data_dir(id)).unwrap();
    }

    let mut lab = lab.started();
    lab.remove(1, 2).await.unwrap();
    lab.wait_for_exit(1).await;
    lab.kill(3);

    for id in [1, 3] {
        copy(&lab.path(&format!("first-{id}")), &lab.data_dir(id));
        lab.run(id);
    }

    // Longer than two announcements take.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    apply(&lab, 1, "alive").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_changes_are_refused() {
    let mut lab = TestCluster::start();
    lab.kill(3);
    assert_refused(lab.remove(2, 1).await, Reason::MembershipRefused, "would lose the quorum");
    assert_refused(lab.remove(7, 1).await, Reason::NotFound, "scheduler 7 not found");
    assert_refused(lab.add(3, 1).await, Reason::SchedulerUnreachable, "refused");

    fs::remove_dir_all(lab.data_dir(3)).unwrap();
    fs::create_dir(lab.data_dir(3)).unwrap();
    lab.run(3);
    lab.status(3).await;
    assert_refused(lab.add(3, 1).await, Reason::MembershipRefused, "unused ID, such as 4");
    assert_refused(lab.remove(2, 1).await, Reason::MembershipRefused, "would lose the quorum");
    lab.remove(3, 1).await.unwrap();
    assert_refused(lab.add(3, 1).await, Reason::MembershipRefused, "IDs are never reused");
    assert_refused(
        lab.bootstrap(3).await,
        Reason::BootstrapRefused,
        "has contacted this scheduler",
    );
    let force = wire::BootstrapClusterRequest { force: true, validate_only: false };
    ClusterServiceClient::new(lab.root(3)).bootstrap_cluster(force).await.unwrap();
    assert_refused(lab.add(3, 1).await, Reason::MembershipRefused, "belongs to cluster");

    assert_eq!(lab.remove(2, 2).await.unwrap().voters, 1);
    assert_refused(lab.remove(1, 1).await, Reason::MembershipRefused, "the only voting scheduler");
    // The survivor must not need the removed voter to learn that the removal was committed.
    for id in [1, 2] {
        lab.kill(id);
    }
    lab.run(1);
    lab.status(1).await;
    apply(&lab, 1, "alone").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduler_that_missed_all_changes_catches_up() {
    let mut lab = TestCluster::start();
    lab.kill(3);
    for (new, old) in [(4, 1), (5, 2)] {
        lab.add_machine(new);
        lab.join(new, 2).await;
        lab.remove(old, new).await.unwrap();
        lab.wait_for_exit(old).await;
    }

    apply(&lab, 4, "missed").await;
    lab.run(3);
    lab.status(3).await;

    assert_eq!(workload_names(lab.admin(3)).await, ["missed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn schedulers_change_their_addresses() {
    let mut lab = TestCluster::start();
    lab.kill(1);
    lab.change_address(1);
    lab.run(1);
    lab.status(1).await;
    apply(&lab, 1, "one-moved").await;

    for id in 1..=3 {
        lab.kill(id);
        lab.change_address(id);
    }

    for id in 1..=3 {
        lab.run(id);
        lab.status(id).await;
    }

    lab.add(2, 1).await.unwrap();
    lab.add(3, 1).await.unwrap();
    until("all addresses to be in the log", || async {
        let events = list::<wire::Event>(lab.admin(3)).await.ok()?;
        let is_logged = |address: &std::net::SocketAddr| {
            events.iter().any(|e| e.message.ends_with(&address.to_string()))
        };
        lab.addresses.values().all(is_logged).then_some(())
    })
    .await;

    for id in 1..=3 {
        lab.kill(id);
    }

    for id in 2..=3 {
        lab.run(id);
    }

    assert_eq!(workload_names(lab.admin(lab.leader().await)).await, ["one-moved"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn cloned_scheduler_refuses_to_start() {
    let mut lab = TestCluster::start();
    let original = fs::read_to_string(lab.path("2.toml")).unwrap();
    lab.addresses.insert(4, free_address());

    let clone = original.replace("data-2", "data-4").replace("api-2", "api-4");
    let clone = clone.replace(&lab.addresses[&2].to_string(), &lab.addresses[&4].to_string());
    fs::write(lab.path("4.toml"), clone).unwrap();
    apply(&lab, 2, "persisted").await;
    copy(&lab.data_dir(2), &lab.data_dir(4));
    lab.run(4);
    assert_eq!(lab.wait_for_exit(4).await, Some(1));
    lab.kill(2);
    lab.run(4);
    assert_eq!(lab.wait_for_exit(4).await, Some(1));

    assert_eq!(lab.log(4).matches("scheduler 2 already runs at").count(), 2);
}
