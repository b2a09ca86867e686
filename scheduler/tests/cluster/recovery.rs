//! Tests of lagging followers, log compaction and corruption, and watches across a compaction.

use crate::lab::{TestCluster, until, workload};
use dray_proto::status::details;
use dray_proto::v1 as wire;
use tokio_stream::StreamExt;
use tonic::Code;
use tonic::transport::Channel;
use wire::cluster_client::ClusterClient;
use wire::workloads_client::WorkloadsClient;

/// Writes more log entries than are retained behind a snapshot.
async fn write_many_entries(channel: Channel) {
    let writers = (0..32).map(|writer| {
        let mut client = WorkloadsClient::new(channel.clone());
        tokio::spawn(async move {
            for n in 0..100 {
                let name = format!("w{writer}");
                let mut request = workload(&name, 0);
                request.labels.insert("n".into(), n.to_string());
                client.apply(request).await.unwrap();
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
}

async fn applied(lab: &TestCluster, at: u64, id: u64) -> u64 {
    let status = ClusterClient::new(lab.admin(at)).status(wire::StatusRequest {}).await.unwrap();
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
        let (ahead, behind) = (applied(&lab, leader, leader).await, applied(&lab, leader, late).await);
        (behind >= ahead).then_some(())
    })
    .await;
    let mut client = WorkloadsClient::new(lab.admin(late));
    let last = client.get(wire::GetRequest { name: "w31".into() }).await.unwrap().into_inner();
    assert_eq!(last.labels["n"], "99");
    // After a snapshot, the follower has the state but not the changes that led to it.
    let request = wire::WatchRequest { after_index: 2, ..Default::default() };
    let mut watch = client.watch(request).await.unwrap().into_inner();
    let compacted = watch.next().await.unwrap().unwrap_err();
    assert_eq!((compacted.code(), details(&compacted).reason.as_str()), (Code::OutOfRange, "Compacted"));
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_log_is_rejected_with_reason() {
    let mut lab = TestCluster::start();
    let leader = lab.leader().await;
    let mut client = WorkloadsClient::new(lab.admin(leader));
    for n in 0..5 {
        client.apply(workload(&format!("w{n}"), 0)).await.unwrap();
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
