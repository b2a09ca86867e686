//! Tests of lagging followers, log compaction and corruption, and watches across a compaction.

use dray_api::Object;
use dray_client::Channel;
use dray_proto::status::Reason;
use dray_proto::v1 as wire;
use tokio_stream::StreamExt;
use tonic::Code;
use wire::cluster_service_client::ClusterServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::lab::{TestCluster, get, labeled, until, workload};

/// Writes more log entries than are retained behind a snapshot.
async fn write_many_entries(channel: Channel) {
    let writers = (0..32).map(|writer| {
        let mut client = WorkloadServiceClient::new(channel.clone());
        tokio::spawn(async move {
            for n in 0..100 {
                client
                    .put_workload(labeled(&format!("w{writer}"), "n", &n.to_string()))
                    .await
                    .unwrap();
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
}

async fn applied(lab: &TestCluster, at: u64, id: u64) -> u64 {
    let status = ClusterServiceClient::new(lab.admin(at))
        .get_cluster(wire::GetClusterRequest {})
        .await
        .unwrap();
    status.into_inner().schedulers.iter().find(|scheduler| scheduler.id == id).unwrap().applied
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_follower_catches_up_from_snapshot() {
    let mut lab = TestCluster::start();
    let leader = lab.leader().await;
    let late = lab.follower().await;
    lab.kill(late);
    write_many_entries(lab.admin(leader)).await;

    assert!(
        lab.data_dir(leader)
            .read_dir()
            .unwrap()
            .any(|file| { file.unwrap().file_name().to_string_lossy().starts_with("snapshot-") })
    );

    lab.run(late);
    until("the lagging follower to catch up", || async {
        let ahead = applied(&lab, leader, leader).await;
        let behind = applied(&lab, leader, late).await;
        (behind >= ahead).then_some(())
    })
    .await;

    let mut client = WorkloadServiceClient::new(lab.admin(late));
    let last = get::<wire::Workload>(lab.admin(late), "w31").await.unwrap();
    assert_eq!(last.metadata().labels["n"], "99");

    // After a snapshot, the follower has the state but not the changes that led to it.
    let request = wire::WatchWorkloadsRequest { after_index: 2, ..Default::default() };
    let mut watch = client.watch_workloads(request).await.unwrap().into_inner();
    let compacted = watch.next().await.unwrap().unwrap_err();
    assert_eq!(
        (compacted.code(), Reason::of(&compacted)),
        (Code::OutOfRange, Some(Reason::Compacted))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_log_is_rejected_with_reason() {
    let mut lab = TestCluster::start();
    let leader = lab.leader().await;
    let mut client = WorkloadServiceClient::new(lab.admin(leader));
    for n in 0..5 {
        client.put_workload(workload(&format!("w{n}"), 0)).await.unwrap();
    }

    lab.kill(leader);
    let path = lab.data_dir(leader).join("raft.log");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[40] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    lab.run(leader);
    until("the corruption to be logged", || async {
        lab.log(leader).contains("is corrupt at byte").then_some(())
    })
    .await;

    let other = lab.leader().await;
    assert_eq!(
        crate::lab::workload_names(lab.admin(other)).await.len(),
        5,
        "the other schedulers should keep serving"
    );
}
