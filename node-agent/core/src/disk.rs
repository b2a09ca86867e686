//! Decides who gets the space of the node's disk.
//!
//! A volume that reserves its whole size is *thick*: the space is allocated in its image. Any other
//! volume is *thin*, and the unallocated part of its reservation is *promised* to it. Promised space
//! doesn't count as free anywhere in this module.
//!
//! Thin volumes and writable layers can together exceed the disk. Their limits therefore shrink
//! with the free space, and a container that fills the disk is killed.

use std::collections::BTreeMap;

/// A node's disk usage limits, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct DiskLimits {
    /// Disk space to keep free.
    pub reserve_bytes: u64,
}

/// The result of one disk usage scan.
#[derive(Debug)]
pub struct DiskUsage<Container> {
    pub free_bytes: u64,
    /// Bytes that each container has written outside its volumes.
    pub written_bytes: BTreeMap<Container, u64>,
}

/// The space of a thin volume or a writable layer.
#[derive(Debug, Clone, Copy)]
pub struct ThinUsage {
    /// Zero for a writable layer.
    pub reserved_bytes: u64,
    /// What its image occupies on the node's disk.
    pub allocated_bytes: u64,
    /// What its files take, including those that haven't been written to the image yet.
    pub used_bytes: u64,
}

impl ThinUsage {
    /// The free space that nothing else may take.
    pub fn promised_bytes(&self) -> u64 {
        self.reserved_bytes.saturating_sub(self.allocated_bytes)
    }
}

impl DiskLimits {
    /// The free space that allocating a volume must leave, so that it causes no disk pressure.
    pub fn spare_bytes(&self) -> u64 {
        self.reserve_bytes.saturating_add(self.reserve_bytes / 2)
    }

    /// How much a thin volume may hold. Beyond its reservation, it can cause disk pressure, which
    /// moves tasks away, but gets no container killed.
    pub fn volume_limit_bytes(&self, volume: ThinUsage, free_bytes: u64) -> u64 {
        let stored_bytes = volume.used_bytes.min(volume.allocated_bytes);
        (stored_bytes + volume.promised_bytes())
            .saturating_add(free_bytes.saturating_sub(self.reserve_bytes / 2))
    }

    /// How much a writable layer may hold while space is promised. The limit is late enough for
    /// [`Self::container_to_evict`] to find the container.
    pub fn layer_limit_bytes(&self, layer: ThinUsage, free_bytes: u64) -> u64 {
        /// Every layer has this much allocated in advance.
        const PREALLOCATED_BYTES: u64 = 8 << 20;

        let own_bytes = layer.allocated_bytes.min(layer.used_bytes + PREALLOCATED_BYTES);
        own_bytes.saturating_add(free_bytes.saturating_sub(self.reserve_bytes / 4))
    }

    /// Whether free disk space has dropped enough since the last scan to measure the containers'
    /// disk usage again.
    pub fn needs_rescan(&self, free_bytes_then: u64, free_bytes: u64) -> bool {
        let step = (self.reserve_bytes / 8).max(1 << 20);
        free_bytes_then.saturating_sub(free_bytes) >= step
    }

    /// Returns the container to kill for filling the disk, with a user-facing reason.
    pub fn container_to_evict<'l, C: Ord>(
        &self,
        before: &DiskUsage<C>,
        now: &'l DiskUsage<C>,
    ) -> Option<(&'l C, String)> {
        let container = self.fastest_growing(before, now)?;
        let mib = now.written_bytes[container].div_ceil(1 << 20);
        let reason = format!(
            "killed after writing {mib} MiB outside its volumes: the node's disk is nearly full; \
             use a volume for this data"
        );
        Some((container, reason))
    }

    /// Returns the large container whose disk usage grows fastest, once free space falls below half
    /// of the amount to keep free. Returns `None` if something other than large containers is
    /// filling the disk.
    fn fastest_growing<'l, C: Ord>(
        &self,
        before: &DiskUsage<C>,
        now: &'l DiskUsage<C>,
    ) -> Option<&'l C> {
        let grown = |one: &C| {
            now.written_bytes[one].saturating_sub(*before.written_bytes.get(one).unwrap_or(&0))
        };
        let large =
            now.written_bytes.keys().filter(|one| now.written_bytes[one] > self.reserve_bytes);
        let lost = before.free_bytes.saturating_sub(now.free_bytes);
        let is_much = lost > (self.reserve_bytes / 8).min(before.free_bytes / 2);
        let are_cause = is_much && large.clone().map(grown).sum::<u64>() > lost / 2;
        let is_nearly_full = now.free_bytes < self.reserve_bytes / 2;

        if are_cause && is_nearly_full { large.max_by_key(|one| grown(one)) } else { None }
    }
}

/// Whether the node is under disk pressure. Pressure starts when free space falls below
/// `reserve_bytes` and, to avoid flapping, ends only 25% above it.
pub fn is_under_pressure(was_under_pressure: bool, free_bytes: u64, reserve_bytes: u64) -> bool {
    let margin_bytes = if was_under_pressure { reserve_bytes / 4 } else { 0 };
    free_bytes < reserve_bytes.saturating_add(margin_bytes)
}

/// Returns the desired size of the ballast file, or `None` to leave it unchanged. The node agent
/// holds disk space in this file, and releases it so that a task can migrate off a full disk.
pub fn ballast_bytes(is_task_leaving: bool, free_bytes: u64, reserve_bytes: u64) -> Option<u64> {
    if is_task_leaving && free_bytes < reserve_bytes {
        return Some(0);
    }
    // Use at most the pressure margin, and only if it is free: creating the file must not cause
    // disk pressure.
    (!is_under_pressure(true, free_bytes, reserve_bytes))
        .then_some((reserve_bytes / 4).min(64 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ballast_yields_to_migration_and_causes_no_pressure() {
        for (is_leaving, free_bytes, expected) in
            [(true, 0, Some(0)), (false, 0, None), (false, 124, None), (false, 125, Some(25))]
        {
            assert_eq!(
                ballast_bytes(is_leaving, free_bytes, 100),
                expected,
                "{is_leaving} {free_bytes}"
            );
        }
    }

    #[test]
    fn disk_pressure_has_hysteresis() {
        for (before, free_bytes, expected) in
            [(false, 100, false), (false, 99, true), (true, 124, true), (true, 125, false)]
        {
            assert_eq!(
                is_under_pressure(before, free_bytes, 100),
                expected,
                "{before} {free_bytes}"
            );
        }
    }

    #[test]
    fn thin_volume_keeps_its_reservation_and_leaves_the_reserve() {
        let limits = DiskLimits { reserve_bytes: 20 };
        for (case, allocated_bytes, used_bytes, free_bytes, expected) in [
            ("the disk is full", 30, 30, 0, 100),
            ("metadata counts", 30, 25, 0, 95),
            ("unwritten files count", 30, 90, 0, 100),
            ("it may take free space", 30, 30, 50, 140),
            ("it has outgrown its reservation", 200, 200, 10, 200),
        ] {
            let volume = ThinUsage { reserved_bytes: 100, allocated_bytes, used_bytes };
            assert_eq!(limits.volume_limit_bytes(volume, free_bytes), expected, "{case}");
        }
    }

    #[test]
    fn layer_gets_only_free_space() {
        let limits = DiskLimits { reserve_bytes: 40 << 20 };
        for (case, [allocated, used, free], expected) in [
            ("it keeps its own", [8, 1, 0], 8),
            ("it may take free space", [8, 1, 50], 48),
            ("unwritten files count", [8, 45, 50], 48),
            ("deleted files may not be overwritten", [100, 1, 0], 9),
        ] {
            let layer = ThinUsage {
                reserved_bytes: 0,
                allocated_bytes: allocated << 20,
                used_bytes: used << 20,
            };
            assert_eq!(limits.layer_limit_bytes(layer, free << 20) >> 20, expected, "{case}");
        }
    }

    #[test]
    fn kills_only_offenders() {
        let rules = DiskLimits { reserve_bytes: 10 };
        let usage = |free_bytes, [a, b]: [u64; 2]| DiskUsage {
            free_bytes,
            written_bytes: [('a', a), ('b', b)].into(),
        };
        let killed = |before, now| {
            rules.container_to_evict(&before, &now).iter().map(|(one, _)| *one).collect::<String>()
        };

        assert_eq!(
            killed(usage(4, [90, 20]), usage(3, [91, 20])),
            "",
            "small growth on an already full disk"
        );

        for (case, now, expected) in [
            ("the smaller one fills the disk", usage(4, [91, 65]), "b"),
            ("half of the reserve is left", usage(5, [90, 65]), ""),
            ("something else fills the disk", usage(0, [91, 21]), ""),
        ] {
            assert_eq!(killed(usage(50, [90, 20]), now), expected, "{case}");
        }
    }
}
