//! Estimates how much of a task has to travel to a node, and how long that takes.

use std::collections::BTreeMap;
use std::time::Duration;

use dray_model::{Migration, MigrationPhase, NodeName, TaskId};

use crate::state::State;

/// The assumed transfer rate until a large migration has measured it, in bytes per second: 1
/// Gbit/s.
const DEFAULT_RATE: u64 = 110_000_000;
/// The size from which a migration's duration says something about the rate. A judgment: at the
/// default rate, this takes over half a second.
const MEASURABLE_BYTES: u64 = 64 << 20;
/// How many times faster than sending a volume it is assumed to be to compare it with a base. A
/// guess: too high a value misses a drain's deadline, and too low a one declares tasks late.
const BASE_SPEEDUP: u64 = 4;

/// What it takes to send a task once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferEstimate {
    /// Memory, files, and what the target lacks of the volumes.
    pub bytes: u64,
    /// At the link's measured rate, or the task's limit.
    pub duration: Duration,
}

/// The volumes of a task that may migrate.
#[derive(Debug, Clone, Default)]
pub struct VolumeTransfer {
    used_bytes: u64,
    copies: BTreeMap<NodeName, RemoteCopy>,
}

#[derive(Debug, Clone, Default)]
struct RemoteCopy {
    reserved_bytes: u64,
    is_up_to_date: bool,
}

/// The rates of the last large migrations that had no bandwidth limit, newest first.
#[derive(Debug, Clone)]
pub(crate) struct LinkRates<'a>(Vec<(&'a Migration, u64)>);

impl VolumeTransfer {
    /// `used_bytes` is what the task's node claims.
    pub(crate) fn of(state: &State, task: &TaskId, used_bytes: u64) -> Self {
        let mut size_bytes = 0;
        let mut copies = BTreeMap::<_, RemoteCopy>::new();
        for volume in state.carried_volumes(task) {
            size_bytes = volume.size_bytes.saturating_add(size_bytes);
            for replica in volume.replicas() {
                let copy = copies.entry(replica.node.clone()).or_default();
                copy.reserved_bytes += volume.reserved_bytes;
                copy.is_up_to_date =
                    volume.replica.as_ref() == Some(replica) && replica.at_ms.is_some();
            }

            // The base of a running migration may be new.
            for base in volume.bases.iter().filter(|base| base.unused_since_ms.is_some()) {
                copies.entry(base.node.clone()).or_default();
            }
        }

        Self { used_bytes: used_bytes.min(size_bytes), copies }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    pub(crate) fn has_copy_on(&self, node: &NodeName) -> bool {
        self.copies.contains_key(node)
    }

    /// The disk capacity that the volumes already reserve on a node.
    pub(crate) fn reserved_bytes_on(&self, node: &NodeName) -> u64 {
        self.copies.get(node).map_or(0, |copy| copy.reserved_bytes)
    }

    /// The effort of a migration to `node`, in bytes to send.
    pub(crate) fn bytes_to_send_to(&self, node: &NodeName) -> u64 {
        match self.copies.get(node) {
            Some(copy) if copy.is_up_to_date => 0,
            Some(_) => self.used_bytes / BASE_SPEEDUP,
            None => self.used_bytes,
        }
    }

    /// The effort of a migration to the node that makes it cheapest.
    pub(crate) fn least_bytes_to_send(&self, state: &State) -> u64 {
        let open = self
            .copies
            .keys()
            .filter(|name| state.node(name).is_some_and(|node| node.is_schedulable()));
        open.map(|node| self.bytes_to_send_to(node)).min().unwrap_or(self.used_bytes)
    }
}

impl<'a> LinkRates<'a> {
    pub(crate) fn of(state: &'a State) -> Self {
        Self(
            successful_migrations_newest_first(state)
                .filter_map(|migration| Some((migration, rate(migration)?)))
                .collect(),
        )
    }

    /// In bytes per second.
    pub(crate) fn typical(&self) -> u64 {
        self.median(|_| true).unwrap_or(DEFAULT_RATE)
    }

    /// In bytes per second.
    pub(crate) fn between(&self, one: &NodeName, other: &NodeName) -> u64 {
        self.median(|migration| {
            [(one, other), (other, one)].contains(&(&migration.source, &migration.target))
        })
        .unwrap_or_else(|| self.typical())
    }

    fn median(&self, counts: impl Fn(&Migration) -> bool) -> Option<u64> {
        let mut rates: Vec<u64> = self
            .0
            .iter()
            .filter(|(migration, _)| counts(migration))
            .map(|(_, rate)| *rate)
            .take(9)
            .collect();
        rates.sort_unstable();
        rates.get(rates.len() / 2).copied()
    }
}

pub(crate) fn transfer_time(bytes: u64, bytes_per_s: u64) -> Duration {
    Duration::from_millis(bytes / (bytes_per_s / 1000).max(1))
}

/// Returns the successful migrations, newest first.
pub(super) fn successful_migrations_newest_first(
    state: &State,
) -> impl Iterator<Item = &Migration> {
    state.migrations().values().rev().filter(|migration| migration.phase == MigrationPhase::Cleaned)
}

/// Only the first round is sure to be spent sending, and not comparing or waiting.
fn rate(migration: &Migration) -> Option<u64> {
    let round = migration.stats.rounds.first()?;
    (round.sent_bytes >= MEASURABLE_BYTES && migration.params.bandwidth_bytes_per_s.is_none())
        .then(|| (round.sent_bytes / (round.took_us / 1000).max(1)).saturating_mul(1000))
}
