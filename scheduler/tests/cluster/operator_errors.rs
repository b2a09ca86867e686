//! Tests of operator errors: wiped disks and stale data directories. Each is rejected
//! with a specific error, and no acknowledged write is lost.

use std::fs;
use std::path::Path;
use std::time::Duration;

use dray_model::{ClusterId, LogPosition};
use dray_proto::messages::Hello;
use dray_proto::status::Reason;
use dray_proto::v1 as wire;
use wire::cluster_service_client::ClusterServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::agent::{FakeAgent, hello};
use crate::lab::{TestCluster, until, workload, workload_names};

pub(crate) fn wipe(dir: &Path) {
    fs::remove_dir_all(dir).unwrap();
    fs::create_dir(dir).unwrap();
}

pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    wipe(to);
    for file in from.read_dir().unwrap().map(Result::unwrap).filter(|file| file.path().is_file()) {
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

pub(crate) async fn apply(lab: &TestCluster, name: &str) {
    WorkloadServiceClient::new(lab.admin(lab.leader().await))
        .put_workload(workload(name, 0))
        .await
        .unwrap();
}

async fn wait_for_log(lab: &TestCluster, id: u64, text: &str, times: usize) {
    until(text, || async { (lab.log(id).matches(text).count() >= times).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_scheduler_cannot_vote() {
    let mut lab = TestCluster::start();
    let created = lab.bootstrap(2).await.unwrap();
    assert!(!created.created, "a second bootstrap changes nothing");
    lab.kill(1);
    apply(&lab, "acknowledged").await;
    for id in [2, 3] {
        lab.kill(id);
    }
    wipe(&lab.data_dir(2));
    for id in [1, 2] {
        lab.run(id);
    }
    wait_for_log(
        &lab,
        2,
        &format!("ignoring Raft messages from cluster {}", created.cluster_id),
        1,
    )
    .await;
    // Wait for several election timeouts.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(lab.status(1).await.schedulers.iter().all(|one| !one.leader));
    let refused = WorkloadServiceClient::new(lab.admin(2))
        .put_workload(workload("other", 0))
        .await
        .unwrap_err();
    assert_eq!(Reason::of(&refused), Some(Reason::NotBootstrapped));

    lab.run(3);
    let leader = lab.leader().await;
    assert_eq!(workload_names(lab.admin(leader)).await, ["acknowledged"]);

    // Follow the recovery procedure in docs/recovery.md.
    lab.remove(2, leader).await.unwrap();
    lab.add_machine(4);
    lab.join(4, leader).await;
    lab.kill(leader);
    apply(&lab, "later").await;
    assert_eq!(workload_names(lab.admin(4)).await, ["acknowledged", "later"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_with_stale_disk_is_quarantined() {
    let mut lab = TestCluster::start();
    let leader = lab.leader().await;
    let follower = lab.follower().await;
    copy(&lab.data_dir(follower), &lab.path("old"));

    for name in ["a", "b"] {
        // The follower responds only once it has the entry, and by then it has acknowledged the
        // previous one.
        WorkloadServiceClient::new(lab.admin(follower))
            .put_workload(workload(name, 0))
            .await
            .unwrap();
    }

    lab.kill(follower);
    copy(&lab.path("old"), &lab.data_dir(follower));
    for start in 1..=2 {
        lab.run(follower);
        wait_for_log(&lab, follower, "its data directory is an outdated copy", start).await;
        lab.kill(follower);
    }

    assert!(
        lab.data_dir(follower).join("quarantine").exists()
            && !lab.log(follower).contains("panicked")
    );

    assert_eq!(workload_names(lab.admin(leader)).await, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_ahead_of_log_holds_cluster_once_per_term() {
    let lab = TestCluster::start();
    let leader = lab.leader().await;
    let position = FakeAgent::attach(&lab, "node-1").await.welcome.position.unwrap();
    let claim = async |node: &str, seen| {
        let hello = Hello { seen: Some(seen), ..hello(node) };
        FakeAgent::attach_as(&lab, leader, &format!("dray://node/{node}"), hello)
            .await
            .err()
            .unwrap()
    };

    let ahead = LogPosition { index: position.index + 1_000, ..position };
    let foreign = claim("node-3", LogPosition { cluster: ClusterId(7), ..position }).await;
    assert!(
        foreign.message().contains("the node belongs to cluster 0000000000000007"),
        "{foreign}"
    );
    claim("node-1", ahead).await;
    assert_eq!(lab.status(leader).await.hold, None, "neither claim should put the cluster on hold");

    claim("node-2", ahead).await;
    assert_eq!(
        lab.status(leader).await.hold.unwrap().nodes,
        [("node-2".into(), ahead.index)].into()
    );

    let refused = WorkloadServiceClient::new(lab.admin(leader))
        .put_workload(workload("a", 0))
        .await
        .unwrap_err();
    assert_eq!(Reason::of(&refused), Some(Reason::ClusterOnHold));
    assert_eq!(Reason::of(&claim("node-1", position).await), Some(Reason::ClusterOnHold));

    ClusterServiceClient::new(lab.admin(leader))
        .resume_cluster(wire::ResumeClusterRequest {
            ignore_missing_nodes: true,
            ..Default::default()
        })
        .await
        .unwrap();

    claim("node-2", LogPosition { generation: 2, ..ahead }).await;
    let hello = Hello { seen: Some(ahead), ..hello("node-2") };
    assert_eq!(FakeAgent::attach_with(&lab, hello).await.welcome.position.unwrap().generation, 2);
}
