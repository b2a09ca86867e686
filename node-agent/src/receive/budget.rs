//! Divides this node's free memory among incoming migrations.
//!
//! Each task gets a reservation based on its declared memory usage. All reservations together take
//! at most half of the available memory. The other half is for the restored processes, which need
//! the same amount again until the page store has been drained into them. Pages beyond a
//! reservation spill to disk.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use dray_migration::PAGE_BYTES;
use parking_lot::Mutex;
use procfs::{Current as _, Meminfo};

/// A task's memory may grow during its migration, so the source may send this multiple of the size
/// that it declared, plus [`GROWTH_ALLOWANCE_BYTES`]. Generous, since it only has to stop a
/// malicious source.
const MAX_GROWTH_FACTOR: u64 = 4;
/// Bytes that a migration's source may send in addition to [`MAX_GROWTH_FACTOR`] times the size
/// that it declared for the task. This lets a tiny task grow too.
const GROWTH_ALLOWANCE_BYTES: u64 = 1 << 30;

/// Total bytes of memory reserved for incoming migrations. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemoryBudget(Arc<Mutex<u64>>);

/// Memory reserved for one incoming task. Dropped when the transfer completes, because the kernel's
/// own accounting then includes that memory.
#[derive(Debug)]
pub(super) struct MemoryReservation {
    budget: MemoryBudget,
    pub(super) bytes: u64,
}

impl MemoryBudget {
    /// Reserves memory for an incoming migration whose source declared that the task uses
    /// `needs_bytes`.
    pub(super) fn reserve(&self, needs_bytes: u64) -> Result<MemoryReservation> {
        let available = available()?;
        let mut shared = self.0.lock();
        let bytes = reservation_size(available, *shared, needs_bytes);
        *shared += bytes;
        Ok(MemoryReservation { budget: self.clone(), bytes })
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        *self.budget.0.lock() -= self.bytes;
    }
}

/// Computes how much memory to reserve for an incoming task: twice its declared size, if available.
/// Memory that other migrations have already received counts both as reserved and as no longer
/// free, so the result may be too small but never too large.
fn reservation_size(available: u64, shared: u64, needs_bytes: u64) -> u64 {
    let rest = (available / 2).saturating_sub(shared);
    needs_bytes.saturating_mul(2).min(rest) / PAGE_BYTES * PAGE_BYTES
}

/// Returns the maximum number of bytes that a well-behaved migration source sends for a task with a
/// declared size of `needs_bytes`.
pub(super) fn max_transfer_bytes(needs_bytes: u64) -> u64 {
    needs_bytes.saturating_mul(MAX_GROWTH_FACTOR).saturating_add(GROWTH_ALLOWANCE_BYTES)
}

fn available() -> Result<u64> {
    let meminfo = Meminfo::current().context("failed to read /proc/meminfo")?;
    meminfo.mem_available.context("/proc/meminfo has no MemAvailable")
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn reservations_use_at_most_half_of_memory() {
        for (available, shared, needs, expected) in [
            (16 * GIB, 0, GIB, 2 * GIB),
            (16 * GIB, 0, 100 * GIB, 8 * GIB),
            (16 * GIB, 7 * GIB, GIB, GIB),
            (16 * GIB, 8 * GIB, GIB, 0),
            (16 * GIB, 9 * GIB, GIB, 0),
            (16 * GIB, 0, 5000, 8192),
        ] {
            assert_eq!(
                reservation_size(available, shared, needs),
                expected,
                "{available} {shared} {needs}"
            );
        }
    }

    #[test]
    fn reservation_is_released_on_drop() {
        let budget = MemoryBudget::default();
        let all = budget.reserve(1 << 60).unwrap();
        assert!(all.bytes > 0);
        // Not necessarily zero: more memory may have become available in the meantime.
        assert!(budget.reserve(1 << 60).unwrap().bytes < all.bytes / 2);
        drop(all);
        assert_eq!(*budget.0.lock(), 0);
    }
}
