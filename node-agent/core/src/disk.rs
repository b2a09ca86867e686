//! Decides which containers to kill for using too much of the node's disk. Volumes are not counted, because
//! they have fixed sizes.

use std::collections::BTreeMap;

/// A node's disk usage limits, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct DiskLimits {
    /// Maximum disk usage of one container.
    pub container_bytes: u64,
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

impl DiskLimits {
    /// Whether free disk space has dropped enough since the last scan to measure the containers' disk usage
    /// again.
    pub fn needs_rescan(&self, free_bytes_then: u64, free_bytes: u64) -> bool {
        let step = (self.container_bytes.min(self.reserve_bytes) / 8).max(1 << 20);
        free_bytes_then.saturating_sub(free_bytes) >= step
    }

    /// Returns the containers to kill for using too much disk space, each with a user-facing reason.
    pub fn offenders<'l, C: Ord>(
        &self,
        before: &DiskUsage<C>,
        now: &'l DiskUsage<C>,
    ) -> Vec<(&'l C, String)> {
        let reason = |container: &'l C, why: &str| {
            let mib = now.written_bytes[container].div_ceil(1 << 20);
            (
                container,
                format!(
                    "killed after writing {mib} MiB outside its volumes: {why}; use a volume for this data"
                ),
            )
        };
        let limit =
            format!("the node's limit is {} MiB (`limits.container_files`)", self.container_bytes >> 20);
        let above = now.written_bytes.iter().filter(|(_, bytes)| **bytes > self.container_bytes);
        let mut offenders: Vec<_> = above.map(|(container, _)| reason(container, &limit)).collect();
        // A container that was already over the limit at the previous scan could not be killed, and frees no
        // space.
        let is_stuck =
            |one: &C| before.written_bytes.get(one).is_some_and(|bytes| *bytes > self.container_bytes);
        if offenders.iter().all(|(one, _)| is_stuck(one)) {
            let filling = self.fastest_growing(before, now).filter(|one| !is_stuck(one));
            offenders.extend(filling.map(|one| reason(one, "the node's disk is nearly full")));
        }
        offenders
    }

    /// Returns the large container whose disk usage grows fastest, once free space falls below half of the
    /// amount to keep free. Returns `None` if something other than large containers is filling the disk.
    fn fastest_growing<'l, C: Ord>(&self, before: &DiskUsage<C>, now: &'l DiskUsage<C>) -> Option<&'l C> {
        let grown =
            |one: &C| now.written_bytes[one].saturating_sub(*before.written_bytes.get(one).unwrap_or(&0));
        let large = now.written_bytes.keys().filter(|one| now.written_bytes[one] > self.reserve_bytes);
        let lost = before.free_bytes.saturating_sub(now.free_bytes);
        let is_much = lost > (self.reserve_bytes / 8).min(before.free_bytes / 2);
        let are_cause = is_much && large.clone().map(grown).sum::<u64>() > lost / 2;
        large.max_by_key(|one| grown(one)).filter(|_| are_cause && now.free_bytes < self.reserve_bytes / 2)
    }
}

/// Whether the node is under disk pressure. Pressure starts when free space falls below `reserve_bytes` and,
/// to avoid flapping, ends only 25% above it.
pub fn is_under_pressure(was_under_pressure: bool, free_bytes: u64, reserve_bytes: u64) -> bool {
    let margin_bytes = if was_under_pressure { reserve_bytes / 4 } else { 0 };
    free_bytes < reserve_bytes.saturating_add(margin_bytes)
}

/// Returns the desired size of the ballast file, or `None` to leave it unchanged. The node agent holds disk
/// space in this file, and releases it so that a task can migrate off a full disk.
pub fn ballast_bytes(is_task_leaving: bool, free_bytes: u64, reserve_bytes: u64) -> Option<u64> {
    if is_task_leaving && free_bytes < reserve_bytes {
        return Some(0);
    }
    // Use at most the pressure margin, and only if it is free: creating the file must not cause disk
    // pressure.
    (!is_under_pressure(true, free_bytes, reserve_bytes)).then_some((reserve_bytes / 4).min(64 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ballast_yields_to_migration_and_causes_no_pressure() {
        for (is_leaving, free_bytes, expected) in
            [(true, 0, Some(0)), (false, 0, None), (false, 124, None), (false, 125, Some(25))]
        {
            assert_eq!(ballast_bytes(is_leaving, free_bytes, 100), expected, "{is_leaving} {free_bytes}");
        }
    }

    #[test]
    fn disk_pressure_has_hysteresis() {
        for (before, free_bytes, expected) in
            [(false, 100, false), (false, 99, true), (true, 124, true), (true, 125, false)]
        {
            assert_eq!(is_under_pressure(before, free_bytes, 100), expected, "{before} {free_bytes}");
        }
    }

    #[test]
    fn kills_only_offenders() {
        let rules = DiskLimits { container_bytes: 100, reserve_bytes: 10 };
        let usage = |free_bytes, [a, b]: [u64; 2]| DiskUsage {
            free_bytes,
            written_bytes: [('a', a), ('b', b)].into(),
        };
        let killed =
            |before, now| rules.offenders(&before, &now).iter().map(|(one, _)| *one).collect::<String>();
        assert_eq!(
            killed(usage(4, [90, 20]), usage(3, [91, 20])),
            "",
            "small growth on an already full disk"
        );
        assert_eq!(
            killed(usage(50, [101, 20]), usage(4, [101, 66])),
            "ab",
            "the first container can't be killed"
        );
        for (case, now, expected) in [
            ("at the limit", usage(40, [100, 20]), ""),
            ("above the limit", usage(39, [101, 20]), "a"),
            ("killing one frees enough space", usage(0, [101, 59]), "a"),
            ("the smaller one fills the disk", usage(4, [91, 65]), "b"),
            ("half of the reserve is left", usage(5, [90, 65]), ""),
            ("something else fills the disk", usage(0, [91, 21]), ""),
        ] {
            assert_eq!(killed(usage(50, [90, 20]), now), expected, "{case}");
        }
    }
}
