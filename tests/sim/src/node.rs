//! A simulated node: a kernel, a persisted assignment that survives crashes, and an agent whose
//! memory doesn't.
//!
//! This module hosts `dray-agent-core` and follows its contract. An accepted assignment is
//! persisted first. Only restarts begin before a session has delivered a full assignment. A lease
//! is renewed by an acknowledged heartbeat, or by the agent if the cluster has no leader.

mod capture;
mod checkpoint_files;
mod disk;
mod fetch;
mod freeze;
mod lease;
mod receive;
mod send;
mod session;
mod steps;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use dray_agent_core::fence::{NodeLease, PeerSilence};
use dray_agent_core::observed::LocalMigration;
use dray_agent_core::reconcile::{mark_started, reconcile_restarts};
use dray_agent_core::{
    Instance, InstanceEvent, InstanceStage, ObservedState, StatusReports, reconcile,
};
use dray_model::assignment::{
    Assignment, AssignmentDiff, CheckpointAssignment, MigrationAssignment, TaskAssignment,
};
use dray_model::ids::{CheckpointName, InstanceId, NodeName};
use dray_model::migration::{DirtyTracking, MigrationStats, Side};
use dray_model::node::{Capabilities, NodeInfo};
use dray_model::resources::ResourceAmounts;
use dray_model::spec::Labels;
use dray_model::task::Exit;
use dray_model::{LogPosition, VolumeDir};
use lease::LeaderQuery;
use receive::IncomingTransfer;
use send::OutgoingTransfer;
use session::Session;

use crate::events::{Host, NodeTimer, SimEvent};
use crate::fabric::Fabric;
use crate::kernel::{Container, ContainerState, Kernel, SavedCheckpoint, VolumeContents};
use crate::messages::{Packet, PeerMessage};
use crate::names::{JOB, name};

/// A monotonic clock that is never stepped, but drifts relative to virtual time.
#[derive(Debug, Clone, Copy)]
pub struct DriftingClock {
    /// The clock's reading at virtual time zero, in milliseconds.
    pub offset_ms: u64,
    /// Milliseconds that the clock advances per virtual second.
    pub rate: u64,
}

impl DriftingClock {
    /// Returns the clock's reading at virtual time `now_ms`.
    pub fn local(self, now_ms: u64) -> u64 {
        self.offset_ms + now_ms * self.rate / 1000
    }
}

/// A simulated machine and its node agent.
#[derive(Debug)]
pub struct Node {
    /// Node number, starting at 1.
    pub id: u64,
    /// Incarnation of the agent process. Timers of earlier incarnations are ignored.
    pub process: u64,
    /// Number of times the machine has booted.
    pub boot: u64,
    /// Whether the agent process is running.
    pub up: bool,
    /// Whether the machine is powered off. Unlike after a reboot, it doesn't come back by itself.
    pub off: bool,
    /// Whether an upgrade keeps the machine's daemon from starting.
    pub is_broken: bool,
    pub clock: DriftingClock,
    pub kernel: Kernel,
    /// Checkpoint files on the node's disk.
    pub checkpoint_files: BTreeMap<CheckpointName, SavedCheckpoint>,
    /// Contents of the volumes on the node's disk.
    pub volumes: BTreeMap<VolumeDir, VolumeContents>,
    /// Counter for allocating execution IDs on this node.
    executions: u64,
    /// Instances that exited on their own here, or went down with the machine.
    exited_instances: BTreeSet<InstanceId>,
    /// Counter for allocating unique session IDs.
    sessions: u64,
    /// The last accepted assignment.
    assignment: Assignment,
    /// Saved together with the assignment.
    lease: NodeLease,
    /// The assignment as persisted on disk. Writes to it fail until `disk_full_until_ms`.
    persisted_assignment: Assignment,
    disk_full_until_ms: u64,
    agent: Agent,
}

/// The agent's in-memory state, which is lost when the process exits.
#[derive(Debug, Default)]
struct Agent {
    observed: ObservedState,
    /// Whether a leader has sent an assignment since the process started.
    is_current: bool,
    session: Option<Session>,
    /// Whether a scheduler has refused a session because the cluster is on hold.
    is_on_hold: bool,
    /// Index of the scheduler to try next.
    next: u64,
    query: Option<LeaderQuery>,
    queries: u64,
    jobs: BTreeMap<InstanceId, Job>,
    job: u64,
    /// Frozen instances that this process has dumped, or tried to dump.
    held: BTreeSet<InstanceId>,
    /// For each instance, the peer node of its most recent migration.
    peers: BTreeMap<InstanceId, u64>,
}

/// An action in progress on one instance.
#[derive(Debug, Clone)]
struct Job {
    number: u64,
    task: JobKind,
}

/// The action that a job performs, with its state.
#[derive(Debug, Clone)]
enum JobKind {
    Start(TaskAssignment),
    Stop,
    Remove,
    Prepare,
    Send(MigrationAssignment, Box<OutgoingTransfer>),
    Take(Box<CheckpointAssignment>),
    Receive(IncomingTransfer),
    Release,
    Thaw,
}

impl Node {
    /// Creates a node whose agent hasn't started yet.
    pub fn new(id: u64, clock: DriftingClock) -> Node {
        Node {
            id,
            process: 0,
            boot: 1,
            up: false,
            off: false,
            is_broken: false,
            clock,
            kernel: Kernel::default(),
            checkpoint_files: BTreeMap::new(),
            volumes: BTreeMap::new(),
            executions: 0,
            exited_instances: BTreeSet::new(),
            sessions: 0,
            assignment: Assignment::default(),
            lease: NodeLease::default(),
            persisted_assignment: Assignment::default(),
            disk_full_until_ms: 0,
            agent: Agent::default(),
        }
    }

    pub fn name(&self) -> NodeName {
        name(self.id)
    }

    /// Returns the latest log position that the agent has acted on.
    pub fn seen(&self) -> Option<LogPosition> {
        self.assignment.position
    }

    /// Returns the last accepted assignment.
    pub fn assignment(&self) -> &Assignment {
        &self.assignment
    }

    fn host(&self) -> Host {
        Host::Node(self.id)
    }

    fn after(&self, ms: u64, timer: NodeTimer, fabric: &mut Fabric) {
        fabric.after(ms, SimEvent::Node(self.id, self.process, timer));
    }

    /// Starts the agent: loads the persisted assignment, adopts existing containers, and starts its
    /// timers.
    fn start(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} agent starts", self.id));
        self.up = true;
        self.kernel.containers.values_mut().for_each(Container::unthrottle);

        if self.lease.renewed_ms.is_none() || self.assignment != self.persisted_assignment {
            self.lease =
                NodeLease { heard_ms: self.clock.local(fabric.now_ms), ..NodeLease::default() };
        }

        self.assignment = self.persisted_assignment.clone();
        self.agent = Agent { observed: self.adopt(fabric.now_ms), ..Agent::default() };
        self.fetch_all(fabric);
        self.after(1, NodeTimer::Session, fabric);
        self.after(200, NodeTimer::Lease, fabric);

        self.after(300, NodeTimer::SyncFiles, fabric);
    }

    /// Kills the agent. Containers and their shims keep running.
    pub fn crash(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} agent is killed", self.id));
        self.stop_and_restart(fabric);
    }

    /// Reboots the machine, which destroys all its containers.
    pub fn reboot(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} reboots", self.id));
        self.halt();
        self.stop_and_restart(fabric);
    }

    /// Powers off the machine until `power_on` is called.
    pub fn power_off(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} is powered off", self.id));
        self.halt();
        self.stop(fabric);
        self.off = true;
    }

    /// Powers the machine back on. The agent starts within 8 seconds.
    pub fn power_on(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} is powered on", self.id));
        self.off = false;
        let wait = fabric.rng.range(1..8_000);
        self.after(wait, NodeTimer::Start, fabric);
    }

    /// Destroys all containers and increments the boot count.
    fn halt(&mut self) {
        self.boot += 1;
        self.lease = NodeLease::default();
        self.exited_instances.extend(std::mem::take(&mut self.kernel).containers.into_keys());
    }

    /// Makes persisting the assignment fail for the next `ms` milliseconds.
    pub fn fill_disk(&mut self, ms: u64, fabric: &Fabric) {
        self.disk_full_until_ms = fabric.now_ms + ms;
    }

    fn persist_assignment(&mut self, fabric: &Fabric) {
        if fabric.now_ms >= self.disk_full_until_ms {
            self.persisted_assignment = self.assignment.clone();
        }
    }

    fn stop(&mut self, fabric: &Fabric) {
        // Stands in for the agent's retries of a failed write.
        self.persist_assignment(fabric);
        self.up = false;
        self.process += 1;
    }

    /// Stops the agent and schedules its restart after a random delay.
    fn stop_and_restart(&mut self, fabric: &mut Fabric) {
        self.stop(fabric);
        let wait = fabric.rng.delay(50..3_000, 3_000..25_000);
        self.after(wait, NodeTimer::Start, fabric);
    }

    /// Makes a running container exit on its own.
    pub fn exit_container(&mut self, id: &InstanceId, fabric: &mut Fabric) {
        let Some(container) = self.kernel.containers.get_mut(id) else { return };
        if container.state == ContainerState::Running {
            fabric.note(|| format!("{id} exits"));
            container.state = ContainerState::Exited;
            self.exited_instances.insert(id.clone());
            self.observe(id, exited(id, fabric.now_ms), fabric);
        }
    }

    /// Handles an expired timer of the current agent process.
    pub fn on_timer(&mut self, timer: NodeTimer, fabric: &mut Fabric) {
        match timer {
            NodeTimer::Start => self.start(fabric),
            NodeTimer::Session => self.maintain_session(fabric),
            NodeTimer::Lease => self.maintain_lease(fabric),
            NodeTimer::SyncFiles => self.sync_files(fabric),
            NodeTimer::QueryDeadline(question) => self.finish_query(question, fabric),
            NodeTimer::Wake => self.act(fabric),
            NodeTimer::Fetch(id) => self.fetch(&id, fabric),
            NodeTimer::Work(id, job, step) => self.work(&id, job, step, fabric),
        }
    }

    /// Handles an incoming packet.
    pub fn on_packet(&mut self, from: Host, packet: Packet, fabric: &mut Fabric) {
        match (from, packet) {
            (Host::Scheduler(_), Packet::Down(session, message)) => {
                self.receive(session, *message, fabric);
            }
            (Host::Node(peer), Packet::Peer(message)) => {
                self.on_peer_message(peer, *message, fabric)
            }
            (Host::Scheduler(_) | Host::Node(_) | Host::User, _) => {}
        }
    }

    /// Handles a message from another agent.
    fn on_peer_message(&mut self, from: u64, peer: PeerMessage, fabric: &mut Fabric) {
        match peer {
            PeerMessage::LeaderQuery { query } => {
                let local_ms = self.clock.local(fabric.now_ms);
                let silence_ms = self.lease.silence_ms(local_ms);
                self.send_to_peer(from, PeerMessage::LeaderAge { query, silence_ms }, fabric);
            }
            PeerMessage::LeaderAge { query, silence_ms } => {
                if let Some(open) = self.agent.query.as_mut().filter(|open| open.number == query) {
                    open.answers.insert(
                        from,
                        PeerSilence { silence_ms, received_ms: self.clock.local(fabric.now_ms) },
                    );
                }
            }
            PeerMessage::Pages(round) => self.on_round(from, round, None, fabric),
            PeerMessage::Checkpoint { round, frozen } => {
                self.on_round(from, round, Some(frozen), fabric)
            }
            PeerMessage::PageRequest { migration, pages } => {
                self.serve_pages(from, migration, pages, fabric)
            }
            PeerMessage::PageResponse { migration, pages } => self.fill(migration, pages, fabric),
            PeerMessage::FileRequest { name } => self.serve_file(from, name, fabric),
            PeerMessage::File { name, saved } => self.store_file(name, saved, fabric),
            PeerMessage::VolumeSnapshot { at_ms, parts } => {
                self.on_volume_snapshot(from, at_ms, parts, fabric)
            }
            PeerMessage::Received { stream, round, accepted } => {
                self.on_round_ack(stream, round, accepted, fabric)
            }
        }
    }

    fn send_to_peer(&self, to: u64, peer: PeerMessage, fabric: &mut Fabric) -> bool {
        fabric.send(self.host(), Host::Node(to), Packet::Peer(Box::new(peer)))
    }

    /// Records an event for an instance in the observed state, then reconciles.
    fn observe(&mut self, id: &InstanceId, event: InstanceEvent, fabric: &mut Fabric) {
        if self.up {
            fabric.note(|| format!("node-{} {id}: {event:?}", self.id));
            self.agent.observed.observe(id, event, fabric.now_ms);
            self.act(fabric);
        }
    }

    /// Adopts a new assignment, persists it unless the disk is full, and reconciles.
    fn accept(&mut self, assignment: Assignment, fabric: &mut Fabric) {
        self.assignment = assignment;
        self.persist_assignment(fabric);
        self.agent.is_current = true;
        self.remove_unassigned_files(fabric);
        self.act(fabric);
    }

    /// Reconciles: starts the required actions and reports changes to the scheduler.
    fn act(&mut self, fabric: &mut Fabric) {
        if self.agent.is_current || self.lease.expiry_ms(0) > self.clock.local(fabric.now_ms) {
            let decide = if self.agent.is_current { reconcile } else { reconcile_restarts };
            let todo = decide(&self.assignment, &self.agent.observed, fabric.now_ms);
            for (id, action) in todo.actions {
                fabric.note(|| {
                    format!("node-{} {id}: starts action {}", self.id, work::name(&action))
                });
                mark_started(&mut self.agent.observed, &id, &action, fabric.now_ms);
                self.start_action(&id, action, fabric);
            }

            if let Some(at_ms) = todo.wake_at_ms {
                let wait = at_ms.saturating_sub(fabric.now_ms).max(1);
                self.after(wait, NodeTimer::Wake, fabric);
            }
        }

        self.discard_volumes(fabric);
        self.report(StatusReports::new(&self.assignment, &self.agent.observed), fabric);
    }

    /// Returns an instance that is still CPU-throttled although it isn't being migrated, if any.
    pub fn needlessly_throttled(&self) -> Option<&InstanceId> {
        let runs = |id: &InstanceId| {
            self.agent
                .observed
                .instances
                .get(id)
                .is_some_and(|have| have.stage == InstanceStage::Running)
        };

        let mut slow =
            self.kernel.containers.iter().filter(|(_, container)| container.quota_permille < 1000);
        slow.find(|(id, _)| self.up && runs(id)).map(|(id, _)| id)
    }

    /// Rebuilds the observed state from the containers that a previous agent process left. Changes
    /// nothing.
    fn adopt(&self, now_ms: u64) -> ObservedState {
        let instances = self.kernel.containers.iter().map(|(id, container)| {
            let (stage, side, failure) = match container.state {
                ContainerState::Running => (InstanceStage::Running, None, None),
                ContainerState::Exited => (InstanceStage::Exited, None, None),
                ContainerState::Frozen => (InstanceStage::Frozen, None, None),
                ContainerState::Held => (InstanceStage::Held, Some(Side::Target), None),
                ContainerState::Waiting => {
                    (InstanceStage::Broken, Some(Side::Target), Some("the agent was restarted"))
                }
            };
            let mut instance = Instance::new(stage, now_ms);
            instance.last_exit = (stage == InstanceStage::Exited).then(|| exit(id, now_ms));
            instance.has_run =
                !matches!(container.state, ContainerState::Waiting | ContainerState::Held);
            instance.filling_memory =
                container.missing != 0 && container.state != ContainerState::Exited;
            instance.migration = side.and_then(|side| self.part(id, side, failure));

            (id.clone(), instance)
        });

        ObservedState { instances: instances.collect() }
    }

    /// Returns an instance's role in a migration, according to the persisted assignment.
    fn part(&self, id: &InstanceId, side: Side, failure: Option<&str>) -> Option<LocalMigration> {
        let mut mine = self
            .assignment
            .migrations
            .values()
            .filter(|m| m.side == side && m.task.task == id.task);

        mine.next().map(|m| LocalMigration {
            migration: m.migration,
            failure: failure.map(Into::into),
            converged: false,
            stats: MigrationStats::default(),
        })
    }

    pub(crate) fn about(&self) -> NodeInfo {
        let network = u32::from(Ipv4Addr::new(10, 77, 0, 0));
        let underlay_ip = Ipv4Addr::from(network + u32::try_from(self.id).unwrap_or_default());

        // One node in four has no dirty page tracking, and falls back to stop-and-copy.
        let dirty_tracking = (!self.id.is_multiple_of(4))
            .then_some(DirtyTracking::WriteProtect)
            .into_iter()
            .collect();

        // One in three isn't on the network of the floating IPs.
        let lan = if self.id % 3 == 2 { None } else { "10.78.0.1/16".parse().ok() };
        NodeInfo {
            boot_id: format!("boot-{}", self.boot),
            labels: Labels::from([("zone".into(), (self.id % 2).to_string())]),
            capacity: ResourceAmounts {
                cpu_millis: 4_000,
                memory_bytes: (4 + self.id % 3) << 28,
                pids: 1_000,
                disk_bytes: 0,
            },
            peer_address: SocketAddr::from((underlay_ip, 7100)),
            underlay_ip,
            capabilities: Capabilities {
                criu: "4.2.1".into(),
                cpus: 4,
                dirty_tracking,
                firewall: true,
                addresses: lan.into_iter().collect(),
                ..Capabilities::default()
            },
        }
    }
}

/// Returns the number of the node whose agent listens on `address`.
fn number_of_address(address: &SocketAddr) -> Option<u64> {
    match address.ip() {
        std::net::IpAddr::V4(ip) => Some(u64::from(ip.octets()[3])),
        std::net::IpAddr::V6(_) => None,
    }
}

/// Builds a container's exit status: 0 for the job workload, 137 (killed) for all others.
fn exit(id: &InstanceId, at_ms: u64) -> Exit {
    let code = if id.task.workload.as_str() == JOB { 0 } else { 137 };
    Exit { code, signal: 0, oom_killed: false, node_oom: false, at_ms }
}

fn exited(id: &InstanceId, at_ms: u64) -> InstanceEvent {
    InstanceEvent::Exited { exit: exit(id, at_ms), stable: false, reason: None }
}

/// Applies a diff to a session's assignment. Returns whether the diff applied cleanly.
fn next_assignment(assignment: &mut Assignment, diff: AssignmentDiff) -> bool {
    assignment.apply(diff).is_ok()
}
