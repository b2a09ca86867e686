//! Container lifecycle: creates, starts, watches, stops and removes containers.

mod bundle;
mod check;
mod completion;
mod cpu_baseline;
mod image_volumes;
mod lease;
mod multi_container;
mod network;
mod node_limits;
mod pause;
mod plan;
mod remove;
mod resize;
mod restart;
mod run;
mod sandbox;
mod start;
mod stop;
mod trial;
mod watch;
mod workers;

use std::sync::Arc;

use anyhow::{Context as _, Result};
pub(crate) use bundle::CPU_PERIOD_US;
pub(crate) use check::check;
pub(crate) use completion::{needs_output_sync, sync_output};
use dray_model::ids::InstanceId;
pub(crate) use lease::{renew, wait_for_lease};
pub(crate) use multi_container::{observe_containers, watch_sidecar, watch_sidecars};
pub(crate) use network::{PacketBuffers, connect, init_of, netns_of, return_packets};
pub(crate) use node_limits::enforce_node_limits;
pub(crate) use pause::{pause, recover_pause, unpause};
pub(crate) use remove::remove;
pub(crate) use resize::resize;
pub(crate) use restart::{restart_sidecar, stop_sidecar};
pub(crate) use run::kill_sidecars;
pub(crate) use start::{prepare_for_restore, start};
pub(crate) use stop::stop;
use tokio_util::task::TaskTracker;
pub(crate) use trial::{is_trial, remove_leftover_trials, remove_trial, trial_of};
pub(crate) use watch::{exit_info, model_exit, watch, watch_after};

use crate::contact::LeaderContact;
use crate::handle::NodeHandle;
use crate::instance::InstanceMap;
use crate::machine::Machine;
use crate::network::policy::PolicyEnforcer;
use crate::send::MigrationSource;
use crate::storage::images::Images;
use crate::storage::secrets::Secrets;

/// Shared state for creating, starting, stopping and removing containers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Lifecycle {
    pub(crate) machine: Machine,
    pub(crate) node: NodeHandle,
    pub(crate) contact: Arc<LeaderContact>,
    images: Images,
    pub(crate) secrets: Secrets,
    /// The agent's sending side of migrations, which must release a container that it has frozen
    /// before the container is removed.
    source: MigrationSource,
    /// Signals when the firewall has the network policy rules for a container, so that its network
    /// can be connected.
    policy: PolicyEnforcer,
    /// Tracks the blocking threads that create resources for each task instance, so that its
    /// removal can wait for them.
    pub(crate) workers: InstanceMap<TaskTracker>,
    /// Task instances whose main container has exited while this agent keeps their sidecars running
    /// and watched.
    with_surviving_sidecars: InstanceMap<()>,
    /// Network packets buffered for containers that are restored but not yet resumed.
    pub(crate) packets: InstanceMap<PacketBuffers>,
}

impl Lifecycle {
    pub(crate) fn new(
        contact: &Arc<LeaderContact>,
        images: &Images,
        source: &MigrationSource,
        policy: &PolicyEnforcer,
    ) -> Lifecycle {
        Lifecycle {
            machine: images.machine.clone(),
            node: images.node.clone(),
            contact: contact.clone(),
            images: images.clone(),
            secrets: Secrets::new(&images.machine, &images.node),
            source: source.clone(),
            policy: policy.clone(),
            workers: InstanceMap::default(),
            with_surviving_sidecars: InstanceMap::default(),
            packets: InstanceMap::default(),
        }
    }

    /// Runs blocking work that creates resources for a task instance. Removal of the instance waits
    /// for the work to finish.
    pub(crate) async fn run_tracked<T: Send + 'static>(
        &self,
        id: &InstanceId,
        work: impl FnOnce(&Machine) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let machine = self.machine.clone();
        self.workers.spawn(id, move || work(&machine)).await.context("worker thread panicked")?
    }
}
