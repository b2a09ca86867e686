//! The life of containers: makes, starts, watches, stops and removes them.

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

/// What makes and removes containers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Life {
    pub(crate) machine: Machine,
    pub(crate) node: NodeHandle,
    contact: Arc<Contact>,
    images: Images,
    pub(crate) secrets: Secrets,
    /// Asked to let go of a frozen container before that is removed.
    source: Source,
    /// Says when a container may be connected.
    reach: Reach,
    /// The threads that make something for an instance.
    pub(crate) making: Registry<TaskTracker>,
    /// The instances whose main container has exited, and whose sidecars this agent has left running and still watches.
    survivors: Registry<()>,
    /// The packets of containers that have been restored and don't run yet.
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

    /// Makes something for an instance, on a thread of its own. The instance isn't removed before that thread has
    /// ended.
    pub(crate) async fn make<T, F>(&self, id: &InstanceId, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&Machine) -> Result<T> + Send + 'static,
    {
        let machine = self.machine.clone();
        self.making.begin(id, move || work(&machine)).await.context("a worker panicked")?
    }
}
