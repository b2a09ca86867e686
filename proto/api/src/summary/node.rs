//! The summaries of a node.

use dray_model::node_probe::{NodeProbe, PROBE_FAILED};
use dray_proto::v1::{Condition, Liveness, Node, StatusLevel, StatusSummary};

use super::{new, qualify};
use crate::Object as _;

/// Sums up a node in kubectl's style, such as `Ready,Cordoned`.
pub fn of(node: &Node) -> StatusSummary {
    // `Ports` is only a warning.
    let is_failing = failing_probes(node).any(|probe| probe.r#type != NodeProbe::Ports.condition());
    let mut summary = match node.liveness() {
        Liveness::Ready if node.silent => new("Silent", StatusLevel::Warning),
        Liveness::Ready if is_failing => new("NotReady", StatusLevel::Critical),
        Liveness::Ready => new("Ready", StatusLevel::Ok),
        Liveness::Lost => new("Lost", StatusLevel::Critical),
        Liveness::Unspecified => new("Unknown", StatusLevel::Warning),
    };

    for probe in failing_probes(node) {
        qualify(&mut summary, &format!("{}Failed", probe.r#type), StatusLevel::Warning);
    }
    if node.off {
        qualify(&mut summary, "Off", StatusLevel::Warning);
    }
    if let Some((word, level)) = retirement(node) {
        qualify(&mut summary, word, level);
    }
    if !node.taints.is_empty() {
        qualify(&mut summary, "Tainted", StatusLevel::Ok);
    }
    if node.disk_pressure {
        qualify(&mut summary, "DiskPressure", StatusLevel::Critical);
    }

    summary
}

/// Returns the conditions of a node whose probes fail.
pub fn failing_probes(node: &Node) -> impl Iterator<Item = &Condition> {
    node.conditions.iter().filter(|condition| condition.reason == PROBE_FAILED)
}

/// Returns the most advanced step of taking a node out of service.
fn retirement(node: &Node) -> Option<(&'static str, StatusLevel)> {
    if node.deleting {
        Some(("Deleting", StatusLevel::Progressing))
    } else if node.condition("Drained").is_some_and(|drained| drained.status) {
        Some(("Drained", StatusLevel::Idle))
    } else if node.draining {
        Some(("Draining", StatusLevel::Progressing))
    } else {
        node.cordoned.then_some(("Cordoned", StatusLevel::Idle))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::summary::spelled;

    fn ready() -> Node {
        Node { liveness: Liveness::Ready.into(), ..Default::default() }
    }

    #[test]
    fn hidden_listener_leaves_node_ready() {
        for (probe, expected) in
            [("Ports", "Warning Ready,PortsFailed"), ("DNS", "Critical NotReady,DNSFailed")]
        {
            let failing = Condition {
                r#type: probe.into(),
                reason: PROBE_FAILED.into(),
                ..Default::default()
            };
            assert_eq!(spelled(&of(&Node { conditions: vec![failing], ..ready() })), expected);
        }
    }

    #[test]
    fn drain_hides_no_silence() {
        for (is_empty, silent, expected) in [
            (false, false, "Progressing Ready,Draining"),
            (true, false, "Idle Ready,Drained"),
            (true, true, "Warning Silent,Drained"),
        ] {
            let drained =
                Condition { r#type: "Drained".into(), status: is_empty, ..Default::default() };
            let conditions = vec![drained];
            let node = Node { cordoned: true, draining: true, silent, conditions, ..ready() };
            assert_eq!(spelled(&of(&node)), expected);
        }
    }
}
