//! The soak test's workloads, and the checks that detect a lost, restarted, duplicated or
//! rolled-back task.
//!
//! | workload | check |
//! | --- | --- |
//! | Redis | a client increments a counter over one connection; each reply must be the next number |
//! | `dray-load` | a counter client, plus a self-check of its memory, files and sockets |
//! | a shell that constantly forks and writes a counter to a volume | each log line must be the next number |
//!
//! In addition, each task's log must keep all of its earlier content.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::plan::SoakFault;
use crate::client::{CounterClient, REQUEST_INTERVAL};
use crate::cluster::Cluster;
use crate::load::LoadClient;
use crate::manifest;
use crate::wait;

const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
const POLICY: &str = "{ timeout: 20s, downtimeBudget: 300ms, onTimeout: force }";
/// Arguments for `dray-load`: changing memory, files, sockets, threads and child processes.
const LOAD: [&str; 6] =
    ["--mib=32", "--rate=10", "--threads=2", "--processes=2", "--files=/var/load", "--everything"];
/// A counter script that forks two processes per number. While `/dev/shm/busy` exists, it also
/// writes to its volume as fast as it can.
const SHELL: &str = "cd /data; while true; do if [ -e /dev/shm/busy ]; then dd if=/dev/urandom \
                     of=noise bs=64k count=32 conv=notrunc,fsync 2>/dev/null; else sleep 0.1; fi; \
                     done & n=0; while true; do n=$((n+1)); echo $n >new; mv new n; echo count \
                     $(cat n); sleep 0.05; done";

/// The running workloads and their clients.
pub(super) struct SoakWorkloads {
    redis: CounterClient,
    load: LoadClient,
    load_counter: CounterClient,
    /// The last counter value that the shell logged.
    shell_count: u64,
    /// Each task's log as of the last check.
    logs: BTreeMap<String, String>,
}

impl SoakWorkloads {
    /// Starts the workloads and their clients. The clients are host threads in the first node's
    /// network namespace.
    pub(super) fn start(cluster: &Cluster) -> Result<SoakWorkloads> {
        for image in ["redis", "busybox"] {
            cluster.import(image)?;
        }

        cluster.import_load()?;
        cluster.apply(&manifest::redis(1, "20s"))?;
        cluster.apply(&manifest::load("load", 1, &LOAD, 256, POLICY))?;

        let shell = manifest::shell("shell", 1, SHELL);
        let volume =
            "        volumes: [{ name: data, mountPath: /data, size: 32Mi }]\n        resources:";
        cluster.apply(&shell.replace("        resources:", volume))?;

        let watcher = &cluster.node_names()[0];
        for task in ["redis-0", "load-0", "shell-0"] {
            cluster.wait_running(task)?;
        }

        let programs = SoakWorkloads {
            redis: cluster.start_counter_every(REQUEST_INTERVAL, "redis-0", watcher)?,
            load: cluster.load_client("load-0", watcher)?,
            load_counter: cluster.start_counter_every(REQUEST_INTERVAL, "load-0", watcher)?,
            shell_count: 0,
            logs: BTreeMap::new(),
        };
        Ok(programs)
    }

    pub(super) fn names(&self) -> Vec<String> {
        ["redis-0", "load-0", "shell-0"].map(str::to_owned).to_vec()
    }

    /// Starts or stops the writer of a task that has a volume. It runs only while that task
    /// migrates, to leave CPU for the rest.
    pub(super) fn saturate_volume(&self, cluster: &Cluster, task: &str, is_on: bool) -> Result<()> {
        if task == "shell-0" {
            cluster.ctl(&[
                "exec",
                task,
                "--",
                if is_on { "touch" } else { "rm" },
                "/dev/shm/busy",
            ])?;
        }
        Ok(())
    }

    /// Checks that after a fault, every workload continues where it left off and wasn't restarted.
    pub(super) fn check_progress(&mut self, cluster: &Cluster, fault: SoakFault) -> Result<()> {
        self.redis.wait_for_progress(PROGRESS_TIMEOUT).context("redis-0")?;
        self.load_counter.wait_for_progress(PROGRESS_TIMEOUT).context("load-0")?;
        self.load.check().context("load-0")?;
        self.shell_count = wait_for_shell_count(cluster, self.shell_count).context("shell-0")?;

        for name in self.names() {
            let task = cluster.wait_running(&name)?;
            ensure!(task.restarts == 0, "{name} was restarted");
            let printed = self.logs.entry(name.clone()).or_default();
            let log = cluster.ctl(&["logs", &name])?;
            let new = log.strip_prefix(printed.as_str());
            let new = new.with_context(|| {
                format!("log of {name} lost content: was {printed:?}, now {log:?}")
            })?;

            // Log lines may be dropped while the disk is full.
            if name == "shell-0" && fault != SoakFault::FullDisk {
                let before = printed.lines().last();
                check_consecutive(before.into_iter().chain(new.lines())).context(name)?;
            }

            *printed = log;
        }

        Ok(())
    }

    /// Stops the clients, and checks that none saw an error.
    pub(super) fn stop(self) -> Result<()> {
        for counting in [self.redis, self.load_counter] {
            let tally = counting.stop();
            ensure!(
                tally.errors.is_empty() && tally.last == tally.requests,
                "counter client saw errors or a wrong count: {tally:?}"
            );
        }
        Ok(())
    }
}

/// Waits until the shell logs a number above `before`, and returns it. The last log lines must be
/// consecutive.
fn wait_for_shell_count(cluster: &Cluster, before: u64) -> Result<u64> {
    wait::until("the shell's counter to advance", PROGRESS_TIMEOUT, || {
        let log = cluster.ctl_output(&["logs", "shell-0", "--tail", "20"], b"")?;
        let last = check_consecutive(String::from_utf8_lossy(&log.stdout).lines())?;
        ensure!(last > Some(before), "no number above {before} in {log:?}");
        Ok(last)
    })
}

/// Checks that `count N` lines are consecutive, and returns the last number.
fn check_consecutive<'l>(lines: impl Iterator<Item = &'l str>) -> Result<Option<u64>> {
    let mut last = None;
    for line in lines {
        let number: Option<u64> =
            line.strip_prefix("count ").and_then(|number| number.parse().ok());
        let number = number.with_context(|| format!("expected a counter line, got {line:?}"))?;
        ensure!(
            last.is_none_or(|last| number == last + 1),
            "counter is not consecutive: {number} follows {last:?}"
        );
        last = Some(number);
    }

    Ok(last)
}
