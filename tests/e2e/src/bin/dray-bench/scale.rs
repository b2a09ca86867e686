//! Benchmarks how large a cluster three schedulers can handle, using hollow nodes with ten tasks
//! each on one machine. The schedulers can't distinguish hollow nodes from real ones, so sessions,
//! assignments, reports and the Raft log are realistic.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::built_binary;
use dray_e2e::process::status_kib;
use dray_local::Layout;
use serde_json::{Value, json};

use crate::etcd::EtcdWrites;
use crate::report::{BenchReport, median, millis};

pub(crate) const TASKS_PER_NODE: u32 = 10;
/// Number of workloads that the tasks are spread over.
const WORKLOADS: u32 = 10;
/// Number of single-replica scale-ups to time.
const CHANGES: u32 = 15;
/// Timeout for all nodes to attach, and for all tasks to be placed.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(600);

/// A local cluster with hollow nodes, removed on drop.
pub(crate) struct HollowCluster {
    dir: tempfile::TempDir,
    clusterctl: PathBuf,
}

/// Benchmarks a cluster of `nodes` hollow nodes, with etcd's writes as the baseline.
pub(crate) fn measure(nodes: u32, etcd: &EtcdWrites, report: &mut BenchReport) -> Result<()> {
    let started = Instant::now();
    let cluster = HollowCluster::new(nodes)?;
    report.add(&format!("scale.nodes.{nodes}"), "s", started.elapsed().as_secs_f64());

    let total = nodes * TASKS_PER_NODE;
    let started = Instant::now();
    cluster.run_tasks(total)?;
    let rate = f64::from(total) / started.elapsed().as_secs_f64();
    report.add_compared(
        &format!("scale.assigned_per_s.{nodes}"),
        "1/s",
        rate,
        &[etcd.throughput()],
    );

    cluster.apply(&[workload("probe", 1)])?;
    let took =
        (0..CHANGES).map(|change| cluster.time_scale_up(change)).collect::<Result<Vec<f64>>>()?;
    report.add_compared(
        &format!("scale.change.p50.{nodes}"),
        "ms",
        median(&took),
        &[etcd.latency()],
    );
    let (leader, follower) = cluster.schedulers()?;
    report.add(&format!("scale.memory.leader.{nodes}"), "MiB", memory_mib(leader.1)?);
    report.add(&format!("scale.memory.follower.{nodes}"), "MiB", memory_mib(follower.1)?);

    cluster.ctl(&["local", "kill", &leader.0])?;
    let took = cluster.time_scale_up(CHANGES)?;
    report.add(&format!("scale.failover.{nodes}"), "ms", took);
    // This change overlaps with all nodes reattaching to the new leader.
    let took = cluster.time_scale_up(CHANGES + 1)?;
    report.add(&format!("scale.after_failover.{nodes}"), "ms", took);
    Ok(())
}

/// Times `scale --no-wait` of a workload with 10,000 tasks, which changes the assignments of 1,000
/// nodes.
pub(crate) fn measure_largest_workload(etcd: &EtcdWrites, report: &mut BenchReport) -> Result<()> {
    const REPLICAS_MAX: u32 = 10_000;

    let cluster = HollowCluster::new(REPLICAS_MAX / TASKS_PER_NODE)?;
    cluster.apply(&[workload("large", REPLICAS_MAX - CHANGES)])?;

    let mut took = Vec::new();
    for replicas in REPLICAS_MAX - CHANGES..REPLICAS_MAX {
        cluster.wait_until_running(replicas)?;

        let started = Instant::now();
        cluster.ctl(&["scale", "large", "--no-wait", "--replicas", &(replicas + 1).to_string()])?;
        took.push(started.elapsed().as_secs_f64() * 1e3);
    }

    report.add_compared("scale.largest_workload.p50", "ms", median(&took), &[etcd.latency()]);
    Ok(())
}

impl HollowCluster {
    pub(crate) fn new(nodes: u32) -> Result<HollowCluster> {
        let cluster =
            HollowCluster { dir: tempfile::tempdir()?, clusterctl: built_binary("clusterctl")? };
        // Otherwise, the port forwarder would watch every write. Nobody watches etcd.
        cluster.ctl(&[
            "local",
            "up",
            "--isolated",
            "--nodes",
            "1",
            "--hollow",
            &nodes.to_string(),
            "--timeout",
            "300s",
        ])?;

        let image = dray_e2e::cluster::repository().join("target/images/busybox.tar");
        cluster.ctl(&["image", "import", &image.to_string_lossy()])?;

        // Keep tasks off the only real node.
        cluster.ctl(&["cordon", "node-1"])?;
        wait_for("all nodes", || Ok(count(&cluster.get("nodes")?, |_| 1) > u64::from(nodes)))?;
        Ok(cluster)
    }

    /// Creates `total` tasks, and waits until they run.
    pub(crate) fn run_tasks(&self, total: u32) -> Result<()> {
        let manifests =
            (0..WORKLOADS).map(|number| workload(&format!("w{number}"), total / WORKLOADS));
        self.apply(&manifests.collect::<Vec<_>>())?;
        self.wait_until_running(total)
    }

    fn wait_until_running(&self, total: u32) -> Result<()> {
        let running = |workload: &Value| workload["status"]["running"].as_u64().unwrap_or_default();
        wait_for("all tasks", || Ok(count(&self.get("workloads")?, running) >= u64::from(total)))
    }

    pub(crate) fn layout(&self) -> Result<Layout> {
        Ok(Layout {
            dir: self.dir.path().join("cluster").canonicalize()?,
            schedulers: 3,
            nodes: 1,
            colocated: false,
        })
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.clusterctl);
        command.args(arguments).env("DRAY_LOCAL_DIR", self.dir.path().join("cluster"));
        command
    }

    pub(crate) fn ctl(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let output = self.command(arguments).stdin(Stdio::null()).output()?;
        ensure!(
            output.status.success(),
            "{arguments:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(output.stdout)
    }

    fn get(&self, kind: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.ctl(&["get", kind, "-o", "json"])?)?)
    }

    pub(crate) fn apply(&self, manifests: &[Value]) -> Result<()> {
        let text = manifests.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n---\n");
        let mut child = self
            .command(&["apply", "--no-wait", "-f", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()?;

        child
            .stdin
            .take()
            .context("stdin of clusterctl apply is not piped")?
            .write_all(text.as_bytes())?;
        ensure!(child.wait()?.success(), "clusterctl apply failed");

        Ok(())
    }

    /// Scales up by one replica and returns the milliseconds until the new task runs, including
    /// `clusterctl` startup.
    fn time_scale_up(&self, number: u32) -> Result<f64> {
        let started = Instant::now();
        self.ctl(&[
            "scale",
            "probe",
            "--replicas",
            &(number + 2).to_string(),
            "--wait",
            "--timeout",
            "60s",
        ])?;
        Ok(millis(u64::try_from(started.elapsed().as_micros())?))
    }

    /// Returns the name and PID of the leader and of one follower.
    fn schedulers(&self) -> Result<((String, u64), (String, u64))> {
        Ok((self.member("health", "leader")?, self.member("health", "follower")?))
    }

    /// Returns the PID of the daemon `name`.
    pub(crate) fn pid(&self, name: &str) -> Result<u64> {
        Ok(self.member("name", name)?.1)
    }

    /// Returns the name and PID of the first daemon in `local status` whose `key` equals `value`.
    fn member(&self, key: &str, value: &str) -> Result<(String, u64)> {
        let status: Value = serde_json::from_slice(&self.ctl(&["local", "status", "-o", "json"])?)?;
        let mut members =
            status.as_array().or_else(|| status["items"].as_array()).into_iter().flatten();
        let found = members.find(|member| member[key] == value);
        let found = found.with_context(|| format!("no daemon found with {key}={value}"))?;
        let name = found["name"].as_str().unwrap_or_default().to_owned();
        Ok((name, found["pid"].as_u64().unwrap_or_default()))
    }
}

impl Drop for HollowCluster {
    fn drop(&mut self) {
        if let Err(error) = self.ctl(&["local", "down"]) {
            eprintln!("{error:#}");
        }
    }
}

pub(crate) fn workload(name: &str, replicas: u32) -> Value {
    let container = json!({ "name": "main", "image": "busybox:1" });
    let spec = json!({ "replicas": replicas, "template": { "containers": [container] } });
    json!({ "apiVersion": "dray/v1", "kind": "Workload", "metadata": { "name": name }, "spec": spec })
}

fn count(list: &Value, of: impl Fn(&Value) -> u64) -> u64 {
    list["items"].as_array().into_iter().flatten().map(of).sum()
}

fn wait_for(what: &str, is_there: impl Fn() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !is_there()? {
        ensure!(started.elapsed() < CONVERGENCE_TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(500));
    }
    Ok(())
}

/// Returns the peak resident set size of a process, in MiB.
pub(crate) fn memory_mib(pid: u64) -> Result<f64> {
    status_mib(pid, "VmHWM:")
}

/// Returns the current resident set size of a process, in MiB.
pub(crate) fn resident_mib(pid: u64) -> Result<f64> {
    status_mib(pid, "VmRSS:")
}

fn status_mib(pid: u64, field: &str) -> Result<f64> {
    Ok(status_kib(i32::try_from(pid)?, field)? as f64 / 1024.0)
}
