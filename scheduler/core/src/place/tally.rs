//! Summarizes why nodes were filtered out, for example
//! `0/3 nodes: 1 cordoned, 2 insufficient memory (needs 64Mi, 32Mi free) at best, on node-2`.

use crate::refusal::Obstacle;
use dray_model::ids::NodeName;
use std::collections::BTreeMap;
use std::fmt;

/// Placement blockers of all nodes, counted by kind. For an insufficient resource, keeps the blocker of the
/// node with the most free.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    nodes: usize,
    fits: usize,
    kinds: BTreeMap<(u8, String), (usize, Obstacle, NodeName)>,
}

impl Tally {
    /// Counts a feasible node.
    pub fn count_fit(&mut self) {
        self.nodes += 1;
        self.fits += 1;
    }

    /// Returns the number of feasible nodes.
    pub fn fits(&self) -> usize {
        self.fits
    }

    /// Counts a node that was filtered out.
    pub fn count(&mut self, node: &NodeName, obstacle: Obstacle) {
        self.nodes += 1;
        let entry = self.kinds.entry(kind(&obstacle)).or_insert_with(|| (0, obstacle.clone(), node.clone()));
        entry.0 += 1;
        if obstacle.free() > entry.1.free() {
            (entry.1, entry.2) = (obstacle, node.clone());
        }
    }
}

fn is_amount(obstacle: &Obstacle) -> bool {
    matches!(
        obstacle,
        Obstacle::Cpu { .. }
            | Obstacle::Memory { .. }
            | Obstacle::Pids { .. }
            | Obstacle::Disk { .. }
            | Obstacle::Counted { .. }
            | Obstacle::MemoryInUse { .. }
    )
}

/// Returns a blocker's grouping key: its display order, and the detail that distinguishes blockers of the
/// same kind.
fn kind(obstacle: &Obstacle) -> (u8, String) {
    match obstacle {
        Obstacle::Lost => (0, String::new()),
        Obstacle::Cordoned => (1, String::new()),
        Obstacle::Draining => (2, String::new()),
        Obstacle::Label { label } => (3, label.clone()),
        Obstacle::NoCriu => (4, String::new()),
        Obstacle::OlderCriu { .. } => (5, String::new()),
        Obstacle::CpuFeatures { lacks } => (6, lacks.clone()),
        Obstacle::NoEngine => (7, String::new()),
        Obstacle::Leftover { .. } => (8, String::new()),
        Obstacle::VolumeLost { volume, .. } => (0, volume.to_string()),
        Obstacle::Elsewhere { volume, .. } => (12, volume.to_string()),
        Obstacle::HostPath { path } => (3, path.clone()),
        Obstacle::DiskPressure => (15, String::new()),
        Obstacle::NoPacketFilter => (14, String::new()),
        Obstacle::NotShared { path } => (8, path.clone()),
        Obstacle::Foreign { node } => (12, node.to_string()),
        Obstacle::Cpu { .. } => (9, String::new()),
        Obstacle::Memory { .. } => (10, String::new()),
        Obstacle::Pids { .. } => (11, String::new()),
        Obstacle::Disk { .. } => (13, String::new()),
        Obstacle::Silent => (16, String::new()),
        Obstacle::Selector { selector } => (17, selector.clone()),
        Obstacle::Taint { taint } => (18, taint.clone()),
        Obstacle::Affinity { workload } => (19, workload.to_string()),
        Obstacle::AntiAffinity { workload } => (20, workload.to_string()),
        Obstacle::Skew { key } => (21, key.clone()),
        Obstacle::Counted { resource, .. } => (22, resource.clone()),
        Obstacle::MemoryInUse { .. } => (23, String::new()),
    }
}

/// Formats a blocker as one item of the summary.
fn item(obstacle: &Obstacle) -> String {
    match obstacle {
        Obstacle::Lost => "lost".into(),
        Obstacle::Cordoned => "cordoned".into(),
        Obstacle::Draining => "draining".into(),
        Obstacle::DiskPressure => "under disk pressure".into(),
        Obstacle::Label { label } => format!("without label {label}"),
        Obstacle::NoCriu => "without CRIU".into(),
        Obstacle::OlderCriu { .. } => "with an older CRIU".into(),
        Obstacle::CpuFeatures { lacks } => format!("without CPU features {lacks}"),
        Obstacle::NoEngine => "without a dirty page tracking method in common with the source".into(),
        Obstacle::Leftover { .. } => "still cleaning up an earlier migration".into(),
        Obstacle::VolumeLost { volume, node } => format!("lost with volume {volume} ({node})"),
        Obstacle::HostPath { path } => format!("without host path {path} (see `host_paths` in the node agent's config)"),
        Obstacle::NoPacketFilter => "without a firewall, which `allowFrom` and `egress` require".into(),
        Obstacle::NotShared { path } => format!("not sharing host path {path} with the source"),
        Obstacle::Foreign { node } => format!("other than the daemon task's node ({node})"),
        Obstacle::Elsewhere { volume, node } => format!("without volume {volume}, which is on {node}"),
        Obstacle::Cpu { .. }
        | Obstacle::Memory { .. }
        | Obstacle::Pids { .. }
        | Obstacle::Disk { .. }
        | Obstacle::Counted { .. }
        | Obstacle::MemoryInUse { .. } => obstacle.to_string(),
        Obstacle::Silent => "silent".into(),
        Obstacle::Selector { selector } => format!("not matching `{selector}`"),
        Obstacle::Taint { taint } => format!("with untolerated taint {taint}"),
        Obstacle::Affinity { workload } => format!("without a task of {workload}"),
        Obstacle::AntiAffinity { workload } => format!("with a task of {workload}"),
        Obstacle::Skew { key } => format!("in a {key} that would violate topology spread"),
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.nodes {
            0 => write!(f, "no nodes available"),
            nodes => {
                let items =
                    self.kinds.values().map(|(count, obstacle, node)| match (is_amount(obstacle), count) {
                        (true, 1) => format!("1 {} on {node}", item(obstacle)),
                        (true, _) => format!("{count} {} at best, on {node}", item(obstacle)),
                        (false, _) => format!("{count} {}", item(obstacle)),
                    });
                let items: Vec<String> = items.collect();
                write!(f, "{}/{nodes} nodes: {}", self.fits, items.join(", "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::resources::MemoryBytes;

    #[test]
    fn obstacles_are_counted_and_the_best_amount_is_shown() {
        let memory =
            |free: u64| Obstacle::Memory { needs: MemoryBytes(64 << 20), free: MemoryBytes(free << 20) };
        let mut tally = Tally::default();
        assert_eq!(tally.to_string(), "no nodes available");
        for (node, obstacle) in [("a", memory(16)), ("b", Obstacle::Cordoned), ("c", memory(32))] {
            tally.count(&node.parse().unwrap(), obstacle);
        }
        assert_eq!(
            tally.to_string(),
            "0/3 nodes: 1 cordoned, 2 insufficient memory (needs 64Mi, 32Mi free) at best, on c"
        );
    }
}
