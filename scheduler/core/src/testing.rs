//! Builders for small test clusters.

use std::net::{Ipv4Addr, SocketAddr};

use dray_model::ids::{NodeName, TaskId};
use dray_model::node::{Capabilities, NodeInfo};
use dray_model::resources::ResourceAmounts;
use dray_model::spec::{Labels, WorkloadSpec};

use crate::apply::apply;
use crate::command::{Command, ImportedImage, Op};
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::State;

/// Returns the node info that the agent of `node-<n>` registers with.
pub(crate) fn node_info(number: u8, memory_mib: u64) -> NodeInfo {
    NodeInfo {
        boot_id: "boot-1".into(),
        labels: Labels::new(),
        capacity: ResourceAmounts {
            cpu_millis: 4000,
            memory_bytes: memory_mib << 20,
            pids: 10_000,
            disk_bytes: 0,
        },
        peer_address: SocketAddr::from(([10, 77, 0, number], 7002)),
        underlay_ip: Ipv4Addr::new(10, 77, 0, number),
        capabilities: Capabilities {
            criu: "4.2.1".into(),
            cpus: 4,
            firewall: true,
            ..Capabilities::default()
        },
    }
}

/// Applies an operation as the next log entry.
pub(crate) fn run(state: &mut State, op: Op) -> Result<Reply, Refusal> {
    let index = state.applied() + 1;
    let now_ms = state.clock_ms() + 1;
    apply(state, index, &Command::new(now_ms, op)).result
}

/// Creates a cluster of nodes `node-1` to `node-<n>` with 1 GiB of memory each. All of them are
/// witness nodes.
pub(crate) fn cluster(nodes: u8) -> State {
    let mut state = State::new("10.88.0.0/16".parse().unwrap());
    for number in 1..=nodes {
        join(&mut state, number);
    }

    let members = state.nodes().keys().cloned().collect();
    run(&mut state, Op::ChooseWitnesses { members }).unwrap();
    let since = state.witnesses().since();
    run(&mut state, Op::PruneWitnessSets { since }).unwrap();

    state
}

/// Registers `node-<n>` with 1 GiB of memory.
pub(crate) fn join(state: &mut State, number: u8) {
    let name = format!("node-{number}").parse().unwrap();
    let info = Box::new(node_info(number, 1024));
    run(state, Op::RegisterNode { name, info }).unwrap();
}

/// Returns the spec of a service whose container declares the port 80.
pub(crate) fn workload_spec() -> WorkloadSpec {
    let container = serde_json::json!({"name": "main", "image": "web:1", "ports": [{"port": 80}]});
    let spec = serde_json::json!({"kind": "service", "replicas": 1, "template": {"containers": [container]}});
    serde_json::from_value::<WorkloadSpec>(spec).unwrap().with_defaults()
}

/// Imports the image of [`workload_spec`] on `node-1`.
pub(crate) fn import_image(state: &mut State) {
    let image = ImportedImage {
        node: "node-1".parse().unwrap(),
        reference: "web:1".into(),
        digest: "sha256:a".into(),
        size_bytes: 1,
        charge: None,
        volumes: Vec::new(),
    };
    run(state, Op::ImportImage(image)).unwrap();
}

/// Applies a task's workload, whose image must be `web:1`, and places the task on `node-1`.
pub(crate) fn place_task(state: &mut State, task: &str, spec: WorkloadSpec) -> (TaskId, NodeName) {
    let id: TaskId = task.parse().unwrap();
    let node: NodeName = "node-1".parse().unwrap();
    import_image(state);

    let name = id.workload.clone();
    for op in [
        Op::ApplyWorkload { name, labels: Labels::new(), spec: spec.into() },
        Op::CreateTask { workload: id.workload.clone(), slot: id.slot },
        Op::Place { task: id.clone(), node: node.clone() },
    ] {
        run(state, op).unwrap();
    }

    (id, node)
}
