//! Progress of the container image downloads that tasks are waiting for. The cluster state only
//! shows that a node lacks an image. Progress is fetched from the node on demand and never written
//! to the Raft log.

use std::time::Duration;

use dray_api::Object;
use dray_model::image::Image;
use dray_model::{Task, TaskPhase};
use dray_proto::v1 as wire;
use dray_scheduler_core::State;

use super::Api;
use crate::cluster::try_call;

/// Maximum number of tasks per list request for which container image download progress is fetched.
/// Each costs a call to a node.
const PROGRESS_TASKS_MAX: usize = 64;
/// Timeout for fetching the progress of a container image download from a node. Bounds the delay
/// added to listing tasks. Short, because the list is useful without the progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the first container image that a task in phase `Preparing` needs and its node doesn't
/// have yet.
pub(super) fn missing_image<'s>(state: &'s State, task: &Task) -> Option<&'s Image> {
    if task.observed.phase != TaskPhase::Preparing {
        return None;
    }

    let node = task.node.as_ref()?;
    let containers = &state.template_of(task)?.containers;
    containers
        .iter()
        .filter_map(|container| state.image(&container.image))
        .find(|image| !image.holders.contains(node))
}

impl Api {
    /// Fills in the download progress for tasks that are waiting for a container image.
    pub(super) async fn add_image_progress(&self, tasks: &mut [wire::Task]) {
        let waiting =
            tasks.iter_mut().filter(|task| task.pulling.is_some()).take(PROGRESS_TASKS_MAX);
        let requests: Vec<_> = waiting.map(|task| self.fetch_progress(task)).collect();
        futures::future::join_all(requests).await;
    }

    async fn fetch_progress(&self, shown: &mut wire::Task) -> Option<()> {
        let (node, address, digest) = self.cluster.handle().view(|state| {
            let task = state.task(&shown.name().parse().ok()?)?;
            let node = state.node_of(task)?;
            Some((
                node.name.clone(),
                node.info.peer_address,
                missing_image(state, task)?.digest.clone(),
            ))
        })?;
        let mut agent = self.agents.images_client(&node, address).ok()?;
        let request = dray_proto::internal::DigestRequest { digest };
        shown.pulling = Some(try_call(PROGRESS_TIMEOUT, agent.progress(request)).await?);

        Some(())
    }
}
