//! A fake node agent that speaks the session protocol but runs no containers.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use dray_client::Channel;
use dray_model::TaskPhase;
use dray_model::assignment::{Assignment, TaskReport};
use dray_model::node::{Capabilities, NodeInfo};
use dray_model::resources::ResourceAmounts;
use dray_proto::internal;
use dray_proto::messages::{AgentMessage, Heartbeat, Hello, Report, SchedulerMessage, Welcome};
use dray_proto::rpc::Streaming;
use dray_scheduler_core::codec::encode_command;
use dray_scheduler_core::command::ImportedImage;
use dray_scheduler_core::{Command, Op};
use internal::raft_service_client::RaftServiceClient;
use internal::session_service_client::SessionServiceClient;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::lab::{TEST_TIMEOUT, TestCluster};

/// Well below half of any test cluster's lease, after which a node is silent and gets no tasks.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// A fake agent with an open session. Runs no containers.
pub(crate) struct FakeAgent {
    outgoing: mpsc::Sender<AgentMessage>,
    incoming: Streaming<SchedulerMessage>,
    pub(crate) welcome: Welcome,
    pub(crate) assignment: Assignment,
}

/// Returns the underlay IP address (the tunnel endpoint) of the node with this number.
pub(crate) fn underlay(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, node)
}

/// Builds the `Hello` message of node `name`. The name must end in the node's number.
pub(crate) fn hello(name: &str) -> Hello {
    let number = name.rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or_default();
    let info = NodeInfo {
        boot_id: "boot".into(),
        labels: Default::default(),
        capacity: ResourceAmounts {
            cpu_millis: 4_000,
            memory_bytes: 4 << 30,
            pids: 10_000,
            disk_bytes: 0,
        },
        peer_address: ([127, 0, 1, number], 7100).into(),
        underlay_ip: underlay(number),
        capabilities: Capabilities { criu: "4.2.1".into(), ..Default::default() },
    };
    Hello::new(name.parse().unwrap(), info)
}

impl FakeAgent {
    /// Attaches to a scheduler with a certificate for the URI `holder`, and sends `hello`.
    pub(crate) async fn attach_as(
        lab: &TestCluster,
        scheduler: u64,
        holder: &str,
        hello: Hello,
    ) -> Result<FakeAgent, Status> {
        FakeAgent::attach_over(lab.channel_as(holder, scheduler), hello).await
    }

    pub(crate) async fn attach_over(channel: Channel, hello: Hello) -> Result<FakeAgent, Status> {
        let (outgoing, outgoing_rx) = mpsc::channel(16);
        outgoing.send(AgentMessage::Hello(Box::new(hello))).await.unwrap();

        let mut client = SessionServiceClient::new(channel)
            .max_decoding_message_size(dray_model::limits::STATE_MESSAGE_BYTES_MAX);
        let mut incoming = client.attach(ReceiverStream::new(outgoing_rx)).await?.into_inner();
        let welcome = match receive(&mut incoming).await? {
            SchedulerMessage::Welcome(welcome) => welcome,
            other => panic!("expected Welcome, got {other:?}"),
        };
        let assignment = match receive(&mut incoming).await? {
            SchedulerMessage::Full(full) => full,
            other => panic!("expected the full assignment, got {other:?}"),
        };

        Ok(FakeAgent { outgoing, incoming, welcome, assignment })
    }

    /// Attaches a node to the leader.
    pub(crate) async fn attach(lab: &TestCluster, name: &str) -> FakeAgent {
        FakeAgent::attach_with(lab, hello(name)).await
    }

    /// Attaches a node to the leader with a custom `hello`.
    pub(crate) async fn attach_with(lab: &TestCluster, hello: Hello) -> FakeAgent {
        let leader = lab.leader().await;
        let name = hello.name.to_string();
        let holder = format!("dray://node/{name}");
        let agent = FakeAgent::attach_as(lab, leader, &holder, hello).await.unwrap();
        import_image(lab, leader, &name).await;
        agent
    }

    pub(crate) async fn send(&self, message: AgentMessage) {
        // A closed session is reported by the next receive.
        let _ = self.outgoing.send(message).await;
    }

    /// Receives the next message from the scheduler.
    pub(crate) async fn next(&mut self) -> Result<SchedulerMessage, Status> {
        receive(&mut self.incoming).await
    }

    /// Applies incoming diffs until the assignment satisfies `condition`. Sends heartbeats
    /// meanwhile, because a silent node would wait for a new task forever.
    pub(crate) async fn until(&mut self, condition: impl Fn(&Assignment) -> bool) {
        let mut changed_at = Instant::now();
        while !condition(&self.assignment) {
            assert!(changed_at.elapsed() < TEST_TIMEOUT, "timed out waiting for an assignment");
            let Ok(received) = timeout(HEARTBEAT_INTERVAL, self.next()).await else {
                self.send_heartbeat(0).await;
                continue;
            };

            if let SchedulerMessage::Diff(diff) = received.unwrap() {
                self.assignment.apply(diff).unwrap();
                changed_at = Instant::now();
            }
        }
    }

    /// Sends a heartbeat and waits for its acknowledgement.
    pub(crate) async fn heartbeat(&mut self, sequence: u64) -> Result<(), Status> {
        self.send_heartbeat(sequence).await;

        loop {
            match self.next().await? {
                SchedulerMessage::HeartbeatAck(ack) if ack.sequence >= sequence => return Ok(()),
                SchedulerMessage::Diff(diff) => self.assignment.apply(diff).unwrap(),
                SchedulerMessage::HeartbeatAck(_)
                | SchedulerMessage::Welcome(_)
                | SchedulerMessage::Full(_)
                | SchedulerMessage::Renewal(_)
                | SchedulerMessage::CatalogConfirmed(_)
                | SchedulerMessage::Histories(_) => {}
            }
        }
    }

    async fn send_heartbeat(&self, sequence: u64) {
        let generation = self.assignment.generation;
        let heartbeat = Heartbeat { sequence, generation, is_unanswered: false };
        self.send(AgentMessage::Heartbeat(heartbeat)).await;
    }

    /// Reports all assigned tasks as running.
    pub(crate) async fn report_running(&self) {
        self.report_phase(TaskPhase::Running).await;
    }

    /// Reports all assigned tasks as being in `phase`.
    pub(crate) async fn report_phase(&self, phase: TaskPhase) {
        let tasks = self
            .assignment
            .tasks
            .values()
            .map(|task| TaskReport::new(task.task.clone(), task.epoch, phase, 1));
        let report = Report { tasks: tasks.collect(), ..Default::default() };
        self.send(AgentMessage::Report(report)).await;
    }
}

async fn receive(incoming: &mut Streaming<SchedulerMessage>) -> Result<SchedulerMessage, Status> {
    let next = timeout(TEST_TIMEOUT, incoming.message())
        .await
        .expect("timed out waiting for a scheduler message")?;
    next.ok_or_else(|| Status::unknown("the session ended"))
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
        volumes: Vec::new(),
    });
    propose(lab, leader, op).await;
}

/// Proposes a command as a scheduler would, without the checks of the API.
pub(crate) async fn propose(lab: &TestCluster, leader: u64, op: Op) {
    let command = encode_command(&Command::new(0, op)).unwrap().into();

    let mut raft = RaftServiceClient::new(lab.channel_as("dray://scheduler/1", leader));
    let response = raft
        .submit(internal::SubmitRequest { commands: vec![command] })
        .await
        .unwrap()
        .into_inner();
    assert!(response.index > 0, "{response:?}");
}
