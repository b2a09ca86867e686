//! Container lifecycle: creates, starts, watches, stops and removes containers.

mod adjust;
mod bounded;
mod bundle;
mod check;
mod companions;
mod lease;
mod making;
mod network;
mod pause;
mod remove;
mod restart;
mod sandbox;
mod start;
mod stop;
mod watch;

pub(crate) use adjust::adjust;
pub(crate) use bounded::keep_bounded;
pub(crate) use check::check;
pub(crate) use companions::{kill_companions, see_containers, watch_companion, watch_companions};
pub(crate) use lease::{lease, renew};
pub(crate) use network::{Packets, connect, give_back, init_of, let_ping};
pub(crate) use pause::{pause, recall_pause, unpause};
pub(crate) use remove::remove;
pub(crate) use restart::{restart_sidecar, stop_sidecar};
pub(crate) use start::{prepare, start};
pub(crate) use stop::stop;
pub(crate) use watch::{lost, model_exit, watch, watch_when};

use crate::contact::Contact;
use crate::handle::NodeHandle;
use crate::images::Images;
use crate::instance::Registry;
use crate::machine::Machine;
use crate::reach::Reach;
use crate::secrets::Secrets;
use crate::send::Source;
use anyhow::{Context as _, Result};
use dray_model::ids::InstanceId;
use std::sync::Arc;
use tokio_util::task::TaskTracker;

/// Shared state for creating, starting, stopping and removing containers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Life {
    pub(crate) machine: Machine,
    pub(crate) node: NodeHandle,
    contact: Arc<Contact>,
    images: Images,
    pub(crate) secrets: Secrets,
    /// The migration source, which must release a frozen container before the container is removed.
    source: Source,
    /// Signals when the firewall covers a container, so that its network can be connected.
    reach: Reach,
    /// Tracks the blocking threads that create resources for each instance.
    pub(crate) making: Registry<TaskTracker>,
    /// Instances whose main container has exited while this agent keeps their sidecars running and watched.
    survivors: Registry<()>,
    /// Packets buffered for containers that are restored but not yet resumed.
    pub(crate) packets: Registry<Packets>,
}

impl Life {
    pub(crate) fn new(contact: &Arc<Contact>, images: &Images, source: &Source, reach: &Reach) -> Life {
        Life {
            machine: images.machine.clone(),
            node: images.node.clone(),
            contact: contact.clone(),
            images: images.clone(),
            secrets: Secrets::new(&images.machine),
            source: source.clone(),
            reach: reach.clone(),
            making: Registry::default(),
            survivors: Registry::default(),
            packets: Registry::default(),
        }
    }

    /// Runs blocking work that creates resources for an instance. Removal of the instance waits for the work
    /// to finish.
    pub(crate) async fn make<T, F>(&self, id: &InstanceId, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&Machine) -> Result<T> + Send + 'static,
    {
        let machine = self.machine.clone();
        self.making.begin(id, move || work(&machine)).await.context("worker thread panicked")?
    }
}
