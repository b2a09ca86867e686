//! Two tenants who compete for a few ports, hosts and addresses, and the invariants that keep them
//! apart.

use std::collections::BTreeMap;

use dray_model::namespace::{NamespaceSpec, Quota};
use dray_model::object::ip_pool::IpPoolSpec;
use dray_model::object::{ObjectDefinition, ObjectSpec};
use dray_model::policy::{NamespacePolicy, PortRange};
use dray_model::spec::{Labels, WorkloadSpec};
use dray_model::{CpuMillis, Workload, WorkloadName};
use dray_scheduler_core::{Op, State};
use serde_json::json;

use crate::names::workload;
use crate::rng::SimRng;
use crate::violation::InvariantViolation;

/// The author of the tenants' commands, who has no role in the whole cluster.
pub const USER: &str = "tenant";

const NAMESPACES: [&str; 2] = ["shop", "team"];
const WORKLOADS: [&str; 3] = ["a.shop", "b.shop", "a.team"];
const ALLOWED_PORTS: PortRange = PortRange { first: 8000, last: 8001 };
const TASK_CPU: CpuMillis = CpuMillis(10);
/// How many tasks fit into a namespace's quota.
const QUOTA_TASKS: u64 = 2;

/// Returns the admin's operation that creates the namespaces and a pool of addresses.
pub fn setup() -> Op {
    let namespace = NamespaceSpec {
        quota: Quota { cpu: Some(CpuMillis(TASK_CPU.0 * QUOTA_TASKS)), ..Quota::default() },
        policy: NamespacePolicy {
            published_ports: vec![ALLOWED_PORTS],
            domains: ["test".into()].into(),
            ..NamespacePolicy::RESTRICTED
        },
        ..NamespaceSpec::default()
    };

    let pool = IpPoolSpec {
        network: "192.0.2.0/24".parse().expect("a valid network"),
        addresses: vec!["192.0.2.1-192.0.2.2".parse().expect("a valid range")],
        namespaces: [].into(),
    };

    let put = |name: &str, spec| {
        Op::PutObject(Box::new(ObjectDefinition { name: name.into(), labels: Labels::new(), spec }))
    };
    let mut steps = vec![put("public", ObjectSpec::IpPool(pool))];
    steps.extend(NAMESPACES.map(|name| put(name, ObjectSpec::Namespace(namespace.clone()))));

    Op::Transaction { steps }
}

/// Returns the operations that delete the tenants' workloads, some of which no node can run.
pub fn cleanup() -> [Op; 3] {
    WORKLOADS.map(|name| Op::DeleteWorkload { name: workload(name), volumes: false })
}

/// Returns a tenant's operation, which often has to be refused.
pub fn random_op(rng: &mut SimRng) -> Op {
    let name = workload(rng.pick(&WORKLOADS).expect("there are workloads"));
    match rng.range(0..10) {
        0 => Op::DeleteWorkload { name, volumes: false },
        1 => Op::ScaleWorkload { name, replicas: rng.pick(&[0, 1, 3]).unwrap_or(0) },
        2 => Op::Transaction {
            steps: WORKLOADS.map(|name| random_apply(workload(name), rng)).into(),
        },
        3..6 => Op::UndoWorkload { name, to: None },
        _ => random_apply(name, rng),
    }
}

fn random_apply(name: WorkloadName, rng: &mut SimRng) -> Op {
    let host = rng.pick(&["a.x.test", "b.x.test", "*.x.test", "example.org"]);
    let route = json!({
        "host": host, "path": "/", "port": 80, "protocol": "http", "stripPrefix": false, "tls": "none", "directives": "",
    });
    let container = json!({
        "name": "main", "image": "app:1", "args": [rng.pick(&["a", "b"])], "resources": {"requests": {"cpu": TASK_CPU}},
        "ports": [{"port": 80, "publish": rng.pick(&[None, None, Some(8000), Some(8001), Some(22)])}],
    });

    let spec = json!({
        "kind": "service",
        "replicas": rng.pick(&[0, 0, 1, 2]),
        "priority": u8::from(rng.chance(100)),
        "floatingIP": rng.chance(200).then_some("auto"),
        "ingress": rng.chance(400).then_some(route).as_slice(),
        "lease": "0s",
        "update": {"minReady": "1s", "progressDeadline": "10s"},
        "template": {"containers": [container]},
    });

    let spec: WorkloadSpec = serde_json::from_value(spec).expect("a valid spec");
    Op::ApplyWorkload { name, labels: Labels::new(), spec: Box::new(spec.with_defaults()) }
}

/// Checks the state by brute force, without the indexes that admission uses.
///
/// # Errors
/// Fails if two workloads share a port, a host or an address, or if a tenant exceeds its policy or
/// its quota.
pub fn check(state: &State) -> Result<(), InvariantViolation> {
    let violated = |what| Err(InvariantViolation::TenantsCollide { what });
    let workloads: Vec<&Workload> =
        WORKLOADS.iter().filter_map(|name| state.workload(&workload(name))).collect();

    for (i, one) in workloads.iter().enumerate() {
        if exceeds_policy(one) {
            return violated(format!("{} exceeds its policy", one.name));
        }

        if let Some(other) =
            workloads[..i].iter().find(|other| share_port(one, other) || share_host(one, other))
        {
            return violated(format!("{} and {} share a port or a host", one.name, other.name));
        }
    }

    for namespace in NAMESPACES {
        let own = workloads.iter().filter(|one| one.name.namespace() == namespace && !one.deleting);
        if own.map(|one| u64::from(one.spec.replicas)).sum::<u64>() > QUOTA_TASKS {
            return violated(format!("{namespace} exceeds its quota"));
        }
    }

    let mut holders = BTreeMap::new();
    for task in state.tasks().values() {
        if let Some(ip) = task.floating_ip
            && let Some(other) = holders.insert(ip.address, &task.id)
        {
            return violated(format!("{} and {other} share {}", task.id, ip.address));
        }
    }
    Ok(())
}

fn exceeds_policy(one: &Workload) -> bool {
    one.spec.priority > 0
        || published(one).any(|port| port < ALLOWED_PORTS.first)
        || hosts(one).any(|host| host == "example.org")
}

fn share_port(one: &Workload, other: &Workload) -> bool {
    published(one).any(|port| published(other).any(|theirs| theirs == port))
}

fn share_host(one: &Workload, other: &Workload) -> bool {
    let is_foreign = one.name.namespace() != other.name.namespace();
    hosts(one).any(|host| {
        hosts(other).any(|theirs| {
            host == theirs || (is_foreign && dray_model::ingress::overlap(host, theirs))
        })
    })
}

fn published(one: &Workload) -> impl Iterator<Item = u16> {
    one.spec.template.ports().filter_map(|port| port.publish)
}

fn hosts(one: &Workload) -> impl Iterator<Item = &str> {
    one.spec.ingress.iter().filter(|_| !one.deleting).map(|route| route.host.as_str())
}
