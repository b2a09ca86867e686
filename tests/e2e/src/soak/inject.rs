//! Injects a soak step's fault at the planned time, and heals it afterwards.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::plan::{FaultTrigger, SoakFault, SoakStep};
use crate::cluster::Cluster;
use crate::cluster::disks::FullDisk;
use crate::cluster::faults::{Failpoint, FaultAction, Partition};
use crate::link::BandwidthLimit;
use crate::process::{self, StoppedProcess};
use crate::wait;

/// Maximum time for a migration to reach the planned failpoint.
const FAILPOINT_TIMEOUT: Duration = Duration::from_secs(30);
/// A memory limit too low for any workload.
const NO_MEMORY_BYTES: u64 = 1 << 20;
/// A memory limit high enough for every workload.
const ENOUGH_MEMORY_BYTES: u64 = 256 << 20;

/// An action that heals an injected fault.
enum Undo {
    /// Drop a guard.
    Drop { _what: Box<dyn std::any::Any> },
    /// Start a killed daemon.
    Start(String),
    /// Raise the memory limit again, in case the task survived on the target.
    RestoreMemoryLimit,
    /// Uncordon the drained node.
    Uncordon(String),
}

/// The injection of one fault into one migration.
pub(super) struct FaultInjection<'a> {
    cluster: &'a Cluster,
    step: &'a SoakStep,
    source: &'a str,
    target: &'a str,
    failpoint: Option<Failpoint>,
    undo: Vec<Undo>,
}

impl<'a> FaultInjection<'a> {
    /// Sets a failpoint that pauses the migration, if the step's fault is triggered at one.
    pub(super) fn prepare(
        cluster: &'a Cluster,
        step: &'a SoakStep,
        source: &'a str,
        target: &'a str,
    ) -> Result<FaultInjection<'a>> {
        wait_for_free_disks(cluster)?;
        if matches!(step.fault, SoakFault::FullDisk) {
            wait_for_preallocation(cluster, target)?;
        }

        let failpoint = match step.trigger {
            FaultTrigger::At(point) => {
                let node = if point.is_on_source() { source } else { target };
                Some(cluster.failpoint(node, point, FaultAction::Pause)?)
            }
            FaultTrigger::After(_) => None,
        };
        Ok(FaultInjection { cluster, step, source, target, failpoint, undo: Vec::new() })
    }

    /// Waits for the trigger, injects the fault and sleeps for its duration. Returns whether the
    /// fault was injected.
    pub(super) fn inject(&mut self, migration: &str) -> Result<bool> {
        let came = self.wait_for_trigger(migration)?;
        let injected = came && self.apply_fault(migration)?;
        drop(self.failpoint.take());
        if injected {
            std::thread::sleep(self.step.duration);
        }
        Ok(injected)
    }

    fn wait_for_trigger(&self, migration: &str) -> Result<bool> {
        match (&self.failpoint, self.step.trigger) {
            (Some(held), _) => {
                wait::until("the migration to reach the failpoint", FAILPOINT_TIMEOUT, || {
                    if held.is_reached() {
                        return Ok(Some(true));
                    }
                    let all = self.cluster.migrations()?;
                    let over =
                        all.iter().any(|other| other.name == migration && other.is_finished());
                    Ok(over.then_some(false))
                })
            }
            (None, FaultTrigger::After(time)) => {
                std::thread::sleep(time);
                Ok(true)
            }
            (None, FaultTrigger::At(_)) => Ok(false),
        }
    }

    /// Applies the fault. Returns false if the process or cgroup that it targets doesn't exist.
    fn apply_fault(&mut self, migration: &str) -> Result<bool> {
        let cluster = self.cluster;
        let task = self.step.task.as_str();
        let source = self.source;
        let target = self.target;
        match self.step.fault {
            SoakFault::Nothing => Ok(true),
            SoakFault::KillSource => self.kill(source),
            SoakFault::KillTarget => self.kill(target),
            SoakFault::StopSource => self.stop(&[cluster.pid(source)?]),
            SoakFault::StopTarget => self.stop(&[cluster.pid(target)?]),
            SoakFault::StopSourceShim => self.stop(&cluster.shims_of(source, task)?),
            SoakFault::StopTargetShim => self.stop(&cluster.shims_of(target, task)?),
            SoakFault::KillTargetShim => kill_all(&cluster.shims_of(target, task)?),
            SoakFault::KillDump => kill_all(&process::criu_children(cluster.pid(source)?)),
            SoakFault::StopDump => self.stop(&process::criu_children(cluster.pid(source)?)),
            SoakFault::KillRestore => {
                let killed = kill_all(&self.restore_criu_pids()?)?;
                // Wait for the processes to exit: if the migration commits before the node notices
                // the kill, the task is lost.
                if killed {
                    cluster.wait_for_exit_on(target, task)?;
                }
                Ok(killed)
            }
            SoakFault::StopRestore => self.stop(&self.restore_criu_pids()?),
            SoakFault::KillLeader => self.kill(&cluster.leader()?),
            SoakFault::StopLeader => self.stop(&[cluster.pid(&cluster.leader()?)?]),
            SoakFault::PartitionToTarget => {
                self.until_healed(Partition::between(cluster, target, source)?)
            }
            SoakFault::PartitionToSource => {
                self.until_healed(Partition::between(cluster, source, target)?)
            }
            SoakFault::PartitionBoth => {
                self.until_healed(Partition::between(cluster, target, source)?)?;
                self.until_healed(Partition::between(cluster, source, target)?)
            }
            SoakFault::SlowLinks => self.until_healed(BandwidthLimit::all(cluster, "100mbit")?),
            SoakFault::FullDisk => self.until_healed(FullDisk::of(&cluster.data_dir(target)?)?),
            SoakFault::NoMemory => {
                self.undo.push(Undo::RestoreMemoryLimit);
                cluster.limit_memory(target, task, NO_MEMORY_BYTES)
            }
            SoakFault::ConcurrentMigration => self.request_concurrent_migrations(),
            SoakFault::Drain => {
                self.undo.push(Undo::Uncordon(target.to_owned()));
                cluster.ctl(&["drain", target, "--no-wait"]).map(|_| true)
            }
            // Ignore the exit status: canceling fails once the migration is committed.
            SoakFault::Cancel => cluster.ctl_output(&["cancel", migration], b"").map(|_| true),
        }
    }

    fn kill(&mut self, daemon: &str) -> Result<bool> {
        self.cluster.kill(daemon)?;
        self.undo.push(Undo::Start(daemon.to_owned()));
        Ok(true)
    }

    fn stop(&mut self, pids: &[i32]) -> Result<bool> {
        for pid in pids {
            self.until_healed(StoppedProcess::stop(*pid)?)?;
        }
        Ok(!pids.is_empty())
    }

    fn until_healed(&mut self, what: impl std::any::Any) -> Result<bool> {
        self.undo.push(Undo::Drop { _what: Box::new(what) });
        Ok(true)
    }

    fn restore_criu_pids(&self) -> Result<Vec<i32>> {
        let shims = self.cluster.shims_of(self.target, &self.step.task)?;
        Ok(shims.into_iter().flat_map(process::criu_children).collect())
    }

    /// Requests a second migration of the task, which must be rejected, and migrations of the other
    /// tasks.
    fn request_concurrent_migrations(&self) -> Result<bool> {
        let task = self.step.task.as_str();
        let busy = !self.cluster.task(task)?.migration.is_empty();
        let again =
            self.cluster.ctl_output(&["migrate", "--no-wait", task, "--to", self.target], b"")?;
        ensure!(
            !busy || !again.status.success(),
            "a second concurrent migration of {task} was accepted"
        );

        let all = self.cluster.tasks()?;
        for other in all.iter().filter(|other| other.name != task && other.node != self.target) {
            // Ignore the exit status: any migration may be rejected.
            self.cluster
                .ctl_output(&["migrate", "--no-wait", &other.name, "--to", self.target], b"")?;
        }

        Ok(true)
    }

    /// Heals the injected fault.
    pub(super) fn heal(mut self) -> Result<()> {
        for undo in std::mem::take(&mut self.undo) {
            match undo {
                Undo::Drop { .. } => {}
                // `local up` would rewrite the configuration, without thick volumes.
                Undo::Start(daemon) => drop(self.cluster.ctl(&["local", "start", &daemon])?),
                Undo::RestoreMemoryLimit => {
                    self.cluster.limit_memory(self.target, &self.step.task, ENOUGH_MEMORY_BYTES)?;
                }
                Undo::Uncordon(node) => drop(self.cluster.ctl(&["uncordon", &node])?),
            }
        }

        Ok(())
    }
}

fn kill_all(pids: &[i32]) -> Result<bool> {
    for pid in pids.iter() {
        process::kill_and_wait(*pid)?;
    }
    Ok(!pids.is_empty())
}

/// A node whose disk an earlier step has filled refuses tasks until its agent has measured the disk
/// again.
fn wait_for_free_disks(cluster: &Cluster) -> Result<()> {
    wait::until_ok("the end of disk pressure", Duration::from_secs(30), || {
        let nodes = cluster.ctl(&["get", "nodes"])?;
        ensure!(!nodes.contains("DiskPressure"), "{nodes}");
        Ok(())
    })
}

/// A new container that keeps writing survives a full disk only once its agent has measured it.
fn wait_for_preallocation(cluster: &Cluster, node: &str) -> Result<()> {
    const PREALLOCATED_BYTES: u64 = 32 << 20;

    let task = cluster.task("load-0")?;
    if task.node != node {
        return Ok(());
    }

    let image =
        cluster.data_dir(node)?.join(format!("containers/load-0@{}/writable/image", task.epoch));
    wait::until("room for the writable layer", Duration::from_secs(60), || {
        Ok((image.metadata()?.blocks() * 512 >= PREALLOCATED_BYTES).then_some(()))
    })
}
