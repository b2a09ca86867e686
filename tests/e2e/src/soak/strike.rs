//! Injects a soak step's fault at the planned time, and heals it afterwards.

use super::plan::{Fault, Moment, Step};
use crate::cluster::Cluster;
use crate::cluster::disks::Full;
use crate::cluster::faults::{Action, Cut, Failpoint};
use crate::link::Shaped;
use crate::process::{self, Stopped};
use crate::wait;
use anyhow::{Result, ensure};
use std::time::Duration;

/// Maximum time for a migration to reach the planned failpoint.
const PATIENT: Duration = Duration::from_secs(30);
/// A memory limit too low for any workload.
const NO_MEMORY_BYTES: u64 = 1 << 20;
/// A memory limit high enough for every workload.
const ENOUGH_MEMORY_BYTES: u64 = 256 << 20;

/// An action that heals an injected fault.
enum Undo {
    /// Drop a guard.
    Drop { _what: Box<dyn std::any::Any> },
    /// Restart the killed daemons.
    Up,
    /// Raise the memory limit again, in case the task survived on the target.
    Memory,
    /// Uncordon the drained node.
    Uncordon(String),
}

/// The injection of one fault into one migration.
pub(super) struct Strike<'a> {
    cluster: &'a Cluster,
    step: &'a Step,
    source: &'a str,
    target: &'a str,
    held: Option<Failpoint>,
    undo: Vec<Undo>,
}

impl<'a> Strike<'a> {
    /// Sets a failpoint that pauses the migration, if the step's fault is triggered at one.
    pub(super) fn prepare(
        cluster: &'a Cluster,
        step: &'a Step,
        source: &'a str,
        target: &'a str,
    ) -> Result<Strike<'a>> {
        let held = match step.moment {
            Moment::At(point) => {
                let node = if point.is_sources() { source } else { target };
                Some(cluster.failpoint(node, point, Action::Pause)?)
            }
            Moment::After(_) => None,
        };
        Ok(Strike { cluster, step, source, target, held, undo: Vec::new() })
    }

    /// Waits for the trigger, injects the fault and sleeps for its duration. Returns whether the fault was
    /// injected.
    pub(super) fn strike(&mut self, migration: &str) -> Result<bool> {
        let came = self.moment_comes(migration)?;
        let struck = came && self.cause(migration)?;
        drop(self.held.take());
        if struck {
            std::thread::sleep(self.step.lasts);
        }
        Ok(struck)
    }

    fn moment_comes(&self, migration: &str) -> Result<bool> {
        match (&self.held, self.step.moment) {
            (Some(held), _) => wait::until("the migration to reach the failpoint", PATIENT, || {
                if held.is_reached() {
                    return Ok(Some(true));
                }
                let all = self.cluster.migrations()?;
                let over = all.iter().any(|other| other.name == migration && other.is_over());
                Ok(over.then_some(false))
            }),
            (None, Moment::After(time)) => {
                std::thread::sleep(time);
                Ok(true)
            }
            (None, Moment::At(_)) => Ok(false),
        }
    }

    /// Applies the fault. Returns false if the process or cgroup that it targets doesn't exist.
    fn cause(&mut self, migration: &str) -> Result<bool> {
        let (cluster, task) = (self.cluster, self.step.task.as_str());
        let (source, target) = (self.source, self.target);
        match self.step.fault {
            Fault::Nothing => Ok(true),
            Fault::KillSource => self.kill(source),
            Fault::KillTarget => self.kill(target),
            Fault::StopSource => self.stop(&[cluster.pid(source)?]),
            Fault::StopTarget => self.stop(&[cluster.pid(target)?]),
            Fault::StopSourceShim => self.stop(&cluster.shims_of(source, task)?),
            Fault::StopTargetShim => self.stop(&cluster.shims_of(target, task)?),
            Fault::KillTargetShim => kill_all(&cluster.shims_of(target, task)?),
            Fault::KillDump => kill_all(&process::crius_of(cluster.pid(source)?)),
            Fault::StopDump => self.stop(&process::crius_of(cluster.pid(source)?)),
            Fault::KillRestore => {
                let killed = kill_all(&self.restoring()?)?;
                // Wait for the processes to exit: if the migration commits before the node notices the kill,
                // the task is lost.
                cluster.ends_on(target, task).map(|()| killed)
            }
            Fault::StopRestore => self.stop(&self.restoring()?),
            Fault::KillLeader => self.kill(&cluster.leader()?),
            Fault::StopLeader => self.stop(&[cluster.pid(&cluster.leader()?)?]),
            Fault::CutThere => self.until_healed(Cut::between(cluster, target, source)?),
            Fault::CutBack => self.until_healed(Cut::between(cluster, source, target)?),
            Fault::CutBoth => {
                self.until_healed(Cut::between(cluster, target, source)?)?;
                self.until_healed(Cut::between(cluster, source, target)?)
            }
            Fault::Slow => self.until_healed(Shaped::all(cluster, "100mbit")?),
            Fault::FullDisk => self.until_healed(Full::of(&cluster.data_dir(target)?)?),
            Fault::NoMemory => {
                self.undo.push(Undo::Memory);
                cluster.limit_memory(target, task, NO_MEMORY_BYTES)
            }
            Fault::SecondMove => self.second_move(),
            Fault::Drain => {
                self.undo.push(Undo::Uncordon(target.to_owned()));
                cluster.ctl(&["drain", target, "--no-wait"]).map(|_| true)
            }
            // Ignore the exit status: canceling fails once the migration is committed.
            Fault::Cancel => cluster.ctl_output(&["cancel", migration], b"").map(|_| true),
        }
    }

    fn kill(&mut self, daemon: &str) -> Result<bool> {
        self.cluster.kill(daemon)?;
        self.undo.push(Undo::Up);
        Ok(true)
    }

    fn stop(&mut self, pids: &[i32]) -> Result<bool> {
        for pid in pids {
            self.until_healed(Stopped::stop(*pid)?)?;
        }
        Ok(!pids.is_empty())
    }

    fn until_healed(&mut self, what: impl std::any::Any) -> Result<bool> {
        self.undo.push(Undo::Drop { _what: Box::new(what) });
        Ok(true)
    }

    fn restoring(&self) -> Result<Vec<i32>> {
        let shims = self.cluster.shims_of(self.target, &self.step.task)?;
        Ok(shims.into_iter().flat_map(process::crius_of).collect())
    }

    /// Requests a second migration of the task, which must be rejected, and migrations of the other tasks.
    fn second_move(&self) -> Result<bool> {
        let task = self.step.task.as_str();
        let busy = !self.cluster.task(task)?.migration.is_empty();
        let again = self.cluster.ctl_output(&["migrate", "--no-wait", task, "--to", self.target], b"")?;
        ensure!(!busy || !again.status.success(), "a second concurrent migration of {task} was accepted");
        let all = self.cluster.tasks()?;
        for other in all.iter().filter(|other| other.name != task && other.node != self.target) {
            // Ignore the exit status: any migration may be rejected.
            self.cluster.ctl_output(&["migrate", "--no-wait", &other.name, "--to", self.target], b"")?;
        }
        Ok(true)
    }

    /// Heals the injected fault.
    pub(super) fn heal(mut self) -> Result<()> {
        for undo in std::mem::take(&mut self.undo) {
            match undo {
                Undo::Drop { .. } => {}
                Undo::Up => self.cluster.up()?,
                Undo::Memory => {
                    self.cluster.limit_memory(self.target, &self.step.task, ENOUGH_MEMORY_BYTES)?;
                }
                Undo::Uncordon(node) => drop(self.cluster.ctl(&["uncordon", &node])?),
            }
        }
        Ok(())
    }
}

fn kill_all(pids: &[i32]) -> Result<bool> {
    pids.iter().try_for_each(|pid| process::kill_hard(*pid))?;
    Ok(!pids.is_empty())
}
