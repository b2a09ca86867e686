//! Tests of backups, restores and the recovery of a lost quorum.

use std::fs;

use dray_model::{ClusterId, LogPosition};
use dray_pki::authority::ClusterKey;
use dray_proto::messages::Hello;
use dray_proto::status::Reason;
use dray_proto::v1 as wire;
use futures::TryStreamExt;
use tonic::{Response, Status};
use wire::cluster_service_client::ClusterServiceClient;
use wire::restore_cluster_request::Message;

use crate::agent::{FakeAgent, hello};
use crate::lab::{TestCluster, assert_refused, until, workload_names};
use crate::operator_errors::{apply, wipe};

async fn back_up(lab: &TestCluster, id: u64) -> Vec<u8> {
    let chunks = ClusterServiceClient::new(lab.admin(id))
        .backup_cluster(wire::BackupClusterRequest {})
        .await;
    chunks.unwrap().into_inner().map_ok(|chunk| chunk.data.to_vec()).try_concat().await.unwrap()
}

async fn restore(
    lab: &TestCluster,
    id: u64,
    file: &[u8],
) -> Result<wire::RestoreClusterResponse, Status> {
    lab.status(id).await;
    let messages = [Message::Start(Default::default()), Message::Chunk(file.to_vec().into())];
    let requests = messages.map(|message| wire::RestoreClusterRequest { message: Some(message) });
    ClusterServiceClient::new(lab.root(id))
        .restore_cluster(tokio_stream::iter(requests))
        .await
        .map(Response::into_inner)
}

async fn recover(lab: &TestCluster, id: u64) -> Result<wire::RecoverClusterResponse, Status> {
    let request = wire::RecoverClusterRequest::default();
    ClusterServiceClient::new(lab.admin(id))
        .recover_cluster(request)
        .await
        .map(Response::into_inner)
}

async fn resume(lab: &TestCluster, id: u64, ignore_missing_nodes: bool) -> Result<(), Status> {
    let request = wire::ResumeClusterRequest { ignore_missing_nodes, ..Default::default() };
    ClusterServiceClient::new(lab.admin(id)).resume_cluster(request).await.map(drop)
}

#[track_caller]
#[tokio::test(flavor = "multi_thread")]
async fn backup_is_restored_only_where_that_is_safe() {
    let mut lab = TestCluster::prepare(2, 500).started();
    apply(&lab, "kept").await;
    let position = FakeAgent::attach(&lab, "node-1").await.welcome.position.unwrap();
    let file = back_up(&lab, 2).await;
    assert_refused(restore(&lab, 1, &file).await, Reason::RecoveryRefused, "would overwrite");

    lab.kill(1);
    wipe(&lab.data_dir(1));
    lab.run(1);
    assert_refused(
        restore(&lab, 1, &file).await,
        Reason::RecoveryRefused,
        "still has the cluster's data",
    );

    lab.kill(2);
    assert_refused(
        restore(&lab, 1, &file[..file.len() - 1]).await,
        Reason::BackupUnusable,
        "damaged",
    );

    let (summary, _) = lab.key.open_backup(&mut file.clone()).unwrap();
    let foreign = ClusterKey::generate().unwrap().seal_backup(summary, Vec::new()).unwrap();
    assert_refused(restore(&lab, 1, &foreign).await, Reason::BackupUnusable, "another key");

    let connect = async |seen| {
        let hello = Hello { seen: Some(seen), ..hello("node-1") };
        assert!(FakeAgent::attach_as(&lab, 1, "dray://node/node-1", hello).await.is_err());
    };
    connect(LogPosition { cluster: ClusterId(7), ..position }).await;

    assert_refused(
        restore(&lab, 1, &file).await,
        Reason::BackupUnusable,
        "belongs to cluster 0000000000000007",
    );

    connect(position).await;
    assert_eq!(restore(&lab, 1, &file).await.unwrap().removed_schedulers, [2]);

    // The restore is durable, and so is its hold.
    lab.kill(1);
    lab.run(1);
    assert_eq!(lab.status(1).await.hold.unwrap().missing_nodes, ["node-1"]);
    assert_refused(resume(&lab, 1, false).await, Reason::NodesMissing, "node-1");
    resume(&lab, 1, true).await.unwrap();

    assert_eq!(workload_names(lab.admin(1)).await, ["kept"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn survivor_recovers_and_shuts_out_the_old_voters() {
    let mut lab = TestCluster::prepare(5, 500).started();
    assert_refused(recover(&lab, 1).await, Reason::RecoveryRefused, "has its quorum");
    for id in [1, 2] {
        lab.kill(id);
    }

    // With three of five, every voter has the entry before it is acknowledged.
    apply(&lab, "acknowledged").await;
    for id in [3, 4, 5] {
        lab.kill(id);
    }

    for id in [1, 3] {
        lab.run(id);
    }

    lab.status(3).await;
    lab.status(1).await;
    assert_refused(recover(&lab, 1).await, Reason::RecoveryRefused, "scheduler 3 has newer data");
    assert!(!back_up(&lab, 3).await.is_empty(), "a backup needs no quorum");

    assert_eq!(recover(&lab, 3).await.unwrap().removed_schedulers, [1, 2, 4, 5]);
    for id in [2, 4, 5] {
        lab.run(id);
    }

    for id in [1, 2, 4, 5] {
        assert_eq!(lab.wait_for_exit(id).await, Some(3));
    }

    resume(&lab, 3, false).await.unwrap();
    lab.add_machine(6);
    lab.join(6, 3).await;

    assert_eq!(workload_names(lab.admin(6)).await, ["acknowledged"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_backups_are_rotated_and_failures_are_shown() {
    let mut lab = TestCluster::prepare(1, 500).started();
    let config = lab.path("1.toml");
    let dir = lab.data_dir(1).join("backups");
    lab.kill(1);

    fs::write(
        &config,
        fs::read_to_string(&config).unwrap()
            + "\n[state_backup]\ninterval = \"1s\"\nkeep = 2\ncopy_command = 'cp $DRAY_BACKUP copy'\n",
    )
    .unwrap();

    fs::write(&dir, "not a directory").unwrap();
    lab.run(1);
    let error = || async { lab.status(1).await.schedulers.remove(0).backup_error };
    until("the failure", || async { error().await.contains("failed to list").then_some(()) }).await;

    fs::remove_file(&dir).unwrap();
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("other.backup"), "").unwrap();
    until("three backups", || async {
        (lab.log(1).matches("backed up").count() >= 3).then_some(())
    })
    .await;
    assert_eq!(error().await, "");

    let files = || dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<_>>();
    let kept =
        until("the rotation", || async { Some(files()).filter(|files| files.len() == 3) }).await;
    assert!(kept.contains(&dir.join("other.backup")));
    assert!(lab.data_dir(1).join("copy").exists());
    let newest = kept.iter().filter(|path| !path.ends_with("other.backup")).max().unwrap();
    lab.key.open_backup(&mut fs::read(newest).unwrap()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_scheduler_takes_no_orders_from_the_network() {
    let mut lab = TestCluster::prepare(1, 500);
    lab.run(1);
    lab.status(1).await;

    let request = wire::BootstrapClusterRequest::default();
    let refused = ClusterServiceClient::new(lab.admin(1)).bootstrap_cluster(request).await;
    assert_refused(refused, Reason::PermissionDenied, "as root on its machine");
    lab.bootstrap(1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduler_exits_if_its_listener_is_destroyed() {
    let (mut lab, _) = TestCluster::start_single().await;
    let address = lab.status(1).await.schedulers.remove(0).address;
    std::process::Command::new("ss")
        .args(["--kill", "--tcp", "--listening", "src", &address])
        .output()
        .unwrap();

    assert_eq!(lab.wait_for_exit(1).await, Some(1));
}
