//! Checks that a dry run, a canceled migration and a checkpoint leave a task as it was.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;
use crate::cluster::faults::{FaultAction, FaultPoint};
use crate::process::{self, StoppedProcess};
use crate::wait;

/// How much memory a process may gain. Injected system calls write to its code and its stack.
const PROCESS_SLACK_KIB: u64 = 64;
/// The kernel writes to each interrupted thread's rseq(2) area.
const THREAD_SLACK_KIB: u64 = 8;
/// Enough to copy 2 GiB on a busy machine.
const COPY_TIMEOUT: Duration = Duration::from_secs(180);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The fields of `/proc/PID/status` that must not change.
const STATUS_FIELDS: [&str; 5] = ["Threads:", "TracerPid:", "SigCgt:", "Seccomp:", "Cpus_allowed:"];
/// The limits of each controller, in cgroup v1 and v2.
const CGROUP_FILES: [(&str, &[&str]); 3] = [
    (
        "memory",
        &["memory.limit_in_bytes", "memory.memsw.limit_in_bytes", "memory.max", "memory.swap.max"],
    ),
    ("cpu", &["cpu.cfs_quota_us", "cpu.cfs_period_us", "cpu.max"]),
    ("pids", &["pids.max"]),
];

/// What the host sees of a task.
#[derive(Debug, Default)]
pub struct Footprint {
    /// One line for each descriptor, limit and file.
    facts: BTreeSet<String>,
    /// The anonymous memory of all processes. A page that they share counts once.
    memory_kib: u64,
    slack_kib: u64,
}

/// Runs a dry run, a canceled migration and a checkpoint, and checks that none changes the task.
/// The task's processes are stopped during each, so that any difference is Dray's doing.
pub fn check_no_side_effects(cluster: &Cluster, task: &str, target: &str) -> Result<()> {
    let dry_run = || cluster.ctl(&["migrate", task, "--to", target, "--dry-run"]).map(drop);
    let migration = || cancel_after_dump(cluster, task, target, &[]);
    let checkpoint = || take_and_delete_checkpoint(cluster, task);
    let operations: [(&str, &dyn Fn() -> Result<()>); 2] =
        [("canceled migration", &migration), ("checkpoint", &checkpoint)];

    for (name, operation) in operations {
        // A process that is stopped at a bad moment keeps a blocker that would pass otherwise.
        let (_stopped, before) = wait::until("a moment without blockers", COPY_TIMEOUT, || {
            let stopped = stop_processes(cluster, task)?;
            let before = Footprint::of(cluster, task)?;
            dry_run()?;
            Ok(Some((stopped, before)))
        })?;
        before.check_unchanged(cluster, task).context("dry run")?;

        operation().context(name)?;
        before.check_unchanged(cluster, task).context(name)?;
    }

    Ok(())
}

/// Lets a migration pre-copy and dump a task, and then cancels it.
pub fn cancel_after_dump(
    cluster: &Cluster,
    task: &str,
    target: &str,
    flags: &[&str],
) -> Result<()> {
    let source = cluster.task(task)?.node;
    let dumped = cluster.failpoint(&source, FaultPoint::SourceFrozen, FaultAction::Pause)?;
    let name = cluster.migrate_with(task, target, flags)?;

    wait::until("the dump", COPY_TIMEOUT, || {
        Ok((dumped.is_reached() || cluster.task(task)?.migration.is_empty()).then_some(()))
    })?;
    ensure!(dumped.is_reached(), "{}", cluster.wait_for_migration(&name)?.failure);

    cluster.ctl(&["cancel", &name])?;
    let migration = cluster.wait_for_migration(&name)?;
    ensure!(migration.phase == "aborted", "{migration:?}");
    Ok(())
}

/// Takes a checkpoint after which the task keeps running.
pub fn take_and_delete_checkpoint(cluster: &Cluster, task: &str) -> Result<()> {
    cluster.ctl(&["checkpoint", "create", task, "--name", task, "--leave-running"])?;
    cluster.ctl(&["delete", "checkpoint", task]).map(drop)
}

/// Stops parents first, because one that is in vfork(2) needs its child to run.
fn stop_processes(cluster: &Cluster, task: &str) -> Result<Vec<StoppedProcess>> {
    let mut stopped = BTreeMap::new();
    loop {
        let mut running = pids(cluster, task)?;
        running.retain(|pid| !stopped.contains_key(pid));

        let parent = |pid| process::field(pid, "PPid:")?.parse().ok();
        let is_next = |pid: &&i32| parent(**pid).is_none_or(|parent| !running.contains(&parent));
        let Some(&pid) = running.iter().find(is_next) else {
            // Children continue first, so that no parent finds one stopped.
            return Ok(stopped.into_values().rev().collect());
        };

        stopped.insert(pid, StoppedProcess::stop(pid)?);
        wait::until("a process to stop", SETTLE_TIMEOUT, || Ok(has_stopped(pid).then_some(())))?;
    }
}

fn has_stopped(pid: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut states = threads
        .filter_map(|thread| process::field(thread.file_name().to_str()?.parse().ok()?, "State:"));
    states.all(|state| state.starts_with(['T', 'Z']))
}

fn pids(cluster: &Cluster, task: &str) -> Result<Vec<i32>> {
    Ok(cluster.processes_of(task)?.into_values().flatten().collect())
}

impl Footprint {
    /// Records a task, which must be idle or stopped.
    pub fn of(cluster: &Cluster, task: &str) -> Result<Footprint> {
        let mut footprint = Footprint::default();
        let mut roots = BTreeMap::new();
        for pid in pids(cluster, task)? {
            footprint
                .add_process(pid)
                .with_context(|| format!("failed to inspect process {pid}"))?;
            let root = PathBuf::from(format!("/proc/{pid}/root"));
            roots.insert(fs::read_link(&root)?, root);
        }

        for root in roots.values() {
            footprint.add_files(root)?;
        }

        for (controller, files) in CGROUP_FILES {
            footprint.facts.insert(format!(
                "{controller}: {:?}",
                cluster.cgroup_files(task, controller, files)?
            ));
        }

        Ok(footprint)
    }

    /// Waits until the task is as it was. An agent cleans up after it has reported a result.
    pub fn check_unchanged(&self, cluster: &Cluster, task: &str) -> Result<()> {
        wait::until_ok(&format!("{task} to be as it was"), SETTLE_TIMEOUT, || {
            let now = Footprint::of(cluster, task)?;

            let lost: Vec<_> = self.facts.difference(&now.facts).take(10).collect();
            let gained: Vec<_> = now.facts.difference(&self.facts).take(10).collect();
            ensure!(
                lost.is_empty() && gained.is_empty(),
                "it lost {lost:#?} and gained {gained:#?}"
            );
            ensure!(
                now.memory_kib <= self.memory_kib + self.slack_kib,
                "its memory grew from {} to {} KiB",
                self.memory_kib,
                now.memory_kib
            );
            Ok(())
        })
    }

    fn add_process(&mut self, pid: i32) -> Result<()> {
        let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}"));
        let status = read("status")?;
        self.memory_kib += number(&read("smaps_rollup")?, "Pss_Anon:")?;
        self.slack_kib += PROCESS_SLACK_KIB + number(&status, "Threads:")? * THREAD_SLACK_KIB;

        let mut lines = vec![read("limits")?, read("cgroup")?, select(&status, &STATUS_FIELDS)];
        lines.push(format!("frozen: {}", process::is_set_to_freeze(pid)));
        // Dirty tracking can make the kernel merge adjacent mappings, so only their sum is
        // compared.
        lines.push(select(&status, &["VmSize:"]));
        lines.push(format!(
            "write-protected: {}",
            select(&read("smaps")?, &["VmFlags:"]).contains(" uw")
        ));

        for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
            let entry = entry?;
            let fd = entry.file_name().display().to_string();
            let state = select(&read(&format!("fdinfo/{fd}"))?, &["pos:", "flags:", "lock:"]);
            lines.push(format!("fd {fd}: {} {state}", fs::read_link(entry.path())?.display()));
        }

        self.facts.extend(lines.iter().map(|line| format!("process {pid}: {line}")));
        Ok(())
    }

    fn add_files(&mut self, dir: &Path) -> Result<()> {
        const SYSFS_MAGIC: rustix::fs::FsWord = 0x6265_6572;

        if [rustix::fs::PROC_SUPER_MAGIC, SYSFS_MAGIC].contains(&rustix::fs::statfs(dir)?.f_type) {
            return Ok(());
        }

        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let file = path.symlink_metadata()?;
            let content =
                file.is_file().then(|| (file.len(), file.nlink(), file.mtime(), file.mtime_nsec()));

            self.facts.insert(format!(
                "{}: {:o} {} {content:?}",
                path.display(),
                file.mode(),
                file.uid()
            ));

            if file.is_dir() {
                self.add_files(&path)?;
            }
        }

        Ok(())
    }
}

/// Joins the lines that start with one of `keys`.
fn select(text: &str, keys: &[&str]) -> String {
    let lines: Vec<_> =
        text.lines().filter(|line| keys.iter().any(|key| line.starts_with(key))).collect();
    lines.join(" ")
}

fn number(text: &str, key: &str) -> Result<u64> {
    Ok(select(text, &[key])
        .split_whitespace()
        .nth(1)
        .with_context(|| format!("no field {key}"))?
        .parse()?)
}
