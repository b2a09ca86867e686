//! What can happen in a simulation: a packet arrives, a timer fires, or a fault is injected.

use std::fmt;

use dray_model::ids::InstanceId;

use crate::failpoints::Failpoint;
use crate::messages::Packet;

/// An event in the simulation's queue.
#[derive(Debug, Clone)]
pub enum SimEvent {
    /// Delivery of a packet to its destination host.
    Arrives { from: Host, to: Host, packet: Packet },
    /// A scheduler's timer fires: scheduler ID, process incarnation and timer.
    Scheduler(u64, u64, SchedulerTimer),
    /// A node's timer fires: node ID, agent incarnation and timer.
    Node(u64, u64, NodeTimer),
    /// The simulated user takes its next action.
    User,
    /// The next random fault is injected or healed.
    RandomFault,
    /// A specific, previously scheduled fault is injected or healed.
    Fault(Fault),
}

/// A machine on the simulated network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    Scheduler(u64),
    Node(u64),
    User,
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::Scheduler(id) => write!(f, "scheduler-{id}"),
            Host::Node(id) => write!(f, "node-{id}"),
            Host::User => write!(f, "user"),
        }
    }
}

/// A timer of a simulated scheduler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SchedulerTimer {
    /// Advances Raft's logical clock.
    Tick,
    /// The pending disk write has completed.
    Persisted,
    /// Runs one iteration of the leader loop.
    LeaderLoop,
    /// The background snapshot write has completed.
    SnapshotWritten,
    /// The process resumes after a pause.
    Resume,
    /// The process starts.
    Start,
}

/// A timer of a simulated node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeTimer {
    /// Maintains the scheduler session: opens one, sends heartbeats, and abandons a silent one.
    Session,
    /// Checks whether the lease needs to be extended without a leader.
    Lease,
    /// Syncs checkpoint files and volume replicas.
    SyncFiles,
    /// The deadline for peers to answer the leader query with this ID.
    QueryDeadline(u64),
    /// Runs reconciliation again.
    Wake,
    /// Requests the instance's missing post-copy pages.
    Fetch(InstanceId),
    /// The instance's job with this number reaches its next step.
    Work(InstanceId, u64, JobStep),
    /// Starts the agent after a crash or a boot.
    Start,
}

/// The next step of an agent's background job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobStep {
    /// The job's initial delay is over, and its action takes effect.
    Perform,
    /// The job reaches a failpoint, where a fault may be injected.
    At(Failpoint),
    /// The job continues after a failpoint.
    Past(Failpoint),
    /// The checkpoint is unpacked, so the container is restored and started.
    RestoreCheckpoint,
    /// The source scans for dirty pages.
    Scan,
    /// The source retries the freeze.
    Freeze,
    /// The source has finished the dump.
    Dumped,
    /// The source reports that the task is frozen.
    ReportFreeze,
    /// The deadline expires for the peer to continue after the given round.
    Timeout(u32),
    /// The job was asked to cancel.
    Cancelled,
}

/// A fault to inject, or the healing of one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Heals all network partitions.
    Heal,
    /// Partitions a host from all others.
    Isolate(Host),
    /// Partitions a host from a random subset of the others.
    IsolatePartly(Host),
    /// Drops all packets from the first host to the second.
    CutOneWay(Host, Host),
    /// Heals the link between two nodes.
    HealLink(u64, u64),
    /// Partitions a scheduler from the other schedulers. Nodes can still reach it.
    SplitScheduler(u64),
    /// Partitions this many nodes from all schedulers. The nodes can still reach each other.
    Orphan(u64),
    /// Creates a stale leader: partitions the leader and the given node from the other schedulers,
    /// and pauses the leader for the given milliseconds.
    Depose(u64, u64),
    /// Kills a scheduler process.
    KillScheduler(u64),
    /// Makes the operator replace a scheduler with a new member.
    RetireScheduler(u64),
    /// Kills all schedulers for 8 to 25 seconds.
    KillSchedulers,
    /// Pauses a scheduler process for the given milliseconds.
    PauseScheduler(u64, u64),
    /// Steps a scheduler's wall clock by the given milliseconds, forward or back.
    SetClock(u64, i64),
    /// Kills a node's agent process.
    KillAgent(u64),
    /// Fills a node's disk, so that its assignment can't be persisted for the given milliseconds.
    FillDisk(u64, u64),
    /// Reboots a node.
    Reboot(u64),
    /// Powers off a node, which the user then deletes.
    PowerOff(u64),
    /// Makes a random container on the node exit.
    ExitContainer(u64),
}
