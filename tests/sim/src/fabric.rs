//! Virtual time, the event queue and the simulated network.
//!
//! Raft messages are datagrams, which may be lost, duplicated, delayed or reordered. An agent
//! session is a stream: messages arrive in order until the first loss. After that, nothing more
//! arrives in that direction, and neither end is notified.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use dray_model::ids::InstanceId;

use crate::events::{Host, SimEvent};
use crate::failpoints::FaultInjector;
use crate::messages::Packet;
use crate::rng::SimRng;

/// Network and disk fault rates. Probabilities are in permille.
#[derive(Debug, Clone, Copy, Default)]
pub struct FaultRates {
    /// Probability that a datagram is lost.
    pub loss: u64,
    /// Probability that a datagram is delivered twice.
    pub duplication: u64,
    /// Probability, per message, that a session stream breaks.
    pub breaks: u64,
    /// Probability that a scheduler's disk write is slow.
    pub slow_writes: u64,
    /// Time to transmit one MiB over a link, in microseconds.
    pub mib_us: u64,
}

#[derive(Debug)]
struct Entry {
    at_ms: u64,
    order: u64,
    event: SimEvent,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.order == other.order
    }
}
impl Eq for Entry {}
impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Entry) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Entry {
    fn cmp(&self, other: &Entry) -> std::cmp::Ordering {
        (self.at_ms, self.order).cmp(&(other.at_ms, other.order))
    }
}

/// A record of a container start, from scratch or from a checkpoint.
#[derive(Debug, Clone)]
pub struct ContainerStart {
    pub instance: InstanceId,
    /// Whether the instance had previously exited on its own or gone down with its node.
    pub had_exited: bool,
    /// Whether the container was restored from a checkpoint.
    pub restored: bool,
}

/// How often each safeguard against operator errors was triggered.
#[derive(Debug, Clone, Copy, Default)]
pub struct SafeguardCounts {
    /// Times that a node put the cluster on hold because the leader's log was stale.
    pub holds: u64,
    /// Times that a scheduler was quarantined because its data, or the leader's, was a stale
    /// backup.
    pub quarantines: u64,
    /// Agent connections rejected by the leader of a different cluster.
    pub foreign_calls: u64,
}

impl SafeguardCounts {
    /// Adds two sets of counts.
    #[must_use]
    pub fn plus(self, other: SafeguardCounts) -> SafeguardCounts {
        SafeguardCounts {
            holds: self.holds + other.holds,
            quarantines: self.quarantines + other.quarantines,
            foreign_calls: self.foreign_calls + other.foreign_calls,
        }
    }
}

/// One direction of a session.
#[derive(Debug, Default)]
struct Stream {
    /// Arrival time of the latest message. Later messages never overtake it.
    last_ms: u64,
    broken: bool,
}

/// The environment shared by all simulated hosts: virtual clock, RNG, event queue and network.
#[derive(Debug)]
pub struct Fabric {
    /// Virtual time in milliseconds.
    pub now_ms: u64,
    /// Offset of the nodes' wall clocks from `now_ms`. They follow the leader's clock, as if by
    /// NTP.
    pub wall_ahead_ms: u64,
    pub rng: SimRng,
    /// Current network and disk fault rates.
    pub fault_rates: FaultRates,
    /// Faults armed at the agents' failpoints.
    pub injector: FaultInjector,
    /// Number of freezes that hit a transient blocker and had to be undone.
    pub refrozen: u64,
    /// Number of schedulers that were removed and reinstalled.
    pub replaced_schedulers: u64,
    /// How often operator errors triggered each safeguard.
    pub safeguards: SafeguardCounts,
    queue: BinaryHeap<Reverse<Entry>>,
    order: u64,
    /// Partitioned links, as directed (from, to) pairs.
    cut: BTreeSet<(Host, Host)>,
    streams: BTreeMap<(u64, bool), Stream>,
    starts: Vec<ContainerStart>,
    trace: Option<Vec<String>>,
}

impl Fabric {
    /// Creates a fabric at time zero with an empty event queue.
    pub fn new(seed: u64, trace: bool) -> Fabric {
        Fabric {
            now_ms: 0,
            wall_ahead_ms: 0,
            rng: SimRng::new(seed),
            fault_rates: FaultRates::default(),
            injector: FaultInjector::default(),
            refrozen: 0,
            replaced_schedulers: 0,
            safeguards: SafeguardCounts::default(),
            queue: BinaryHeap::new(),
            order: 0,
            cut: BTreeSet::new(),
            streams: BTreeMap::new(),
            starts: Vec::new(),
            trace: trace.then(Vec::new),
        }
    }

    /// Pops the next event and advances virtual time to it.
    pub fn advance(&mut self) -> Option<SimEvent> {
        let Reverse(entry) = self.queue.pop()?;
        self.now_ms = entry.at_ms;
        Some(entry.event)
    }

    /// Schedules `event` to occur `ms` milliseconds from now.
    pub fn after(&mut self, ms: u64, event: SimEvent) {
        self.order += 1;
        self.queue.push(Reverse(Entry { at_ms: self.now_ms + ms, order: self.order, event }));
    }

    /// Partitions or heals the link between two hosts, in one direction.
    pub fn set_cut(&mut self, from: Host, to: Host, cut: bool) {
        if cut {
            self.cut.insert((from, to));
        } else {
            self.cut.remove(&(from, to));
        }
    }

    /// Heals all network partitions.
    pub fn heal(&mut self) {
        self.cut.clear();
    }

    /// Whether packets can currently get from `from` to `to`.
    pub fn reaches(&self, from: Host, to: Host) -> bool {
        !self.cut.contains(&(from, to))
    }

    /// Sends a datagram. Returns whether at least one copy is in flight.
    pub fn send(&mut self, from: Host, to: Host, packet: Packet) -> bool {
        self.send_bulk(0, from, to, packet)
    }

    /// Sends a datagram, adding the time that the link needs to transmit `bytes`. Returns whether
    /// at least one copy is in flight.
    pub fn send_bulk(&mut self, bytes: u64, from: Host, to: Host, packet: Packet) -> bool {
        let takes_ms = (bytes >> 20) * self.fault_rates.mib_us / 1000;
        let mut sent = false;
        for _ in 0..=u64::from(self.rng.chance(self.fault_rates.duplication)) {
            if self.reaches(from, to) && !self.rng.chance(self.fault_rates.loss) {
                let delay = self.rng.delay(1..6, 6..400);
                self.after(
                    takes_ms + delay,
                    SimEvent::Arrives { from, to, packet: packet.clone() },
                );
                sent = true;
            }
        }

        sent
    }

    /// Sends a message on a session's ordered stream. A loss breaks that direction of the stream
    /// permanently.
    pub fn stream(&mut self, session: u64, from: Host, to: Host, packet: Packet) {
        let now_ms = self.now_ms;
        let reaches = self.reaches(from, to);
        let breaks = !reaches || self.rng.chance(self.fault_rates.breaks);
        let delay = self.rng.delay(1..6, 6..400);
        let stream = self.streams.entry((session, upward(&packet))).or_default();
        stream.broken |= breaks;

        if !stream.broken {
            stream.last_ms = stream.last_ms.max(now_ms + delay);
            let wait = stream.last_ms - now_ms;
            self.after(wait, SimEvent::Arrives { from, to, packet });
        }
    }

    /// Whether an in-flight packet is delivered. A partition or a broken stream drops it.
    pub fn arrives(&mut self, from: Host, to: Host, packet: &Packet) -> bool {
        let reaches = self.reaches(from, to);
        let (Packet::Up(session, _) | Packet::Down(session, _)) = packet else { return reaches };
        let stream = self.streams.entry((*session, upward(packet))).or_default();
        stream.broken |= !reaches;
        !stream.broken
    }

    /// Records a container start for the invariant checker.
    pub fn started(&mut self, start: ContainerStart) {
        self.starts.push(start);
    }

    /// Drains the container starts recorded since the last call.
    pub fn take_starts(&mut self) -> Vec<ContainerStart> {
        std::mem::take(&mut self.starts)
    }

    /// Appends a line to the human-readable trace, if tracing is enabled.
    pub fn note(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>7} {}", self.now_ms, line()));
        }
    }

    /// Takes the recorded trace, which is empty if tracing is disabled.
    pub fn take_trace(&mut self) -> Vec<String> {
        self.trace.take().unwrap_or_default()
    }
}

fn upward(packet: &Packet) -> bool {
    matches!(packet, Packet::Up(..))
}
