//! A node: a machine with a kernel, a ledger that survives, and an agent that
//! doesn't.
//!
//! The host of `agent-core`. It follows the rules that the cores state:
//! accepted assignments go to the ledger first; nothing is begun before a
//! session has given the full set; a lease is renewed by an acknowledged
//! heartbeat, or extended, before it ends, when there is no leader anywhere.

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

/// A clock that nobody sets, and that runs at its own speed.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// What it shows at the beginning, in milliseconds.
    pub offset_ms: u64,
    /// How much of it passes in a second, in milliseconds.
    pub rate: u64,
}

impl Clock {
    /// What it shows.
    pub fn local(self, now_ms: u64) -> u64 {
        self.offset_ms + now_ms * self.rate / 1000
    }
}

/// What an agent tells a scheduler.
#[derive(Debug, Clone)]
pub enum FromNode {
    /// Always first.
    Hello {
        /// Who.
        node: NodeName,
        /// What it is.
        about: Box<About>,
        /// The latest log position that it has acted on.
        seen: Option<LogPosition>,
    },
    /// It is there.
    Beat {
        /// Counts from one.
        sequence: u64,
        /// The generation of the assignment that it goes by.
        told: u64,
    },
    /// What it observed.
    Report {
        /// Of tasks.
        tasks: Vec<TaskReport>,
        /// Of migrations.
        migrations: Vec<MigrationReport>,
        /// Of checkpoints.
        checkpoints: Vec<CheckpointReport>,
        /// Whether there is no file of any other.
        all_checkpoints: bool,
        /// Volumes that it has removed, as it was told.
        discarded_volumes: Vec<VolumeDir>,
        /// Second copies that are newer states now.
        copies: Vec<CopyReport>,
    },
}

/// What agents tell each other.
#[derive(Debug, Clone)]
pub enum Peer {
    /// When did you last hear from a leader?
    Ask {
        /// Names the question.
        question: u64,
    },
    /// So long ago, or never.
    Tell {
        /// The question.
        question: u64,
        /// In milliseconds.
        age_ms: Option<u64>,
    },
    /// What a task has written since the round before.
    Pages(Round),
    /// What was left of it, and the frozen task itself.
    Checkpoint {
        /// The last round.
        round: Round,
        /// The task.
        frozen: Frozen,
    },
    /// Which pages did not come along?
    Want {
        /// The migration.
        migration: MigrationId,
        /// These, a bit for each.
        pages: u16,
    },
    /// Some of them, or the word that there are none.
    Have {
        /// The migration.
        migration: MigrationId,
        /// Pages and what is in them; `None`: they are gone.
        pages: Option<Vec<(usize, u64)>>,
    },
    /// Who has the file of a checkpoint?
    AskFile {
        /// The checkpoint.
        name: CheckpointName,
    },
    /// The file of a checkpoint.
    File {
        /// The checkpoint.
        name: CheckpointName,
        /// What is in it.
        saved: Saved,
    },
    /// A snapshot of a consistency group whose replica the other one keeps.
    Copy {
        /// When it was taken.
        at_ms: u64,
        /// Each volume's part.
        parts: Vec<SnapshotPart>,
    },
    /// Whether a round arrived and was taken in.
    Received {
        /// The stream.
        stream: u64,
        /// The round.
        round: u32,
        /// Whether.
        taken: bool,
    },
}

/// A node's own timers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Timer {
    /// Look after the session: open one, beat, give a silent one up.
    Session,
    /// Look after the lease.
    Lease,
    /// Look after the files of checkpoints.
    Keep,
    /// The others had their time to answer.
    Judge(u64),
    /// Reconcile again.
    Wake,
    /// Ask for memory that did not come along.
    Fetch(InstanceId),
    /// A worker has come so far.
    Work(InstanceId, u64, work::Step),
    /// The agent begins, after a crash or a boot.
    Start,
}

/// A machine and its agent.
#[derive(Debug)]
pub struct Node {
    /// Counts from one.
    pub id: u64,
    /// Counts the agent's processes.
    pub process: u64,
    /// Counts the machine's boots.
    pub boot: u64,
    /// Whether the agent's process is there.
    pub up: bool,
    /// Whether the machine is switched off, and only a user has it begin again.
    pub off: bool,
    /// The machine's clock.
    pub clock: Clock,
    /// What runs.
    pub kernel: Kernel,
    /// Files of checkpoints on its disk.
    pub kept: BTreeMap<CheckpointName, Saved>,
    /// What is in the volumes on its disk.
    pub volumes: BTreeMap<VolumeDir, Written>,
    /// How many runs began here.
    lives: u64,
    /// Instances that ended by themselves here.
    fell: BTreeSet<InstanceId>,
    /// How many sessions there were, so that each has its own number.
    sessions: u64,
    /// The last assignment that was accepted, and the lease.
    page: Assignment,
    lease_ms: u64,
    /// What is in the ledger of it, and until when nothing can be written there.
    ledger: Assignment,
    full_ms: u64,
    agent: Agent,
}

/// What a process forgets.
#[derive(Debug, Default)]
struct Agent {
    observed: Observed,
    /// Whether a leader has said what to run since the process began.
    is_current: bool,
    session: Option<Session>,
    /// Which scheduler to try next.
    next: u64,
    /// When the last acknowledged heartbeat was sent.
    sent_ms: Option<u64>,
    /// When there was no leader anywhere.
    outage_ms: Option<u64>,
    question: Option<Question>,
    questions: u64,
    jobs: BTreeMap<InstanceId, Job>,
    job: u64,
    /// Frozen tasks whose dump this process has made, or tried to.
    held: BTreeSet<InstanceId>,
    /// The other node of the last move that an instance had a part in.
    peers: BTreeMap<InstanceId, u64>,
}

impl Node {
    /// A machine whose agent is about to begin.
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

    /// Its name.
    pub fn name(&self) -> NodeName {
        name(self.id)
    }

    /// The latest log position that it has acted on.
    pub fn seen(&self) -> Option<LogPosition> {
        self.page.position
    }

    fn host(&self) -> Host {
        Host::Node(self.id)
    }

    fn after(&self, ms: u64, timer: Timer, fabric: &mut Fabric) {
        fabric.after(ms, Happening::Node(self.id, self.process, timer));
    }

    /// The process begins: it looks at what is there and asks for a session.
    fn start(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{}'s agent begins", self.id));
        self.up = true;
        self.kernel.containers.values_mut().for_each(Container::lift);
        self.page = self.ledger.clone();
        self.agent = Agent { observed: self.adopt(fabric.now_ms), ..Agent::default() };
        self.fetch_all(fabric);
        self.after(1, Timer::Session, fabric);
        self.after(200, Timer::Lease, fabric);
        self.after(300, Timer::Keep, fabric);
    }

    /// The process ends; containers and their shims stay.
    pub fn crash(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{}'s agent is killed", self.id));
        self.end(fabric);
    }

    /// The machine ends and boots again; nothing runs any more.
    pub fn reboot(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} reboots", self.id));
        self.halt();
        self.end(fabric);
    }

    /// The machine is switched off.
    pub fn switch_off(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} is switched off", self.id));
        self.halt();
        self.stop(fabric);
        self.off = true;
    }

    /// It is switched on again, soon.
    pub fn switch_on(&mut self, fabric: &mut Fabric) {
        fabric.note(|| format!("node-{} is switched on again", self.id));
        self.off = false;
        let wait = fabric.dice.range(1..8_000);
        self.after(wait, Timer::Start, fabric);
    }

    /// Nothing runs any more.
    fn halt(&mut self) {
        self.boot += 1;
        self.fell.extend(std::mem::take(&mut self.kernel).containers.into_keys());
    }

    /// For so long nothing can be written to its ledger.
    pub fn fill_up(&mut self, ms: u64, fabric: &Fabric) {
        self.full_ms = fabric.now_ms + ms;
    }

    fn write_ledger(&mut self, fabric: &Fabric) {
        if fabric.now_ms >= self.full_ms {
            self.ledger = self.page.clone();
        }
    }

    fn stop(&mut self, fabric: &Fabric) {
        // What was owed was tried again.
        self.write_ledger(fabric);
        self.up = false;
        self.process += 1;
    }

    /// The process ends, and begins anew after a while.
    fn end(&mut self, fabric: &mut Fabric) {
        self.stop(fabric);
        let wait = fabric.dice.delay(50..3_000, 3_000..25_000);
        self.after(wait, Timer::Start, fabric);
    }

    /// A container ends by itself.
    pub fn fall(&mut self, id: &InstanceId, fabric: &mut Fabric) {
        let Some(container) = self.kernel.containers.get_mut(id) else { return };
        if container.state == State::Running {
            fabric.note(|| format!("{id} falls"));
            container.state = State::Exited;
            self.fell.insert(id.clone());
            self.happened(id, exited(id, fabric.now_ms), fabric);
        }
    }

    /// A timer of the present process has run out.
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

    /// A packet has arrived.
    pub fn take_in(&mut self, from: Host, packet: Packet, fabric: &mut Fabric) {
        match (from, packet) {
            (Host::Scheduler(_), Packet::Down(session, message)) => {
                self.receive(session, *message, fabric);
            }
            (Host::Node(peer), Packet::Peer(message)) => self.hear(peer, *message, fabric),
            (Host::Scheduler(_) | Host::Node(_) | Host::User, _) => {}
        }
    }

    /// Another agent says something.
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

    /// Takes in what happened to an instance, then acts.
    fn happened(&mut self, id: &InstanceId, event: Event, fabric: &mut Fabric) {
        if self.up {
            fabric.note(|| format!("node-{} {id}: {event:?}", self.id));
            self.agent.observed.observe(id, event, fabric.now_ms);
            self.act(fabric);
        }
    }

    /// Writes the ledger, if it can be written, and acts.
    fn accept(&mut self, assignment: Assignment, fabric: &mut Fabric) {
        self.page = assignment;
        self.write_ledger(fabric);
        self.agent.is_current = true;
        self.drop_others(fabric);
        self.act(fabric);
    }

    /// Begins what is to be done, and tells the scheduler what is new.
    fn act(&mut self, fabric: &mut Fabric) {
        if self.agent.is_current {
            let todo = reconcile(&self.page, &self.agent.observed, fabric.now_ms);
            for (id, action) in todo.actions {
                fabric.note(|| format!("node-{} {id}: begins {}", self.id, work::name(&action)));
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

    /// A task that takes part in no transfer, and is still slowed down.
    pub fn slowed_for_nothing(&self) -> Option<&InstanceId> {
        let runs = |id: &InstanceId| {
            self.agent.observed.instances.get(id).is_some_and(|have| have.stage == Stage::Running)
        };
        let mut slow = self.kernel.containers.iter().filter(|(_, container)| container.quota_permille < 1000);
        slow.find(|(id, _)| self.up && runs(id)).map(|(id, _)| id)
    }

    /// Finds again what an earlier process left; only looks.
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

    /// An instance's part in a migration, according to the ledger.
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
        // One in four can't find changed pages: it stops and copies.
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

/// The name of a node.
pub fn name(id: u64) -> NodeName {
    format!("node-{id}").parse().expect("a valid name")
}

/// The number of a node.
pub fn number_of(name: &NodeName) -> Option<u64> {
    name.as_str().strip_prefix("node-")?.parse().ok()
}

/// The number of the node whose agent listens there.
fn number_of_address(address: &SocketAddr) -> Option<u64> {
    match address.ip() {
        std::net::IpAddr::V4(ip) => Some(u64::from(ip.octets()[3])),
        std::net::IpAddr::V6(_) => None,
    }
}

/// How a container ends: those of a job have done their work by then.
fn exit(id: &InstanceId, at_ms: u64) -> Exit {
    let code = if id.task.workload.as_str() == JOB { 0 } else { 137 };
    Exit { code, signal: 0, oom_killed: false, node_oom: false, at_ms }
}

fn exited(id: &InstanceId, at_ms: u64) -> Event {
    Event::Exited { exit: exit(id, at_ms), stable: false, reason: None }
}

/// Makes the next assignment of a session's last.
fn next_assignment(assignment: &mut Assignment, diff: AssignmentDiff) -> bool {
    assignment.apply(diff).is_ok()
}
