//! Tests that unauthenticated clients and malicious nodes can't exhaust a scheduler's resources.

use dray_model::assignment::{ImageReport, TaskReport};
use dray_model::{Epoch, TaskPhase};
use dray_pki::accept::HANDSHAKES_PER_ADDRESS;
use dray_proto::messages::{AgentMessage, Report};
use dray_proto::{internal, v1 as wire};
use futures::FutureExt;
use internal::raft_service_client::RaftServiceClient;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;
use wire::workload_service_client::WorkloadServiceClient;

use crate::agent::FakeAgent;
use crate::lab::{TEST_TIMEOUT, TestCluster, get, list, until, workload};

#[tokio::test(flavor = "multi_thread")]
async fn large_proposal_from_node_is_rejected_unread() {
    let lab = TestCluster::start();
    let leader = lab.leader().await;
    let before = lab.peak_memory_kib(leader);
    let mut client = RaftServiceClient::new(lab.channel_as("dray://node/node-1", leader));
    let refused = client
        .submit(internal::SubmitRequest { commands: vec![vec![1; 64 << 20].into()] })
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");

    // The HTTP/2 flow control window lets a client send 8 MiB before the server reads anything.
    let grown = lab.peak_memory_kib(leader).saturating_sub(before);
    assert!(grown < 16 << 10, "the scheduler's peak memory grew by {grown} KiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_do_not_lock_out_nodes() {
    let lab = TestCluster::start();
    let address = lab.addresses[&lab.leader().await];
    let mut silent = Vec::new();
    for _ in 0..=HANDSHAKES_PER_ADDRESS {
        silent.push(TcpStream::connect(address).await.unwrap());
    }

    timeout(TEST_TIMEOUT, silent.remove(0).read_u8()).await.unwrap().unwrap_err();
    let newest = silent.last_mut().unwrap();
    assert!(
        newest.read_u8().now_or_never().is_none(),
        "the oldest connection should be evicted, not the newest"
    );
    FakeAgent::attach(&lab, "node-1").await;

    for mut connection in silent {
        timeout(TEST_TIMEOUT, connection.read_u8()).await.unwrap().unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_reports_cannot_bloat_state() {
    let lab = TestCluster::start();
    let admin = lab.admin(lab.leader().await);
    let mut agent = FakeAgent::attach(&lab, "node-1").await;
    WorkloadServiceClient::new(admin.clone()).put_workload(workload("redis", 1)).await.unwrap();
    agent.heartbeat(1).await.unwrap();
    agent.until(|assignment| !assignment.tasks.is_empty()).await;

    let task = TaskReport {
        message: format!("first{}last", "ü".repeat(1 << 19)),
        ..TaskReport::new("redis-0".parse().unwrap(), Epoch(1), TaskPhase::Failed, 0)
    };

    let image = |nth| ImageReport {
        reference: format!("postgres:{nth}"),
        digest: "sha256:a".into(),
        size_bytes: 0,
        removed: false,
        volumes: Vec::new(),
    };

    let images = (0..10_000).map(image).collect();
    agent
        .send(AgentMessage::Report(Report { tasks: vec![task], images, ..Report::default() }))
        .await;

    let message = until("the report", || async {
        let task = get::<wire::Task>(admin.clone(), "redis-0").await.ok()?;
        Some(task.message).filter(|message| message.starts_with("first"))
    })
    .await;
    assert!(message.len() <= 4096 && message.ends_with("last"), "{} bytes", message.len());

    assert_eq!(list::<wire::Image>(admin).await.unwrap().len(), 1);
}
