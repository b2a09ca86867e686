//! The programs that move, and what watches them: whoever is lost, restarted, duplicated or set back is found out.
//!
//! | program | watched by |
//! | --- | --- |
//! | Redis | a client that increments a counter over one connection; each reply must be the next number |
//! | `dray-load` | the same, and it knows what every byte of its memory, files and sockets must be |
//! | a shell that forks all the time and counts into a volume | its log: each line is the next number |
//!
//! The log of each has all that it had before.

use super::plan::Fault;
use crate::client::Counting;
use crate::cluster::Cluster;
use crate::load::Load;
use crate::manifest;
use crate::wait;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::time::Duration;

const PATIENT: Duration = Duration::from_secs(30);
const POLICY: &str = "{ timeout: 20s, downtimeBudget: 300ms, onTimeout: force }";
/// Memory that changes, files, sockets, threads and children.
const LOAD: [&str; 6] =
    ["--mib=32", "--rate=10", "--threads=2", "--processes=2", "--files=/var/load", "--everything"];
/// Forks two programs for each number. While `/dev/shm/busy` exists, it also writes to its volume as fast as it can.
const SHELL: &str = "cd /data; while true; do if [ -e /dev/shm/busy ]; \
    then dd if=/dev/urandom of=noise bs=64k count=32 conv=notrunc,fsync 2>/dev/null; else sleep 0.1; fi; done & \
    n=0; while true; do n=$((n+1)); echo $n >new; mv new n; echo count $(cat n); sleep 0.05; done";

/// All of them, running.
pub(super) struct Programs {
    redis: Counting,
    load: Load,
    counting: Counting,
    /// The shell's last line.
    counted: u64,
    /// Each task's log.
    printed: BTreeMap<String, String>,
}

impl Programs {
    /// Starts them and their clients; the clients are outside of all nodes.
    pub(super) fn start(cluster: &Cluster) -> Result<Programs> {
        for image in ["redis", "busybox"] {
            cluster.import(image)?;
        }
        cluster.import_load()?;
        cluster.apply(&manifest::redis(1, "20s"))?;
        cluster.apply(&manifest::load("load", 1, &LOAD, 256, POLICY))?;
        let shell = manifest::shell("shell", 1, SHELL);
        let volume = "        volumes: [{ name: data, mountPath: /data, size: 32Mi }]\n        resources:";
        cluster.apply(&shell.replace("        resources:", volume))?;
        let watcher = &cluster.node_names()[0];
        for task in ["redis-0", "load-0", "shell-0"] {
            cluster.running(task)?;
        }
        let programs = Programs {
            redis: cluster.count("redis-0", watcher)?,
            load: cluster.load("load-0", watcher)?,
            counting: cluster.count("load-0", watcher)?,
            counted: 0,
            printed: BTreeMap::new(),
        };
        Ok(programs)
    }

    pub(super) fn names(&self) -> Vec<String> {
        ["redis-0", "load-0", "shell-0"].map(str::to_owned).to_vec()
    }

    /// Starts or stops the writer of a task that has a volume. It runs only while that task migrates, to leave CPU for the rest.
    pub(super) fn saturate_volume(&self, cluster: &Cluster, task: &str, is_on: bool) -> Result<()> {
        if task == "shell-0" {
            cluster.ctl(&["exec", task, "--", if is_on { "touch" } else { "rm" }, "/dev/shm/busy"])?;
        }
        Ok(())
    }

    /// Each goes on from where it was after a fault, and was not restarted.
    pub(super) fn go_on(&mut self, cluster: &Cluster, fault: Fault) -> Result<()> {
        self.redis.goes_on(PATIENT).context("redis-0")?;
        self.counting.goes_on(PATIENT).context("load-0")?;
        self.load.check().context("load-0")?;
        self.counted = counts_on(cluster, self.counted).context("shell-0")?;
        for name in self.names() {
            let task = cluster.running(&name)?;
            ensure!(task.restarts == 0, "{name} was restarted");
            let printed = self.printed.entry(name.clone()).or_default();
            let log = cluster.ctl(&["logs", &name])?;
            let new = log.strip_prefix(printed.as_str());
            let new = new.with_context(|| format!("{name}: its log was {printed:?}, and is {log:?}"))?;
            // A full disk takes no lines.
            if name == "shell-0" && fault != Fault::FullDisk {
                let before = printed.lines().last();
                numbers(before.into_iter().chain(new.lines())).context(name)?;
            }
            *printed = log;
        }
        Ok(())
    }

    /// No client has seen an error.
    pub(super) fn stop(self) -> Result<()> {
        for counting in [self.redis, self.counting] {
            let tally = counting.stop();
            ensure!(tally.errors.is_empty() && tally.last == tally.requests, "a counter: {tally:?}");
        }
        Ok(())
    }
}

/// The log's last lines are numbers in a row, and go on after the last one known.
fn counts_on(cluster: &Cluster, before: u64) -> Result<u64> {
    wait::until("the shell to count", PATIENT, || {
        let log = cluster.ctl(&["logs", "shell-0", "--tail", "20"])?;
        Ok(numbers(log.lines())?.filter(|last| *last > before))
    })
}

/// The last of some lines, each of which must be the next number.
fn numbers<'l>(lines: impl Iterator<Item = &'l str>) -> Result<Option<u64>> {
    let mut last = None;
    for line in lines {
        let number: Option<u64> = line.strip_prefix("count ").and_then(|number| number.parse().ok());
        let number = number.with_context(|| format!("{line:?} is no number"))?;
        ensure!(last.is_none_or(|last| number == last + 1), "{number} follows {last:?}");
        last = Some(number);
    }
    Ok(last)
}
