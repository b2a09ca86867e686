//! Random workloads that combine sizes, rules, budgets, pools, replicas and autoscaling.

use dray_model::object::{ObjectDefinition, ObjectSpec};
use dray_model::spec::Labels;
use dray_scheduler_core::command::{ImportedImage, Op};
use serde_json::{Value, json};

use crate::names::{DAEMON, name, workload};
use crate::rng::SimRng;

/// Replaces the baseline's workloads.
pub(super) fn initial(rng: &mut SimRng) -> Vec<Op> {
    let addresses = [json!({"first": "10.78.200.1", "last": "10.78.200.9"})];
    let pool = json!({"network": "10.78.0.0/16", "addresses": addresses, "namespaces": []});
    let spec = ObjectSpec::IpPool(serde_json::from_value(pool).expect("a valid pool"));

    vec![
        // The image's only holder may have been deleted.
        Op::ImportImage(ImportedImage {
            node: name(1),
            reference: "app:1".into(),
            digest: "sha256:a".into(),
            size_bytes: 1,
            charge: None,
            volumes: Vec::new(),
        }),
        Op::DeleteWorkload { name: workload("web"), volumes: true },
        Op::DeleteWorkload { name: workload("db"), volumes: true },
        Op::PutObject(Box::new(ObjectDefinition {
            name: "lan".into(),
            labels: Labels::new(),
            spec,
        })),
        apply(DAEMON, base("daemon")),
        stateless(rng),
        stateful(rng),
    ]
}

/// Scales, resizes or updates a workload.
pub(super) fn random(rng: &mut SimRng) -> Op {
    if rng.chance(500) { stateless(rng) } else { stateful(rng) }
}

fn stateless(rng: &mut SimRng) -> Op {
    let mut spec = service(rng);
    spec["replicas"] = json!(rng.range(1..5));
    if rng.chance(300) {
        spec["template"]["affinity"] = json!({"awayFrom": ["api"]});
    }

    if rng.chance(300) {
        spec["autoscaling"] =
            json!({"maxReplicas": 4, "targetCpu": rng.pick(&["1", "3"]), "scaleDownDelay": "10s"});
    }

    apply("api", spec)
}

fn stateful(rng: &mut SimRng) -> Op {
    let mut spec = service(rng);
    let volume = json!({"name": "data", "mountPath": "/data", "replicas": 2, "replicationInterval": "5s", "maxLag": "20s"});
    spec["template"]["containers"][0]["volumes"] = json!([volume]);
    spec["priority"] = json!(rng.range(0..2));
    if rng.chance(200) {
        spec["floatingIP"] = json!("auto");
    }
    apply("store", spec)
}

fn service(rng: &mut SimRng) -> Value {
    let mut spec = base("service");
    let container = &mut spec["template"]["containers"][0];
    container["env"] = json!([{"name": "VERSION", "value": rng.range(0..2).to_string()}]);
    container["resources"] =
        json!({"requests": {"memory": rng.pick(&["200Mi", "200Mi", "500Mi", "1100Mi"])}});

    if rng.chance(400) {
        spec["template"]["nodeSelector"] = json!({"zone": rng.range(0..2).to_string()});
    }
    if rng.chance(300) {
        spec["maxUnavailable"] = json!(1);
    }
    if rng.chance(300) {
        spec["migration"]["fallback"] = json!("restart");
    }
    spec
}

fn base(kind: &str) -> Value {
    json!({
        "kind": kind,
        "replicas": 1,
        "template": {
            "containers": [{"name": "main", "image": "app:1"}],
            "restart": {"backoff": "200ms", "backoffMax": "2s"},
        },
        "migration": {"timeout": "20s", "onTimeout": "force"},
        "update": {"minReady": "2s", "progressDeadline": "40s"},
    })
}

fn apply(name: &str, spec: Value) -> Op {
    let spec = serde_json::from_value(spec).expect("a valid spec");
    Op::ApplyWorkload { name: workload(name), labels: Labels::new(), spec }
}
