//! Memory that a restored container gets from a store, by way of a pager: a forked copy of the shim.
//!
//! ```text
//! restore (with descriptors) ─► hook post-restore: the pager starts, has all memory in its hands ─► held, runs ─► filled
//!                                    '── can't: refused, nothing has run            killed, with the reason ──'
//! ```
//!
//! What the store lacks, the pager asks an agent for. The shim gives the agent's connection to the pager.
//!
//! A container without its pager is killed, because its threads would wait for ever.

use std::os::fd::{BorrowedFd, OwnedFd};

use container_checkpoint::criu::{Answer, Refused};
use container_checkpoint::pager::{Pager, Report};
use container_checkpoint::pages::UnsealError;
use container_checkpoint::{SealedStore, chain};

use super::{Shim, complain};
use crate::protocol::Event;
use crate::state::Phase;

/// How far the container's memory has been restored.
#[derive(Debug, Default)]
pub(super) struct Filling {
    /// What came with the request.
    memory: Option<SealedStore>,
    /// An agent that came before the pager.
    line: Option<OwnedFd>,
    pager: Option<Pager>,
    /// The pager has all memory in its hands.
    ready: bool,
    /// Why the container can't go on.
    failed: Option<String>,
}

impl Filling {
    /// Keeps the descriptors of a store, if that is what these are.
    pub(super) fn take(&mut self, fds: Vec<OwnedFd>) -> Result<(), UnsealError> {
        self.memory = if fds.is_empty() { None } else { Some(SealedStore::from_fds(fds)?) };
        Ok(())
    }

    /// Whether an agent could be of use.
    pub(super) fn takes_supplies(&self) -> bool {
        self.memory.is_some() || self.pager.is_some()
    }

    /// Gives an agent's connection to the pager.
    pub(super) fn supply(&mut self, line: OwnedFd) {
        let Some(pager) = &self.pager else { return self.line = Some(line) };
        if let Err(cause) = pager.connect(line) {
            complain("give the pager an agent's connection", &cause);
        }
    }

    /// What to wait for.
    pub(super) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.pager.iter().flat_map(Pager::descriptors)
    }

    /// Whether the container can't go on.
    pub(super) fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Why the container was killed, if it was for lack of memory.
    pub(super) fn reason(&mut self) -> Option<String> {
        self.failed.take()
    }

    /// The same for CRIU.
    pub(super) fn refusal(&mut self) -> Option<Refused> {
        self.reason().map(Refused::because)
    }
}

impl Shim {
    /// Starts the pager, if there is memory for it, and waits until it has all processes in its hands. None has run.
    /// If the memory `is_compared` before the container runs, this waits until the pager has filled in all of it.
    pub(super) fn begin_filling(&mut self, is_compared: bool) -> Answer {
        let Some(memory) = self.filling.memory.take() else { return Ok(()) };
        let pids = self.bundle.cgroup.pids().map_err(|error| Refused::because(chain(&error)))?;
        let pager = Pager::start(memory, pids).map_err(|error| Refused::because(chain(&error)))?;
        self.filling.pager = Some(pager);
        if let Some(line) = self.filling.line.take() {
            self.filling.supply(line);
        }
        self.state.filling = true;
        while self.filling.pager.is_some() && (is_compared || !self.filling.ready) {
            self.turn().map_err(|error| Refused::because(chain(&error)))?;
        }
        self.filling.refusal().map_or(Ok(()), Err)
    }

    /// Hears what the pager has to say.
    pub(super) fn on_pager(&mut self) {
        match self.filling.pager.as_mut().and_then(Pager::report) {
            None => {}
            Some(Report::Ready) => self.filling.ready = true,
            Some(Report::Filled { pages, faults, ms }) => {
                self.filling.pager = None;
                // The end of the container is the end of its memory, too, and has been told already.
                if self.state.phase != Phase::Exited {
                    self.state.filling = false;
                    self.record();
                    self.tell(&Event::Filled { pages, faults, ms });
                }
            }
            Some(Report::Failed { message }) => {
                self.filling.pager = None;
                self.filling.failed = Some(message);
                self.stop_for_lack_of_memory();
            }
        }
    }

    /// Held: the answer is no. Running: killed.
    fn stop_for_lack_of_memory(&mut self) {
        match self.state.phase {
            Phase::Restoring => self.restore_verdict = Some(false),
            Phase::Running => {
                if let Err(error) = self.bundle.cgroup.kill_all() {
                    complain("kill a container without its memory", &error);
                }
            }
            Phase::Empty | Phase::Prepared | Phase::Created | Phase::Exited => {}
        }
    }
}
