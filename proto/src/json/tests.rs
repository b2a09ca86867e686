use std::net::Ipv4Addr;

use dray_model::catalog::{CatalogChange, CatalogNode, Service, ServiceTask};
use dray_model::limits::PORTS_MAX;
use dray_model::migration::{DirtyTracking, TransferStatus};
use dray_model::spec::{Port, Protocol, SessionAffinity};
use dray_model::task::Migratability;
use dray_model::usage::{NodeUsage, TaskUsage, UsageHistories};
use dray_model::validate::REPLICAS_MAX;
use prost::Message;
use serde_json::{Value, json};
use tonic::Code;

use super::*;
use crate::messages::{Report, UsageReport};

fn receive<M: Payload>(message: &impl Serialize) -> Result<M, Status> {
    M::read(to_json(message).encode_to_vec().into())
}

/// Returns `message` with another value at a JSON pointer.
fn with(mut message: Value, pointer: &str, value: Value) -> Value {
    *message.pointer_mut(pointer).unwrap() = value;
    message
}

#[track_caller]
fn assert_refused<M: Payload>(message: &Value, problem: &str) {
    let refused = receive::<M>(message).err().expect("the message should be refused");
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    assert!(refused.message().contains(problem), "{refused}");
}

fn assignment() -> Value {
    json!({
        "generation": 7,
        "tasks": { "web-0": {
            "task": "web-0", "epoch": 1, "revision": 1, "ip": "10.88.0.2",
            "template": { "containers": [{ "name": "web", "image": "nginx:1" }] },
            "devices": { "first": 1, "count": 1 },
            "desired": "Run", "on_node_loss": "restart", "lease_ms": 0, "restarts": 0,
            "volumes": [], "finished": false, "network": { "egress": "all" },
        } },
        "images": { "nginx:1": {
            "reference": "nginx:1", "digest": "sha256:a", "holders": [], "unused": false,
        } },
        "migrations": {}, "routes": {}, "peers": {}, "checkpoints": {}, "volumes": {},
        "schedulers": [], "workloads": {},
    })
}

fn hello() -> Value {
    json!({ "Hello": {
        "name": "node-1", "protocol": 1, "oldest_protocol": 1, "volumes": {},
        "assignment": assignment(),
        "info": {
            "boot_id": "boot", "labels": {},
            "capacity": { "cpu_millis": 64_000, "memory_bytes": 1, "pids": 1 },
            "peer_address": "192.0.2.1:7100", "underlay_ip": "192.0.2.1",
            "capabilities": {
                "kernel": "6.1", "criu": "4.2", "cgroup": "v2", "agent_version": "1.0", "cpus": 64,
                "dirty_tracking": ["SoftDirty"], "addresses": [],
                "cpu_features": { "flags": [], "xsave_bytes": 0 },
            },
        },
    } })
}

fn report() -> Value {
    json!({ "Report": {
        "tasks": [{
            "task": "web-0", "epoch": 1, "phase": "Running", "message": "", "restarts": 0,
            "since_ms": 1, "last_exit": null, "migratability": "Migratable",
            "containers": [{ "name": "web", "running": true, "ready": true }],
        }],
        "images": [
            { "reference": "nginx:1", "digest": "sha256:a", "size_bytes": 1, "removed": false },
        ],
        "migrations": [{
            "migration": "m-1", "side": "Target", "milestone": "Restored",
            "stats": {
                "steps": [], "rounds": [], "bytes": { "memory": 0, "files": 0, "checkpoint": 0 },
                "frozen_bytes": 0, "files_renumbered": false, "engine": "criu", "memory_bytes": 0,
                "freeze_us": 0, "throttle_percent": 0,
            },
        }],
        "discarded_volumes": [], "failures": null,
    } })
}

fn receive_report(message: &Value) -> Report {
    match receive(message).unwrap() {
        AgentMessage::Report(report) => report,
        other => panic!("expected a report, got {other:?}"),
    }
}

#[test]
fn invalid_hello_is_refused() {
    receive::<AgentMessage>(&hello()).unwrap();

    for (pointer, value, problem) in [
        ("/name", json!("Node 1"), "not a valid name"),
        ("/info/underlay_ip", json!("node-1"), "invalid IPv4 address"),
        ("/info/capacity/cpu_millis", json!(u64::MAX), "maximum supported node size"),
        ("/info/capacity/memory_bytes", json!(u64::MAX), "maximum supported node size"),
        ("/assignment/tasks/web-0/template/containers", json!([]), "has no containers"),
        ("/assignment/tasks/web-0/task", json!("db-0"), "another object's name"),
        ("/assignment/images/nginx:1/reference", json!("db:1"), "another object's name"),
    ] {
        let hello = with(hello(), &format!("/Hello{pointer}"), value);
        assert_refused::<AgentMessage>(&hello, problem);
    }
}

#[test]
fn invalid_report_is_refused() {
    for (pointer, value, problem) in [
        ("/tasks/0/task", json!("web"), "invalid task id"),
        ("/tasks/0/phase", json!("Asleep"), "unknown variant"),
        ("/tasks/0/containers/0/name", json!("../web"), "invalid container name"),
        ("/images/0/reference", json!("a b"), "invalid image reference"),
        ("/images/0/digest", json!("a".repeat(513)), "invalid image reference"),
        ("/migrations/0/milestone", json!("Unspecified"), "unknown variant"),
        ("/discarded_volumes", json!(["../etc"]), "invalid volume directory"),
    ] {
        let report = with(report(), &format!("/Report{pointer}"), value);
        assert_refused::<AgentMessage>(&report, problem);
    }
}

#[test]
fn assignment_without_containers_is_refused() {
    let mut diff = assignment();
    diff["base"] = json!(6);
    diff["tasks"]["gone-0"] = Value::Null;

    for (variant, value) in [("Full", assignment()), ("Diff", diff)] {
        let valid = json!({ variant: value });
        receive::<SchedulerMessage>(&valid).unwrap();

        let pointer = format!("/{variant}/tasks/web-0/template/containers");
        assert_refused::<SchedulerMessage>(&with(valid, &pointer, json!([])), "has no containers");
    }
}

#[test]
fn error_does_not_repeat_long_input() {
    let report = with(report(), "/Report/tasks/0/task", json!("x".repeat(1 << 20)));
    let refused = receive::<AgentMessage>(&report).unwrap_err();
    assert!(refused.message().len() + refused.details().len() < 8 << 10);
}

#[test]
fn report_is_bounded() {
    let long = "x".repeat(100_000);
    let exit = json!({ "code": 1, "signal": 0, "oom_killed": false, "at_ms": u64::MAX });
    let container = json!({ "name": "web", "running": true, "ready": true });

    let mut message = report();
    for (pointer, value) in [
        ("/tasks/0/message", json!(long)),
        ("/tasks/0/migratability", json!({ "Blocked": long })),
        ("/tasks/0/containers", json!(vec![container; 1000])),
        ("/tasks/0/last_exit", exit),
        ("/migrations/0/milestone", json!({ "Failed": { "failure": long } })),
        ("/failures", json!({ "Disk": long })),
    ] {
        message = with(message, &format!("/Report{pointer}"), value);
    }

    let report = receive_report(&message);
    let task = &report.tasks[0];
    assert_eq!(task.containers.len(), 16);
    assert_eq!(task.migratability, Migratability::Blocked("x".repeat(1000)));
    assert!(task.last_exit.unwrap().at_ms < u64::MAX / 2);
    assert!(to_json(&report).len() < 32 << 10);
}

#[test]
fn progress_is_bounded() {
    let status = TransferStatus { waiting_for: "x".repeat(100_000), ..TransferStatus::default() };
    let message = AgentMessage::Progress([(dray_model::MigrationId(1), status)].into());

    let received = receive::<AgentMessage>(&message).unwrap();
    assert!(to_json(&received).len() < 8 << 10);
}

#[test]
fn newer_agent_is_understood() {
    let capabilities = "/Hello/info/capabilities";
    let mut hello = hello();
    hello["Hello"]["novelty"] = json!({ "a": [1] });
    hello = with(hello, &format!("{capabilities}/dirty_tracking"), json!(["Novel", "SoftDirty"]));
    hello = with(hello, &format!("{capabilities}/addresses"), json!(vec!["192.0.2.1/24"; 100]));

    let AgentMessage::Hello(hello) = receive(&hello).unwrap() else { panic!("expected a hello") };
    assert_eq!(hello.info.capabilities.dirty_tracking, [DirtyTracking::SoftDirty].into());
    assert_eq!(hello.info.capabilities.addresses.len(), 64);

    assert!(receive_report(&report()).migrations[0].stats.engine.is_some());
    let novel = with(report(), "/Report/migrations/0/stats/engine", json!("novel"));
    assert_eq!(receive_report(&novel).migrations[0].stats.engine, None);
}

#[test]
fn usage_arrives_with_histories_and_bounded_pressure() {
    let task =
        TaskUsage { cpu_millis: 500, cpu_pressure_permille: Some(5000), ..TaskUsage::default() };
    let id: dray_model::TaskId = "web-0".parse().unwrap();
    let usage = NodeUsage { tasks: [(id.clone(), task)].into(), ..NodeUsage::default() };
    let mut sent = UsageHistories::default();
    sent.record(&usage, Default::default(), 300_000);

    let message = AgentMessage::Usage(UsageReport::with_histories(&sent));
    let AgentMessage::Usage(report) = receive(&message).unwrap() else { panic!("expected usage") };
    let (current, histories) = report.into_parts(300_000);

    assert_eq!(current.tasks[&id], TaskUsage { cpu_pressure_permille: Some(1000), ..task });
    assert_eq!(histories.tasks[&id].slots(), sent.tasks[&id].slots());
}

/// The worst case has as many services with the longest names as a part takes, then the largest
/// service, with the addresses of 5,000 nodes and as many routes as a node may subscribe to.
#[test]
fn largest_endpoint_update_fits_default_limit() {
    let ip = |number: u32| {
        Ipv4Addr::from(
            [200, 200, 100 + number / 150, 100 + number % 150]
                .map(|byte| u8::try_from(byte).unwrap()),
        )
    };
    let name = |number: u32| format!("w{number:062}.{}", "n".repeat(63)).parse().unwrap();

    let small = Service {
        address: Some(ip(0)),
        session_affinity: SessionAffinity::ClientIp,
        ..Service::default()
    };
    let task = ServiceTask {
        ip: ip(0),
        ready: false,
        gone: true,
        stop_index: u64::MAX,
        floating_ip: Some(ip(0)),
    };
    let port =
        Port { name: "p".repeat(63), port: 65535, protocol: Protocol::Udp, publish: Some(65535) };
    let largest = Service {
        tasks: (0..REPLICAS_MAX).map(|slot| (slot, task)).collect(),
        ports: vec![port; PORTS_MAX],
        ..small.clone()
    };

    let services = (0..20_000).map(|number| (name(number), Some(small.clone())));
    let mut part = CatalogChange { services: services.collect(), ..Default::default() }.take_part();
    part.services.last_entry().unwrap().insert(Some(largest));

    let node = CatalogNode { ip: ip(0), public_key: "k".repeat(44), mtu: 65535 };
    part.nodes = Some((0..5000).map(|number| (ip(number), node.clone())).collect());
    let update = EndpointUpdate {
        nodes: (0..16_384).map(|number| (ip(number), Some(ip(0)))).collect(),
        catalog: Some(part),
        ..EndpointUpdate::default()
    };

    let bytes = to_json(&update).encoded_len();
    assert!(bytes < 4 << 20, "{bytes}");
    assert!(receive::<EndpointUpdate>(&update).unwrap() == update);
}

#[test]
fn subscription_takes_only_addresses() {
    let subscription = EndpointSubscription {
        subscribe: [Ipv4Addr::new(10, 88, 1, 1)].into(),
        allow_stale: true,
        ..EndpointSubscription::default()
    };
    assert_eq!(receive::<EndpointSubscription>(&subscription).unwrap(), subscription);

    assert_refused::<EndpointSubscription>(&json!({ "subscribe": ["web-0"] }), "invalid IPv4");
}
