//! Raft tests with three voters in one thread, on a simulated network that can be partitioned.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use dray_model::ids::NodeName;
use dray_scheduler_core::consensus::{
    Effects, FatalError, LeadershipLost, RaftConfig, Recovered, StartError, SubmitError, Ticket,
};
use dray_scheduler_core::membership::MembershipChange;
use dray_scheduler_core::{ClusterVersion, Command, Op, RaftReplica, Reply, codec};
use prost_raft::Message as _;

/// The simulated disk of one voter.
#[derive(Default, Clone)]
struct Disk {
    snapshot: Option<Arc<Vec<u8>>>,
    entries: BTreeMap<u64, Vec<u8>>,
    hard_state: Option<Vec<u8>>,
}

impl Disk {
    fn persist(&mut self, effects: &Effects) {
        let persist = &effects.persist;
        self.snapshot = persist.snapshot.clone().or(self.snapshot.take());
        if persist.snapshot.is_some() {
            self.entries.clear();
        }
        if let Some(first) = persist.entries.first() {
            self.entries.split_off(&first.index);
        }

        self.entries.extend(persist.entries.iter().map(|entry| (entry.index, entry.bytes.clone())));
        self.hard_state = persist.hard_state.clone().or(self.hard_state.take());
    }

    fn recovered(&self) -> Recovered {
        Recovered {
            snapshot: self.snapshot.as_deref().cloned(),
            entries: self.entries.values().cloned().collect(),
            hard_state: self.hard_state.clone(),
        }
    }
}

struct TestCluster {
    replicas: BTreeMap<u64, RaftReplica>,
    disks: BTreeMap<u64, Disk>,
    partitioned: BTreeSet<u64>,
    responses: BTreeMap<(u64, Ticket), Result<Reply, LeadershipLost>>,
    reads: BTreeMap<(u64, Ticket), Result<u64, LeadershipLost>>,
    restored: u32,
    starts: u64,
}

fn config(id: u64) -> RaftConfig {
    RaftConfig {
        id,
        cidr: "10.88.0.0/16".parse().unwrap(),
        election_ticks: 10,
        heartbeat_ticks: 2,
        snapshot_every: 20,
        entries_kept: 5,
        compare_ticks: 100,
        nonce: id,
        seed: id * 77,
        max_version: ClusterVersion::LATEST,
    }
}

fn start(config: RaftConfig, stored: Recovered) -> RaftReplica {
    RaftReplica::new(config, stored, &slog::Logger::root(slog::Discard, slog::o!())).unwrap()
}

fn address(id: u64) -> std::net::SocketAddr {
    format!("10.77.0.{id}:7000").parse().unwrap()
}

fn change(change: MembershipChange) -> Command {
    Command::new(1, Op::ChangeMembership(change))
}

fn remove(id: u64) -> Command {
    change(MembershipChange::Remove { id, unavailable: BTreeSet::new() })
}

fn cordon(node: &str) -> Command {
    Command::new(1, Op::Cordon { node: node.parse().unwrap() })
}

fn register(number: u8) -> Command {
    let about = serde_json::json!({
        "boot_id": "b", "labels": {}, "capacity": {"cpu_millis": 1, "memory_bytes": 1, "pids": 1},
        "peer_address": format!("10.77.0.{number}:7002"), "underlay_ip": format!("10.77.0.{number}"),
        "capabilities": {
            "kernel": "", "criu": "4", "cgroup": "v2", "agent_version": "1", "cpus": 1,
            "dirty_tracking": [], "cpu_features": {"flags": [], "xsave_bytes": 0},
        },
    });

    let name = format!("node-{number}").parse().unwrap();
    Command::new(
        1,
        Op::RegisterNode { name, info: Box::new(serde_json::from_value(about).unwrap()) },
    )
}

impl TestCluster {
    fn new() -> TestCluster {
        TestCluster::with(config)
    }

    fn with(config: impl Fn(u64) -> RaftConfig) -> TestCluster {
        let mut trio = TestCluster {
            replicas: (1..=3).map(|id| (id, start(config(id), Recovered::default()))).collect(),
            disks: (1..=3).map(|id| (id, Disk::default())).collect(),
            partitioned: BTreeSet::new(),
            responses: BTreeMap::new(),
            reads: BTreeMap::new(),
            restored: 0,
            starts: 0,
        };
        trio.at(1).bootstrap(address(1)).unwrap();

        for id in [2, 3] {
            trio.add(id);
            trio.tick(5);
        }

        assert_eq!(trio.at(1).state().members().voters().count(), 3);
        TestCluster { restored: 0, ..trio }
    }

    /// Adds a learner, and gives it the leader's state.
    fn add(&mut self, id: u64) {
        let leader = self.leader();
        self.at(leader)
            .propose(&change(MembershipChange::Add { id, address: address(id), nonce: id }))
            .unwrap();
        self.settle().unwrap();
        let snapshot = self.at(leader).draft().finish().unwrap().bytes.to_vec();
        self.at(id).initialize(snapshot).unwrap();
    }

    fn at(&mut self, id: u64) -> &mut RaftReplica {
        self.replicas.get_mut(&id).unwrap()
    }

    /// Performs all effects and delivers all messages until the cluster is idle.
    fn settle(&mut self) -> Result<(), FatalError> {
        let mut wire = VecDeque::new();
        loop {
            let mut idle = true;
            for (id, replica) in &mut self.replicas {
                while let Some(effects) = replica.ready()? {
                    idle = false;
                    wire.extend(effects.early.iter().map(|message| (*id, message.clone())));
                    self.disks.get_mut(id).unwrap().persist(&effects);
                    if let Some(draft) = effects.snapshot_draft {
                        replica.finish_snapshot(draft.finish().unwrap())?;
                    }

                    self.restored += u32::from(effects.restored);
                    wire.extend(effects.messages.into_iter().map(|message| (*id, message)));
                    for answer in effects.responses {
                        let result = answer.result.map(|done| done.result.unwrap());
                        self.responses.insert((*id, answer.ticket), result);
                    }

                    self.reads
                        .extend(effects.reads.iter().map(|read| ((*id, read.ticket), read.index)));
                }
            }

            while let Some((from, message)) = wire.pop_front() {
                idle = false;
                let lost =
                    self.partitioned.contains(&from) || self.partitioned.contains(&message.to);
                if !lost {
                    let _ = self.at(message.to).step(&message.bytes);
                }
                if message.snapshot {
                    self.at(from).snapshot_sent(message.to, !lost);
                }
            }

            if idle {
                return Ok(());
            }
        }
    }

    fn tick(&mut self, times: usize) {
        for _ in 0..times {
            self.replicas.values_mut().for_each(RaftReplica::tick);
            self.settle().unwrap();
        }
    }

    /// Ticks until a voter that isn't partitioned becomes leader, and returns its ID.
    fn leader(&mut self) -> u64 {
        for _ in 0..200 {
            self.tick(1);
            let leads = |(id, replica): (&u64, &RaftReplica)| {
                (replica.is_active_leader() && !self.partitioned.contains(id)).then_some(*id)
            };
            if let Some(id) = self.replicas.iter().find_map(leads) {
                return id;
            }
        }
        panic!("no leader was elected");
    }

    /// Ticks until a voter hits a fatal error, and returns the error.
    fn fatal(&mut self) -> FatalError {
        let mut tick = || {
            self.replicas.values_mut().for_each(RaftReplica::tick);
            self.settle().err()
        };
        (0..300).find_map(|_| tick()).unwrap()
    }

    fn register(&mut self, numbers: std::ops::Range<u8>) {
        let leader = self.leader();
        for number in numbers {
            self.at(leader).propose(&register(number)).unwrap();
            self.tick(1);
        }
    }

    fn restart(&mut self, id: u64) {
        self.starts += 1;
        let config = RaftConfig { nonce: 100 + self.starts, ..config(id) };
        self.replicas.insert(id, start(config, self.disks[&id].recovered()));
    }

    fn states(&self) -> BTreeSet<Vec<u8>> {
        self.replicas
            .values()
            .map(|replica| codec::encode_state(replica.state()).unwrap())
            .collect()
    }
}

#[test]
fn command_is_applied_and_replicated() {
    let mut trio = TestCluster::new();
    let leader = trio.leader();
    let ticket = trio.at(leader).propose(&register(1)).unwrap();
    trio.settle().unwrap();
    assert_matches!(trio.responses[&(leader, ticket)], Ok(Reply::Session { .. }));

    let follower = leader % 3 + 1;
    let refused = trio.at(follower).propose(&register(2));
    assert_matches!(refused, Err(SubmitError::NotLeader { leader: Some(id) }) if id == leader);
    trio.tick(3);

    assert_eq!(trio.states().len(), 1);
}

#[test]
fn read_waits_for_quorum() {
    let mut trio = TestCluster::new();
    let leader = trio.leader();
    let ticket = trio.at(leader).read_index().unwrap();
    trio.settle().unwrap();
    assert_eq!(trio.reads[&(leader, ticket)], Ok(trio.replicas[&leader].state().applied()));
    trio.partitioned.insert(leader);

    let stale = trio.at(leader).read_index().unwrap();
    trio.settle().unwrap();
    assert!(!trio.reads.contains_key(&(leader, stale)));

    let next = trio.leader();
    trio.tick(30);
    assert_ne!(next, leader);

    assert_eq!(trio.reads[&(leader, stale)], Err(LeadershipLost::Unknown));
}

#[test]
fn deposed_leader_reports_unknown_outcome() {
    let mut trio = TestCluster::new();
    let old = trio.leader();
    trio.partitioned.insert(old);

    let ticket = trio.at(old).propose(&register(1)).unwrap();
    trio.settle().unwrap();
    let new = trio.leader();
    let other = trio.at(new).propose(&register(2)).unwrap();
    trio.settle().unwrap();
    trio.partitioned.clear();
    trio.tick(30);
    assert_eq!(trio.responses[&(old, ticket)], Err(LeadershipLost::Unknown));
    assert!(trio.responses[&(new, other)].is_ok());

    let nodes: Vec<&NodeName> = trio.replicas[&old].state().nodes().keys().collect();
    assert_eq!(nodes, [&"node-2".parse::<NodeName>().unwrap()], "the entry was overwritten");
    assert_eq!(trio.states().len(), 1);
}

#[test]
fn lagging_follower_gets_snapshot() {
    let mut trio = TestCluster::new();
    let leader = trio.leader();
    let behind = leader % 3 + 1;
    trio.partitioned.insert(behind);

    for number in 0..60 {
        trio.at(leader).propose(&register(number)).unwrap();
        trio.settle().unwrap();
    }

    assert!(trio.disks[&leader].entries.len() < 40, "the log should be compacted");
    trio.partitioned.clear();
    trio.tick(30);
    assert_eq!(trio.restored, 1);
    assert_eq!(trio.states().len(), 1);

    assert_eq!(trio.replicas[&behind].state().nodes().len(), 60);
}

#[test]
fn few_large_entries_are_compacted() {
    let mut trio = TestCluster::with(|id| RaftConfig { snapshot_every: 1000, ..config(id) });
    let leader = trio.leader();
    for _ in 0..3 {
        let op = Op::RecordEvent {
            object: "node/a".into(),
            reason: "Large".into(),
            message: "x".repeat(6 << 20),
        };
        trio.at(leader).propose(&Command::new(1, op)).unwrap();
        trio.settle().unwrap();
    }

    trio.tick(5);
    for disk in trio.disks.values() {
        assert!(disk.entries.values().map(Vec::len).sum::<usize>() < 8 << 20);
    }
}

#[test]
fn state_survives_full_restart() {
    let mut trio = TestCluster::new();
    let leader = trio.leader();
    for number in 0..33 {
        trio.at(leader).propose(&register(number)).unwrap();
        trio.settle().unwrap();
    }

    for id in 1..=3 {
        trio.restart(id);
    }

    let leader = trio.leader();
    assert_eq!(trio.replicas[&leader].state().nodes().len(), 33);
    let ticket = trio.at(leader).propose(&cordon("node-7")).unwrap();
    trio.tick(5);
    assert_eq!(trio.responses[&(leader, ticket)], Ok(Reply::Done));

    assert_eq!(trio.states().len(), 1);
}

#[test]
fn diverged_replica_stops() {
    let mut trio = TestCluster::new();
    let leader = trio.leader();
    for number in 0..30 {
        trio.at(leader).propose(&register(number)).unwrap();
        trio.settle().unwrap();
    }

    let index = 20;
    let op = Op::Compare { release: codec::RELEASE.into(), index, digest: 7 };
    trio.at(leader).propose(&Command::new(1, op)).unwrap();

    assert_matches!(trio.settle(), Err(FatalError::Diverged { index: 20, leaders: 7, .. }));
}

#[test]
fn newer_entry_needs_upgrade_and_stops_old_scheduler() {
    let upgraded = |id| RaftConfig { max_version: ClusterVersion::TEST_NEXT, ..config(id) };
    let mut trio = TestCluster::with(|id| if id == 3 { config(id) } else { upgraded(id) });
    trio.partitioned.insert(3);
    let leader = trio.leader();
    let new_entry = Command::new(1, Op::TestNextVersion);
    let refused = trio.at(leader).propose(&new_entry).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "this operation requires cluster version 3, but the cluster is at version 2"
    );

    trio.at(leader)
        .propose(&Command::new(1, Op::RaiseClusterVersion { to: ClusterVersion::TEST_NEXT }))
        .unwrap();
    trio.settle().unwrap();
    trio.at(leader).propose(&new_entry).unwrap();
    trio.settle().unwrap();

    trio.partitioned.clear();
    let stopped = (0..10).find_map(|_| {
        trio.at(leader).tick();
        trio.settle().err()
    });
    let message = stopped.unwrap().to_string();
    assert!(
        message.contains("is at version 3, but it supports only versions up to 2"),
        "{message}"
    );
}

#[test]
fn divergence_is_detected_between_snapshots() {
    let mut trio = TestCluster::new();
    trio.register(0..1);
    trio.tick(300);

    let follower = trio.leader() % 3 + 1;
    let idle = trio.at(follower).state().applied();
    trio.tick(300);
    assert_eq!(
        trio.at(follower).state().applied(),
        idle,
        "an idle cluster should append no comparison entries"
    );

    // Corrupt the snapshot, as a bug or faulty memory would.
    let stored = trio.disks.get_mut(&follower).unwrap().snapshot.as_mut().unwrap();
    let mut snapshot = raft::prelude::Snapshot::decode(stored.as_slice()).unwrap();
    let json =
        String::from_utf8(zstd::decode_all(&snapshot.data.split_off(1)[..]).unwrap()).unwrap();
    let corrupt = json.replacen(r#""cordoned":false"#, r#""cordoned":true"#, 1);
    snapshot.data.extend(zstd::encode_all(corrupt.as_bytes(), 1).unwrap());
    *stored = snapshot.encode_to_vec().into();

    trio.restart(follower);
    trio.register(1..2);
    assert_matches!(trio.fatal(), FatalError::Diverged { index, .. } if index < 20);
}

#[test]
fn wiped_voter_cannot_join_again() {
    let mut trio = TestCluster::new();
    trio.register(0..3);
    trio.disks.insert(2, Disk::default());
    trio.restart(2);

    let snapshot = trio.at(1).draft().finish().unwrap().bytes.to_vec();
    assert_matches!(trio.at(2).initialize(snapshot), Err(StartError::NotAdded));
    trio.partitioned.insert(3);
    trio.tick(100);

    assert!(trio.replicas.values().all(|replica| !replica.is_active_leader()));
}

/// Both log histories have the same Raft terms. With 1 new entry the restored log is shorter, with
/// 10 it is longer, and with 40 it has a snapshot.
#[test]
fn intact_voter_rejects_restored_fork() {
    for written_since in [1, 10, 40] {
        let mut trio = TestCluster::new();
        trio.register(0..2);
        let copies = trio.disks.clone();
        for id in 1..=3 {
            trio.restart(id);
        }

        trio.register(2..8);
        trio.partitioned.insert(3);
        for id in [1, 2] {
            trio.disks.insert(id, copies[&id].clone());
            trio.restart(id);
        }

        trio.register(100..100 + written_since);
        let complete = trio.disks[&3].entries.clone();
        let fork = trio.replicas[&1].state().nodes().len();
        assert_eq!(fork, 2 + usize::from(written_since));
        trio.partitioned.clear();

        let fatal = trio.fatal();
        assert!(matches!(fatal, FatalError::Forked { .. }) && fatal.needs_quarantine(), "{fatal}");
        assert_eq!(trio.disks[&3].entries, complete);
    }
}

#[test]
fn learner_votes_only_once_it_has_caught_up() {
    let mut trio = TestCluster::new();
    trio.replicas.insert(4, start(config(4), Recovered::default()));
    trio.disks.insert(4, Disk::default());
    trio.partitioned.extend([3, 4]);
    trio.add(4);
    trio.register(0..50);
    assert_eq!(trio.at(1).state().members().learners().collect::<Vec<_>>(), [4]);
    trio.partitioned.clear();
    trio.tick(30);
    assert_eq!((trio.at(1).state().members().voters().count(), trio.states().len()), (4, 1));
}

#[test]
fn one_change_at_a_time() {
    let mut trio = TestCluster::new();
    trio.at(1).propose(&remove(2)).unwrap();
    assert_matches!(trio.at(1).propose(&remove(3)), Err(SubmitError::NotReady));
}

#[test]
fn removal_waits_until_the_leader_reaches_a_quorum_of_the_rest() {
    let mut trio = TestCluster::new();
    trio.at(1).unreachable(3);
    assert_matches!(trio.at(1).propose(&remove(2)), Err(SubmitError::NotReady));
    trio.register(0..1);
    trio.at(1).propose(&remove(2)).unwrap();
}

#[test]
fn leader_hands_over_before_its_removal() {
    let mut trio = TestCluster::new();
    assert_matches!(trio.at(1).propose(&remove(1)), Err(SubmitError::NotReady));
    trio.settle().unwrap();
    let successor = trio.at(1).leader().unwrap();
    trio.at(successor).propose(&remove(1)).unwrap();
    trio.settle().unwrap();
    assert_eq!(trio.at(successor).state().members().voters().collect::<Vec<_>>(), [2, 3]);
}

#[test]
fn scheduler_elected_before_its_removal_steps_down() {
    let mut trio = TestCluster::new();
    trio.at(1).propose(&remove(2)).unwrap();
    let appends = trio.at(1).ready().unwrap().unwrap().early;
    for append in appends.iter().filter(|append| append.to == 2) {
        trio.at(2).step(&append.bytes).unwrap();
    }

    trio.partitioned.insert(1);
    trio.tick(60);
    assert!(trio.at(2).state().members().removed().contains(&2) && trio.at(2).leader().is_none());
    trio.partitioned.clear();

    assert_ne!(trio.leader(), 2);
}

#[test]
fn elections_are_deterministic() {
    let run = || {
        let mut trio = TestCluster::new();
        let mut leaders = Vec::new();
        for _ in 0..4 {
            let leader = trio.leader();
            leaders.push((leader, trio.replicas[&leader].term()));
            trio.partitioned = BTreeSet::from([leader]);
        }
        leaders
    };

    assert_eq!(run(), run());
}
