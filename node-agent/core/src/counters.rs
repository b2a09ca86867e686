//! A container's cumulative counters. A migration creates a new cgroup and a new link, which count
//! from zero, so the source sends its totals, and the target adds what has been counted since the
//! restore.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Counter {
    CpuUs,
    UserUs,
    SystemUs,
    Periods,
    ThrottledPeriods,
    ThrottledUs,
    CpuPressureUs,
    MemoryPressureUs,
    IoPressureUs,
    OomKills,
    ReadBytes,
    WrittenBytes,
    ReceivedBytes,
    ReceivedPackets,
    SentBytes,
    SentPackets,
}

/// A container's counters since it started, on whichever node that was.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// In Unix seconds.
    pub started_s: u64,
    /// Lacks what the node doesn't count.
    pub counters: BTreeMap<Counter, u64>,
}

/// What the target of a migration saves. A restart removes it with the container's directory.
#[derive(Debug, Serialize, Deserialize)]
pub struct Arrival {
    /// The source's totals at the freeze.
    pub carried: Totals,
    /// What this node had counted after the restore.
    pub own: Totals,
}

impl Arrival {
    /// Returns the totals, given what this node has counted by `now`.
    pub fn continued(self, now: &Totals) -> Totals {
        let mut totals = self.carried;
        for (counter, value) in &now.counters {
            let since = value.saturating_sub(self.own.counters.get(counter).copied().unwrap_or(0));
            let total = totals.counters.entry(*counter).or_default();
            *total = total.saturating_add(since);
        }
        totals
    }
}

#[cfg(test)]
mod tests {
    use super::Counter::{CpuUs, ReadBytes, SentBytes};
    use super::*;

    #[test]
    fn totals_continue_without_the_cost_of_the_restore() {
        let totals = |started_s, counters: &[(Counter, u64)]| Totals {
            started_s,
            counters: counters.iter().copied().collect(),
        };
        let carried = totals(1, &[(CpuUs, 1000), (ReadBytes, 7), (SentBytes, u64::MAX)]);
        let arrival = Arrival { carried, own: totals(2, &[(CpuUs, 300)]) };
        let continued = arrival.continued(&totals(2, &[(CpuUs, 350), (SentBytes, 1)]));
        assert_eq!(continued, totals(1, &[(CpuUs, 1050), (ReadBytes, 7), (SentBytes, u64::MAX)]));
    }
}
