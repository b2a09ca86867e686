//! A simulated node: a kernel, a persisted assignment that survives crashes, and an agent whose memory
//! doesn't.
//!
//! This module hosts `agent-core` and follows its contract. An accepted assignment is persisted first. No
//! action starts before a session has delivered a full assignment. A lease is renewed by an acknowledged
//! heartbeat, or extended before it expires if the cluster has no leader.

mod copy;
mod disk;
mod fetch;
mod freeze;
mod keep;
mod lease;
mod receive;
mod session;
mod steps;
mod take;
mod work;

use crate::fabric::{Event as Happening, Fabric, Host, Packet};
use crate::kernel::{Container, Kernel, State};
use crate::user::JOB;
use agent_core::observed::Part;
use agent_core::reconcile::begin;
use agent_core::{Event, Instance, Observed, Reports, Stage, reconcile};
use dray_model::assignment::{
    Assignment, AssignmentDiff, CheckpointReport, CopyReport, MigrationReport, TaskReport,
};
use dray_model::ids::{CheckpointName, InstanceId, MigrationId, NodeName};
use dray_model::migration::{Engine, Figures, Side};
use dray_model::node::{About, Capabilities};
use dray_model::resources::Amounts;
use dray_model::spec::Labels;
use dray_model::task::Exit;
use dray_model::{LogPosition, VolumeDir};
use lease::Question;
use session::Session;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use work::Job;

pub use copy::Round;
pub use disk::{SnapshotPart, Written};
pub use keep::Saved;
pub use receive::Frozen;

/// A monotonic clock that is never stepped, but drifts relative to virtual time.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// The clock's reading at virtual time zero, in milliseconds.
    pub offset_ms: u64,
    /// Milliseconds that the clock advances per virtual second.
    pub rate: u64,
}

impl Clock {
    /// Returns the clock's reading at virtual time `now_ms`.
    pub fn local(self, now_ms: u64) -> u64 {
        self.offset_ms + now_ms * self.rate / 1000
    }
}

/// A session message from an agent to a scheduler.
#[derive(Debug, Clone)]
pub enum FromNode {
    /// The first message of every session, which registers the node.
    Hello {
        node: NodeName,
        /// The node's capacity, addresses and capabilities.
        about: Box<About>,
        /// The latest log position that the agent has acted on.
        seen: Option<LogPosition>,
    },
    Beat {
        /// Sequence number within the session, starting at 1.
        sequence: u64,
        /// Generation of the assignment that the agent is following.
        told: u64,
    },
    /// Changes in the node's observed state.
    Report {
        tasks: Vec<TaskReport>,
        migrations: Vec<MigrationReport>,
        checkpoints: Vec<CheckpointReport>,
        /// Whether `checkpoints` lists every checkpoint file on the node.
        all_checkpoints: bool,
        /// Volumes that the agent removed as its assignment requested.
        discarded_volumes: Vec<VolumeDir>,
        /// Volume replicas that were updated to a newer snapshot.
        copies: Vec<CopyReport>,
    },
}

/// A message between two node agents.
#[derive(Debug, Clone)]
pub enum Peer {
    /// Asks how long ago the peer last had contact with a leader.
    Ask {
        /// Query ID, echoed in the response.
        question: u64,
    },
    /// Reports how long ago the sender last had contact with a leader.
    Tell {
        /// ID of the query being answered.
        question: u64,
        /// Milliseconds since the last acknowledged heartbeat was sent, or `None` if there was none.
        age_ms: Option<u64>,
    },
    /// A pre-copy round: the pages dirtied since the previous round.
    Pages(Round),
    /// The final transfer of a migration: the remaining dirty pages and the frozen task's state.
    Checkpoint {
        round: Round,
        frozen: Frozen,
    },
    /// Post-copy request from the target for missing pages.
    Want {
        migration: MigrationId,
        /// Bitmask of the missing pages.
        pages: u16,
    },
    /// The source's response to a post-copy page request.
    Have {
        migration: MigrationId,
        /// Page indexes with their contents, or `None` if the source no longer has the memory.
        pages: Option<Vec<(usize, u64)>>,
    },
    /// Requests a checkpoint file from a node that holds it.
    AskFile {
        name: CheckpointName,
    },
    /// Delivers a requested checkpoint file.
    File {
        name: CheckpointName,
        saved: Saved,
    },
    /// A snapshot of a volume consistency group, sent to the node that holds its replica.
    Copy {
        /// Wall-clock time at which the snapshot was taken.
        at_ms: u64,
        /// One part per volume.
        parts: Vec<SnapshotPart>,
    },
    /// The target's acknowledgment or rejection of a transfer round.
    Received {
        /// ID of the transfer stream.
        stream: u64,
        round: u32,
        taken: bool,
    },
}

/// A timer of a simulated node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Timer {
    /// Maintains the scheduler session: opens one, sends heartbeats, and abandons a silent one.
    Session,
    /// Checks whether the lease needs to be extended without a leader.
    Lease,
    /// Syncs checkpoint files and volume replicas.
    Keep,
    /// The deadline for peers to answer the leader query with this ID.
    Judge(u64),
    /// Runs reconciliation again.
    Wake,
    /// Requests the instance's missing post-copy pages.
    Fetch(InstanceId),
    /// The instance's job with this number reaches its next step.
    Work(InstanceId, u64, work::Step),
    /// Starts the agent after a crash or a boot.
    Start,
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
    pub clock: Clock,
    pub kernel: Kernel,
    /// Checkpoint files on the node's disk.
    pub kept: BTreeMap<CheckpointName, Saved>,
    /// Contents of the volumes on the node's disk.
    pub volumes: BTreeMap<VolumeDir, Written>,
    /// Counter for allocating execution IDs on this node.
    lives: u64,
    /// Instances that exited on their own here, or went down with the machine.
    fell: BTreeSet<InstanceId>,
    /// Counter for allocating unique session IDs.
    sessions: u64,
    /// The last accepted assignment.
    page: Assignment,
    lease_ms: u64,
    /// The assignment as persisted on disk. Writes to it fail until `full_ms`.
    ledger: Assignment,
    full_ms: u64,
    agent: Agent,
}

/// The agent's in-memory state, which is lost when the process exits.
#[derive(Debug, Default)]
struct Agent {
    observed: Observed,
    /// Whether a leader has sent an assignment since the process started.
    is_current: bool,
    session: Option<Session>,
    /// Index of the scheduler to try next.
    next: u64,
    /// When the last acknowledged heartbeat was sent.
    sent_ms: Option<u64>,
    /// Send time of the last leader query that confirmed a cluster-wide leader outage.
    outage_ms: Option<u64>,
    question: Option<Question>,
    questions: u64,
    jobs: BTreeMap<InstanceId, Job>,
    job: u64,
    /// Frozen instances that this process has dumped, or tried to dump.
    held: BTreeSet<InstanceId>,
    /// For each instance, the peer node of its most recent migration.
    peers: BTreeMap<InstanceId, u64>,
}

impl Node {
    /// Creates a node whose agent hasn't started yet.
    pub fn new(id: u64, clock: Clock) -> Node {
        Node {
            id,
            process: 0,
            boot: 1,
            up: false,
            off: false,
            clock,
            kernel: Kernel::default(),
            kept: BTreeMap::new(),
            volumes: BTreeMap::new(),
            lives: 0,
            fell: BTreeSet::new(),
            sessions: 0,
            page: Assignment::default(),
            lease_ms: 0,
            ledger: Assignment::default(),
            full_ms: 0,
            agent: Agent::default(),
        }
    }

    pub fn name(&self) -> NodeName {
        name(self.id)
    }

    /// Returns the latest log position that the agent has acted on.
    pub fn seen(&self) -> Option<LogPosition> {
        self.page.position
    }

    fn host(&self) -> Host {
        Host::Node(self.id)
    }

    fn after(&self, ms: u64, timer: Timer, fabric: &mut Fabric) {
        fabric.after(ms, Happening::Node(self.id, self.process, timer));
    }

    /// Starts the agent: loads the persisted assignment, adopts existing containers, and starts its timers.
    fn start(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} agent starts", self.id));
        self.up = true;
        self.kernel.containers.values_mut().for_each(Container::lift);
        self.page = self.ledger.clone();
        self.agent = Agent { observed: self.adopt(fabric.now_ms), ..Agent::default() };
        self.fetch_all(fabric);
        self.after(1, Timer::Session, fabric);
        self.after(200, Timer::Lease, fabric);
        self.after(300, Timer::Keep, fabric);
    }

    /// Kills the agent. Containers and their shims keep running.
    pub fn crash(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} agent is killed", self.id));
        self.end(fabric);
    }

    /// Reboots the machine, which destroys all its containers.
    pub fn reboot(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} reboots", self.id));
        self.halt();
        self.end(fabric);
    }

    /// Powers off the machine until `switch_on` is called.
    pub fn switch_off(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} is powered off", self.id));
        self.halt();
        self.stop(fabric);
        self.off = true;
    }

    /// Powers the machine back on. The agent starts within 8 seconds.
    pub fn switch_on(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} is powered on", self.id));
        self.off = false;
        let wait = fabric.dice.range(1..8_000);
        self.after(wait, Timer::Start, fabric);
    }

    /// Destroys all containers and increments the boot count.
    fn halt(&mut self) {
        self.boot += 1;
        self.fell.extend(std::mem::take(&mut self.kernel).containers.into_keys());
    }

    /// Makes persisting the assignment fail for the next `ms` milliseconds.
    pub fn fill_up(&mut self, ms: u64, fabric: &Fabric) {
        self.full_ms = fabric.now_ms + ms;
    }

    fn write_ledger(&mut self, fabric: &Fabric) {
        if fabric.now_ms >= self.full_ms {
            self.ledger = self.page.clone();
        }
    }

    fn stop(&mut self, fabric: &Fabric) {
        // Stands in for the agent's retries of a failed write.
        self.write_ledger(fabric);
        self.up = false;
        self.process += 1;
    }

    /// Stops the agent and schedules its restart after a random delay.
    fn end(&mut self, fabric: &mut Fabric) {
        self.stop(fabric);
        let wait = fabric.dice.delay(50..3_000, 3_000..25_000);
        self.after(wait, Timer::Start, fabric);
    }

    /// Makes a running container exit on its own.
    pub fn fall(&mut self, id: &InstanceId, fabric: &mut Fabric) {
        let Some(container) = self.kernel.containers.get_mut(id) else { return };
        if container.state == State::Running {
            fabric.note(|| format!("{id} exits"));
            container.state = State::Exited;
            self.fell.insert(id.clone());
            self.happened(id, exited(id, fabric.now_ms), fabric);
        }
    }

    /// Handles an expired timer of the current agent process.
    pub fn on(&mut self, timer: Timer, fabric: &mut Fabric) {
        match timer {
            Timer::Start => self.start(fabric),
            Timer::Session => self.look_after_session(fabric),
            Timer::Lease => self.look_after_lease(fabric),
            Timer::Keep => self.look_after_files(fabric),
            Timer::Judge(question) => self.judge(question, fabric),
            Timer::Wake => self.act(fabric),
            Timer::Fetch(id) => self.fetch(&id, fabric),
            Timer::Work(id, job, step) => self.work(&id, job, step, fabric),
        }
    }

    /// Handles an incoming packet.
    pub fn take_in(&mut self, from: Host, packet: Packet, fabric: &mut Fabric) {
        match (from, packet) {
            (Host::Scheduler(_), Packet::Down(session, message)) => {
                self.receive(session, *message, fabric);
            }
            (Host::Node(peer), Packet::Peer(message)) => self.hear(peer, *message, fabric),
            (Host::Scheduler(_) | Host::Node(_) | Host::User, _) => {}
        }
    }

    /// Handles a message from another agent.
    fn hear(&mut self, from: u64, peer: Peer, fabric: &mut Fabric) {
        match peer {
            Peer::Ask { question } => {
                let local_ms = self.clock.local(fabric.now_ms);
                let age_ms = self.agent.sent_ms.map(|sent| local_ms.saturating_sub(sent));
                self.tell(from, Peer::Tell { question, age_ms }, fabric);
            }
            Peer::Tell { question, age_ms } => {
                if let Some(open) = self.agent.question.as_mut().filter(|open| open.number == question) {
                    open.answers.insert(from, age_ms.map(Duration::from_millis));
                }
            }
            Peer::Pages(round) => self.arrived(from, round, None, fabric),
            Peer::Checkpoint { round, frozen } => self.arrived(from, round, Some(frozen), fabric),
            Peer::Want { migration, pages } => self.lend(from, migration, pages, fabric),
            Peer::Have { migration, pages } => self.fill(migration, pages, fabric),
            Peer::AskFile { name } => self.give_file(from, name, fabric),
            Peer::File { name, saved } => self.take_file(name, saved, fabric),
            Peer::Copy { at_ms, parts } => self.take_copy(from, at_ms, parts, fabric),
            Peer::Received { stream, round, taken } => self.was_sent(stream, round, taken, fabric),
        }
    }

    fn tell(&self, to: u64, peer: Peer, fabric: &mut Fabric) -> bool {
        fabric.send(self.host(), Host::Node(to), Packet::Peer(Box::new(peer)))
    }

    /// Records an event for an instance in the observed state, then reconciles.
    fn happened(&mut self, id: &InstanceId, event: Event, fabric: &mut Fabric) {
        if self.up {
            fabric.note(|| format!("node-{} {id}: {event:?}", self.id));
            self.agent.observed.observe(id, event, fabric.now_ms);
            self.act(fabric);
        }
    }

    /// Adopts a new assignment, persists it unless the disk is full, and reconciles.
    fn accept(&mut self, assignment: Assignment, fabric: &mut Fabric) {
        self.page = assignment;
        self.write_ledger(fabric);
        self.agent.is_current = true;
        self.drop_others(fabric);
        self.act(fabric);
    }

    /// Reconciles: starts the required actions and reports changes to the scheduler.
    fn act(&mut self, fabric: &mut Fabric) {
        if self.agent.is_current {
            let todo = reconcile(&self.page, &self.agent.observed, fabric.now_ms);
            for (id, action) in todo.actions {
                fabric.note(|| format!("node-{} {id}: starts action {}", self.id, work::name(&action)));
                begin(&mut self.agent.observed, &id, &action, fabric.now_ms);
                self.begin(&id, action, fabric);
            }
            if let Some(at_ms) = todo.wake_at_ms {
                let wait = at_ms.saturating_sub(fabric.now_ms).max(1);
                self.after(wait, Timer::Wake, fabric);
            }
        }
        self.discard_volumes(fabric);
        self.report(Reports::of(&self.page, &self.agent.observed), fabric);
    }

    /// Returns an instance that is still CPU-throttled although it isn't being migrated, if any.
    pub fn slowed_for_nothing(&self) -> Option<&InstanceId> {
        let runs = |id: &InstanceId| {
            self.agent.observed.instances.get(id).is_some_and(|have| have.stage == Stage::Running)
        };
        let mut slow = self.kernel.containers.iter().filter(|(_, container)| container.quota_permille < 1000);
        slow.find(|(id, _)| self.up && runs(id)).map(|(id, _)| id)
    }

    /// Rebuilds the observed state from the containers that a previous agent process left. Changes nothing.
    fn adopt(&self, now_ms: u64) -> Observed {
        let instances = self.kernel.containers.iter().map(|(id, container)| {
            let (stage, side, failure) = match container.state {
                State::Running => (Stage::Running, None, None),
                State::Exited => (Stage::Exited, None, None),
                State::Frozen => (Stage::Frozen, None, None),
                State::Held => (Stage::Held, Some(Side::Target), None),
                State::Waiting => (Stage::Broken, Some(Side::Target), Some("the agent was restarted")),
            };
            let mut instance = Instance::new(stage, now_ms);
            instance.last_exit = (stage == Stage::Exited).then(|| exit(id, now_ms));
            instance.has_run = !matches!(container.state, State::Waiting | State::Held);
            instance.filling = container.missing != 0 && container.state != State::Exited;
            instance.part = side.and_then(|side| self.part(id, side, failure));
            (id.clone(), instance)
        });
        Observed { instances: instances.collect() }
    }

    /// Returns an instance's role in a migration, according to the persisted assignment.
    fn part(&self, id: &InstanceId, side: Side, failure: Option<&str>) -> Option<Part> {
        let mut mine = self.page.migrations.values().filter(|m| m.side == side && m.task.task == id.task);
        mine.next().map(|m| Part {
            migration: m.migration,
            failure: failure.map(Into::into),
            converged: false,
            figures: Figures::default(),
        })
    }

    fn about(&self) -> About {
        let network = u32::from(Ipv4Addr::new(10, 77, 0, 0));
        let underlay_ip = Ipv4Addr::from(network + u32::try_from(self.id).unwrap_or_default());
        // One node in four has no dirty page tracking, and falls back to stop-and-copy.
        let engines = (!self.id.is_multiple_of(4)).then_some(Engine::WriteProtect).into_iter().collect();
        About {
            boot_id: format!("boot-{}", self.boot),
            labels: Labels::new(),
            capacity: Amounts { cpu_millis: 4_000, memory_bytes: 1 << 30, pids: 1_000, disk_bytes: 0 },
            peer_address: SocketAddr::from((underlay_ip, 7100)),
            underlay_ip,
            capabilities: Capabilities { criu: "4.2.1".into(), cpus: 4, engines, ..Capabilities::default() },
        }
    }
}

/// Returns the name for a node number, such as `node-3`.
pub fn name(id: u64) -> NodeName {
    format!("node-{id}").parse().expect("a valid name")
}

/// Parses the node number from a name such as `node-3`.
pub fn number_of(name: &NodeName) -> Option<u64> {
    name.as_str().strip_prefix("node-")?.parse().ok()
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

fn exited(id: &InstanceId, at_ms: u64) -> Event {
    Event::Exited { exit: exit(id, at_ms), stable: false, reason: None }
}

/// Applies a diff to a session's assignment. Returns whether the diff applied cleanly.
fn next_assignment(assignment: &mut Assignment, diff: AssignmentDiff) -> bool {
    assignment.apply(diff).is_ok()
}
