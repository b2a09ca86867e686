//! Causes one fault at its moment, and takes it back.

use super::plan::{Fault, Moment, Step};
use crate::cluster::Cluster;
use crate::cluster::disks::Full;
use crate::cluster::faults::{Action, Cut, Failpoint};
use crate::link::Shaped;
use crate::process::{self, Stopped};
use crate::wait;
use anyhow::{Result, ensure};
use std::time::Duration;

/// How long a move may take to come to its moment.
const PATIENT: Duration = Duration::from_secs(30);
/// Less than any program needs.
const NO_MEMORY_BYTES: u64 = 1 << 20;
/// More than any needs.
const ENOUGH_MEMORY_BYTES: u64 = 256 << 20;

/// How a fault is taken back.
enum Undo {
    /// By being dropped.
    Drop { _what: Box<dyn std::any::Any> },
    /// Start again what was killed.
    Up,
    /// Give what has come through all the same its memory.
    Memory,
    /// Let the node take tasks again.
    Uncordon(String),
}

/// One fault.
pub(super) struct Strike<'a> {
    cluster: &'a Cluster,
    step: &'a Step,
    source: &'a str,
    target: &'a str,
    held: Option<Failpoint>,
    undo: Vec<Undo>,
}

impl<'a> Strike<'a> {
    /// Sees to it that the move waits at the moment.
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

    /// Waits for the moment and causes the fault; says whether there was such a moment. The fault lasts a while.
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
            (Some(held), _) => wait::until("the moment", PATIENT, || {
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

    /// Causes it, if what it is about is there.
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
                // A task that is committed before its node has noticed is lost with it.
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
            // Too late, if it has been committed.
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

    /// The same task again, which must be refused, and another one.
    fn second_move(&self) -> Result<bool> {
        let task = self.step.task.as_str();
        let busy = !self.cluster.task(task)?.migration.is_empty();
        let again = self.cluster.ctl_output(&["migrate", "--no-wait", task, "--to", self.target], b"")?;
        ensure!(!busy || !again.status.success(), "{task} is moved twice at a time");
        let all = self.cluster.tasks()?;
        for other in all.iter().filter(|other| other.name != task && other.node != self.target) {
            // Its own move may be refused, as any.
            self.cluster.ctl_output(&["migrate", "--no-wait", &other.name, "--to", self.target], b"")?;
        }
        Ok(true)
    }

    /// Takes it back.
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
