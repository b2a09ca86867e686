//! `stats --nodes`: what the tasks of each node use, beside what they have reserved.

use super::View;
use crate::output::text::{bytes, processors, share};
use dray_proto::v1::Node;
use serde::Serialize;

pub(super) const COLUMNS: [&str; 5] = ["NODE", "CPU USED", "CPU RESERVED", "MEMORY USED", "MEMORY RESERVED"];

/// What is shown of one node.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeView<'a> {
    node: &'a str,
    cpu_millis: Amount,
    memory_bytes: Amount,
}

#[derive(Serialize)]
struct Amount {
    used: u64,
    reserved: u64,
    capacity: u64,
}

impl<'a> NodeView<'a> {
    pub(super) fn of(node: &'a Node, containers: &[View<'_>]) -> NodeView<'a> {
        let here = || containers.iter().filter(|container| container.node == node.name);
        let (reserved, capacity) = (node.used.unwrap_or_default(), node.capacity.unwrap_or_default());
        #[expect(clippy::cast_possible_truncation, reason = "a few thousand")]
        let millis =
            (here().filter_map(|container| container.cpu_percent).sum::<f64>() * 10.0).round() as u64;
        let memory = here().map(|container| container.memory_bytes).fold(0, u64::saturating_add);
        NodeView {
            node: &node.name,
            cpu_millis: Amount {
                used: millis,
                reserved: reserved.cpu_millis(),
                capacity: capacity.cpu_millis(),
            },
            memory_bytes: Amount {
                used: memory,
                reserved: reserved.memory_bytes(),
                capacity: capacity.memory_bytes(),
            },
        }
    }

    pub(super) fn row(&self) -> Vec<String> {
        let cells = |of: &Amount, text| [of.used, of.reserved].map(|part| share(part, of.capacity, text));
        [&[self.node.to_owned()][..], &cells(&self.cpu_millis, processors), &cells(&self.memory_bytes, bytes)]
            .concat()
    }
}
