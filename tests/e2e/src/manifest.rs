//! Workload manifests for tests.

use anyhow::{Context, Result};

use crate::cluster::repository;
use crate::load::IMAGE;

/// Reads the Redis example manifest that ships to users.
pub fn redis_example() -> Result<String> {
    let path = repository().join("examples/redis.yaml");
    std::fs::read_to_string(&path).with_context(|| path.display().to_string())
}

/// Returns a Redis manifest with a small memory limit and the given migration timeout.
#[must_use]
pub fn redis(replicas: u32, timeout: &str) -> String {
    format!(
        "apiVersion: dray/v1
kind: Workload
metadata: {{ name: redis }}
spec:
  type: service
  replicas: {replicas}
  lease: 0s
  template:
    containers:
      - name: redis
        image: redis:7
        resources:
          requests: {{ cpu: 50m, memory: 32Mi }}
          limits: {{ memory: 128Mi, pids: 64 }}
    terminationGracePeriod: 1s
  migration: {{ timeout: {timeout} }}
"
    )
}

/// Returns a manifest that runs a shell script in the busybox image.
#[must_use]
pub fn shell(name: &str, replicas: u32, script: &str) -> String {
    let script = serde_json::Value::from(script);
    format!(
        "apiVersion: dray/v1
kind: Workload
metadata: {{ name: {name}, labels: {{ app: {name} }} }}
spec:
  type: service
  replicas: {replicas}
  lease: 0s
  template:
    containers:
      - name: main
        image: busybox:1
        command: [/bin/sh, -c]
        args: [{script}]
        resources:
          requests: {{ cpu: 10m, memory: 8Mi }}
          limits: {{ memory: 64Mi, pids: 32 }}
    restart: {{ backoff: 200ms, backoffMax: 2s }}
    terminationGracePeriod: 1s
  migration: {{ timeout: 20s }}
"
    )
}

/// Returns a manifest for one task that runs a Python script as root. It may hold file locks,
/// although the nodes of most test clusters copy files on one kernel.
#[must_use]
pub fn python(name: &str, program: &str) -> String {
    let container = serde_json::json!({
        "name": "main", "image": "python:3.11", "user": "0", "command": ["/usr/bin/python3", "-u", "-c"], "args": [program],
    });
    format!(
        "apiVersion: dray/v1
kind: Workload
metadata: {{ name: {name} }}
spec:
  type: service
  template: {{ terminationGracePeriod: 0s, containers: [{container}] }}
  migration: {{ downtimeBudget: 5s, allowFileRenumbering: true }}
"
    )
}

/// Returns a manifest that runs `dray-load` with `arguments` and a memory limit. `migration` is the
/// migration policy as a YAML mapping in braces.
#[must_use]
pub fn load(
    name: &str,
    replicas: u32,
    arguments: &[&str],
    memory_mib: u64,
    migration: &str,
) -> String {
    let takes_locks = arguments
        .iter()
        .any(|argument| argument.starts_with("--files") || *argument == "--everything");
    let migration =
        migration.replacen('{', if takes_locks { "{ allowFileRenumbering: true," } else { "{" }, 1);
    let arguments = serde_json::Value::from(arguments.to_vec());

    format!(
        "apiVersion: dray/v1
kind: Workload
metadata: {{ name: {name} }}
spec:
  type: service
  replicas: {replicas}
  lease: 0s
  template:
    containers:
      - name: load
        image: {IMAGE}
        command: [/bin/dray-load]
        args: {arguments}
        resources:
          requests: {{ cpu: 50m, memory: 32Mi }}
          limits: {{ memory: {memory_mib}Mi, pids: 64 }}
    terminationGracePeriod: 1s
  migration: {migration}
"
    )
}

/// Sets `minReady` to zero in a manifest, so that rolling updates don't wait.
#[must_use]
pub fn without_min_ready(manifest: &str) -> String {
    format!("{manifest}  update: {{ minReady: 0s }}\n")
}

/// A shell script that prints an incrementing counter ten times per second and exits on SIGTERM.
pub const COUNTER_SCRIPT: &str =
    "trap 'exit 0' TERM; n=0; while true; do n=$((n+1)); echo count $n; sleep 0.1; done";
