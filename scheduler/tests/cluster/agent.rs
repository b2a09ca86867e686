//! A fake node agent that speaks the session protocol but runs no containers.

use std::net::Ipv4Addr;

use dray_client::Channel;
use dray_model::assignment::{Assignment, AssignmentDiff};
use dray_proto::rpc::Streaming;
use dray_proto::{internal, v1 as wire};
use dray_scheduler_core::codec::encode_command;
use dray_scheduler_core::command::ImportedImage;
use dray_scheduler_core::{Command, Op};
use internal::agent_message::Message as ToScheduler;
use internal::raft_service_client::RaftServiceClient;
use internal::scheduler_message::Message as FromScheduler;
use internal::session_service_client::SessionServiceClient;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::lab::{TEST_TIMEOUT, TestCluster};

/// A fake agent with an open session. Runs no containers.
pub(crate) struct FakeAgent {
    outgoing: mpsc::Sender<internal::AgentMessage>,
    incoming: Streaming<internal::SchedulerMessage>,
    pub(crate) welcome: internal::Welcome,
    pub(crate) assignment: Assignment,
}

/// Returns the underlay IP address (the tunnel endpoint) of the node with this number.
pub(crate) fn underlay(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, node)
}

/// Builds the `Hello` message of node `name`. The name must end in the node's number.
pub(crate) fn hello(name: &str) -> internal::Hello {
    let number = name.rsplit('-').next().and_then(|number| number.parse().ok());
    internal::Hello {
        name: name.into(),
        boot_id: "boot".into(),
        capacity: Some(wire::ResourceAmounts {
            cpu_millis: 4_000,
            memory_bytes: 4 << 30,
            pids: 10_000,
            disk_bytes: 0,
        }),
        peer_address: format!("127.0.1.{}:7100", number.unwrap_or_default()),
        underlay_ip: underlay(number.unwrap_or_default()).to_string(),
        capabilities: Some(wire::NodeCapabilities { criu: "4.2.1".into(), ..Default::default() }),
        protocol: dray_proto::version::AGENT_PROTOCOL,
        oldest_protocol: dray_proto::version::AGENT_PROTOCOL,
        ..Default::default()
    }
}

impl FakeAgent {
    /// Attaches to a scheduler with a certificate for the URI `holder`, and sends `hello`.
    pub(crate) async fn attach_as(
        lab: &TestCluster,
        scheduler: u64,
        holder: &str,
        hello: internal::Hello,
    ) -> Result<FakeAgent, Status> {
        FakeAgent::attach_over(lab.channel_as(holder, scheduler), hello).await
    }

    pub(crate) async fn attach_over(
        channel: Channel,
        hello: internal::Hello,
    ) -> Result<FakeAgent, Status> {
        let (outgoing, outgoing_rx) = mpsc::channel(16);
        outgoing
            .send(internal::AgentMessage { message: Some(ToScheduler::Hello(hello)) })
            .await
            .unwrap();

        let mut client = SessionServiceClient::new(channel)
            .max_decoding_message_size(dray_model::limits::STATE_MESSAGE_BYTES_MAX);
        let incoming = client.attach(ReceiverStream::new(outgoing_rx)).await?.into_inner();
        let mut agent = FakeAgent {
            outgoing,
            incoming,
            welcome: Default::default(),
            assignment: Default::default(),
        };
        match agent.next().await? {
            FromScheduler::Welcome(welcome) => agent.welcome = welcome,
            other => panic!("expected Welcome, got {other:?}"),
        }

        match agent.next().await? {
            FromScheduler::Full(full) => agent.assignment = full.try_into().unwrap(),
            other => panic!("expected the full assignment, got {other:?}"),
        }

        Ok(agent)
    }

    /// Attaches a node to the leader.
    pub(crate) async fn attach(lab: &TestCluster, name: &str) -> FakeAgent {
        FakeAgent::attach_with(lab, hello(name)).await
    }

    /// Attaches a node to the leader with a custom `hello`.
    pub(crate) async fn attach_with(lab: &TestCluster, hello: internal::Hello) -> FakeAgent {
        let leader = lab.leader().await;
        let name = hello.name.clone();
        let holder = format!("dray://node/{name}");
        let agent = FakeAgent::attach_as(lab, leader, &holder, hello).await.unwrap();
        import_image(lab, leader, &name).await;
        agent
    }

    pub(crate) async fn send(&self, message: ToScheduler) {
        // A closed session is reported by the next receive.
        let _ = self.outgoing.send(internal::AgentMessage { message: Some(message) }).await;
    }

    /// Receives the next message from the scheduler.
    pub(crate) async fn next(&mut self) -> Result<FromScheduler, Status> {
        let next = timeout(TEST_TIMEOUT, self.incoming.message())
            .await
            .expect("timed out waiting for a scheduler message")?;
        Ok(next.ok_or_else(|| Status::unknown("the session ended"))?.message.unwrap())
    }

    /// Applies incoming diffs until the assignment satisfies `wish`.
    pub(crate) async fn until(&mut self, condition: impl Fn(&Assignment) -> bool) {
        while !condition(&self.assignment) {
            if let FromScheduler::Diff(diff) = self.next().await.unwrap() {
                self.assignment.apply(AssignmentDiff::try_from(diff).unwrap()).unwrap();
            }
        }
    }

    /// Sends a heartbeat and waits for its acknowledgement.
    pub(crate) async fn heartbeat(&mut self, sequence: u64) -> Result<(), Status> {
        let generation = self.assignment.generation;
        self.send(ToScheduler::Heartbeat(internal::Heartbeat {
            sequence,
            generation,
            is_unanswered: false,
        }))
        .await;

        loop {
            match self.next().await? {
                FromScheduler::HeartbeatAck(ack) if ack.sequence >= sequence => return Ok(()),
                FromScheduler::Diff(diff) => {
                    self.assignment.apply(AssignmentDiff::try_from(diff).unwrap()).unwrap()
                }
                FromScheduler::HeartbeatAck(_)
                | FromScheduler::Welcome(_)
                | FromScheduler::Full(_)
                | FromScheduler::Renewal(_)
                | FromScheduler::CatalogConfirmed(_)
                | FromScheduler::Histories(_) => {}
            }
        }
    }

    /// Reports all assigned tasks as running.
    pub(crate) async fn report_running(&self) {
        let tasks = self.assignment.tasks.values().map(|task| internal::TaskReport {
            task: task.task.to_string(),
            epoch: task.epoch.0,
            phase: wire::TaskPhase::Running.into(),
            since_ms: 1,
            ..Default::default()
        });
        let report = internal::Report { tasks: tasks.collect(), ..Default::default() };
        self.send(ToScheduler::Report(report)).await;
    }
}

/// Proposes the command that records that `node` has imported the image used by
/// [`crate::lab::workload`].
async fn import_image(lab: &TestCluster, leader: u64, node: &str) {
    let digest = format!("sha256:{}", "0".repeat(64));
    let op = Op::ImportImage(ImportedImage {
        node: node.parse().unwrap(),
        reference: "redis:7".into(),
        digest,
        size_bytes: 1,
        charge: None,
    });
    let command = encode_command(&Command::new(0, op)).unwrap().into();

    let mut raft = RaftServiceClient::new(lab.channel_as("dray://scheduler/1", leader));
    let response = raft
        .submit(internal::SubmitRequest { commands: vec![command] })
        .await
        .unwrap()
        .into_inner();
    assert!(response.index > 0, "{response:?}");
}
