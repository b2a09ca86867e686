//! Lazy page loading for a restored container. The pager (userfaultfd handler), a fork of the
//! container's shim, serves the container's memory from the page store, which holds the memory
//! pages received so far.
//!
//! ```text
//! restore request
//!   ─► post-restore hook: the pager takes over all memory
//!        '── failure: restore rejected, nothing has run
//!   ─► running
//!        '── failure: container killed
//!   ─► all pages loaded
//! ```
//!
//! The pager requests pages missing from the store from the agent, over a connection that the shim
//! hands to it.
//!
//! If the pager fails, the container is killed, because its threads would block on page faults
//! forever.

use std::os::fd::{BorrowedFd, OwnedFd};

use dray_migration::SealedStore;
use dray_migration::criu::{HookRefusal, HookResult, refusal};
use dray_migration::pager::{Pager, PagerReport};
use dray_migration::pages::UnsealError;

use super::{RestoreVerdict, Shim, log_failure};
use crate::protocol::ShimEvent;
use crate::state::ContainerPhase;

/// The progress of loading a restored container's memory pages.
#[derive(Debug, Default)]
pub(super) struct Paging {
    /// The container's memory pages (the page store), passed with the restore request and kept here
    /// until the pager (userfaultfd handler) starts.
    memory: Option<SealedStore>,
    /// A connection over which the agent supplies missing memory pages, if it arrived before the
    /// pager (userfaultfd handler) started.
    pending_connection: Option<OwnedFd>,
    pager: Option<Pager>,
    /// Whether the pager (userfaultfd handler) has taken over page faults for all of the
    /// container's memory.
    ready: bool,
    /// The error message of the pager (userfaultfd handler), if it has failed.
    failed: Option<String>,
}

impl Paging {
    /// Keeps the container's received memory pages (the page store), passed as `fds`, for the
    /// restore. Empty `fds` mean that there is no page store.
    pub(super) fn set_store(&mut self, fds: Vec<OwnedFd>) -> Result<(), UnsealError> {
        self.memory = if fds.is_empty() { None } else { Some(SealedStore::from_fds(fds)?) };
        Ok(())
    }

    /// Whether the restored container may still lack memory pages, so that a connection over which
    /// the agent supplies them is useful.
    pub(super) fn accepts_pages(&self) -> bool {
        self.memory.is_some() || self.pager.is_some()
    }

    /// Hands the connection over which the agent supplies memory pages to the pager (userfaultfd
    /// handler), or keeps it until the pager starts.
    pub(super) fn supply(&mut self, connection: OwnedFd) {
        let Some(pager) = &self.pager else { return self.pending_connection = Some(connection) };
        log_failure(
            "failed to pass the agent's connection to the pager",
            pager.connect(connection),
        );
    }

    /// The file descriptors of the pager (userfaultfd handler) that the shim's event loop must
    /// poll.
    pub(super) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.pager.iter().flat_map(Pager::descriptors)
    }

    /// Whether the pager (userfaultfd handler) has failed, which is fatal for the container.
    pub(super) fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Takes the error message of the pager (userfaultfd handler), if it has failed.
    pub(super) fn take_error(&mut self) -> Option<String> {
        self.failed.take()
    }

    /// Takes the error of the pager (userfaultfd handler), if any, as the reason to fail the
    /// current CRIU hook and so abort the restore.
    pub(super) fn take_hook_error(&mut self) -> Option<HookRefusal> {
        self.take_error().map(HookRefusal::because)
    }
}

impl Shim {
    /// Starts the pager (userfaultfd handler), if the restore came with received memory pages, and
    /// waits until it handles the page faults of all restored processes, before any of them runs.
    /// With `wait_for_all_pages`, it also waits until all pages are loaded.
    pub(super) fn start_pager(&mut self, wait_for_all_pages: bool) -> HookResult {
        let Some(memory) = self.paging.memory.take() else { return Ok(()) };
        let pids = self.bundle.cgroup.pids().map_err(|error| refusal(&error))?;
        let pager = Pager::start(memory, pids).map_err(|error| refusal(&error))?;
        self.paging.pager = Some(pager);
        if let Some(connection) = self.paging.pending_connection.take() {
            self.paging.supply(connection);
        }

        self.state.loading_pages = true;
        while self.paging.pager.is_some() && (wait_for_all_pages || !self.paging.ready) {
            self.poll_once().map_err(|error| refusal(&error))?;
        }

        match self.paging.take_hook_error() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Handles a status report (ready, all pages loaded, or failed) from the pager (userfaultfd
    /// handler).
    pub(super) fn on_pager(&mut self) {
        match self.paging.pager.as_mut().and_then(Pager::report) {
            None => {}
            Some(PagerReport::Ready) => self.paging.ready = true,
            Some(PagerReport::Filled { pages, faults, ms }) => {
                self.paging.pager = None;
                // The pager also reports `Filled` when the container exits. That exit has already
                // been reported, so announce the loaded pages only for a live container.
                if self.state.phase != ContainerPhase::Exited {
                    self.state.loading_pages = false;
                    self.persist_state();
                    self.broadcast(&ShimEvent::PagesLoaded { pages, faults, ms });
                }
            }
            Some(PagerReport::Failed { message }) => {
                self.paging.pager = None;
                self.paging.failed = Some(message);
                self.on_pager_failure();
            }
        }
    }

    /// Aborts a restore in progress, or kills a running container, after its pager (userfaultfd
    /// handler) has failed.
    fn on_pager_failure(&mut self) {
        if self.state.phase == ContainerPhase::Restoring {
            self.restore_verdict = RestoreVerdict::Abort;
        } else if self.state.phase == ContainerPhase::Running {
            log_failure(
                "failed to kill the container after its pager failed",
                self.bundle.cgroup.kill_all(),
            );
        }
    }
}
