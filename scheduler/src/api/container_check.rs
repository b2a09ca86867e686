//! Rejects containers that could never start, before the workload is written to the Raft log. Only
//! a node that has the container image can check this.
//!
//! The check is best effort. If no node responds, the workload is accepted with a warning, and its
//! tasks report why they don't start.

use std::net::SocketAddr;
use std::time::Duration;

use dray_model::ids::{NodeName, WorkloadName};
use dray_model::spec::{Container, Template};
use dray_model::validate::Violation;
use dray_proto::internal::{CheckContainerRequest, CheckContainerResponse};
use dray_proto::json::to_json;
use dray_scheduler_core::State;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::Api;
use super::error::check_violations;
use crate::access::share::AGENT_CALL_COST;

/// Maximum number of nodes that are asked whether one container can start. As many as are sure to
/// store its image (`IMAGE_COPIES`).
const CHECK_NODES_MAX: usize = 3;
/// How long to wait for one node to check whether a container can start, before also asking the
/// next node. A node may have to unpack the container image first. Short enough that all
/// [`CHECK_NODES_MAX`] nodes get most of [`CHECK_TIMEOUT`].
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// Overall timeout for checking whether a container can start. It must stay below the ten seconds
/// after which `clusterctl` tries another scheduler.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// A request to check whether one container can start, and the nodes that have its image and can
/// therefore check it.
struct ContainerCheck {
    request: CheckContainerRequest,
    holders: Vec<(NodeName, SocketAddr)>,
}

impl Api {
    /// Rejects a task template with a new or changed container that can't start. Returns warnings
    /// otherwise.
    pub(super) async fn check_startable(
        &self,
        state: &State,
        name: &WorkloadName,
        template: &Template,
    ) -> Result<Vec<String>, Status> {
        let mut checks = Vec::new();
        for container in &template.containers {
            checks.push(self.run_check(prepare_check(state, name, container)));
        }

        let mut violations = Vec::new();
        let mut warnings = Vec::new();
        for (i, response) in join_all(checks).await.into_iter().enumerate() {
            warnings.extend(response.warnings);
            violations.extend(response.violations.into_iter().map(|found| Violation {
                field: format!("{}.{}", template.container_path(i), found.field),
                problem: found.problem,
            }));
        }

        check_violations(violations)?;
        Ok(warnings)
    }

    /// Has a node check one container. Without a `check`, the response is empty. If no node answers
    /// in time, it has a warning.
    async fn run_check(&self, check: Option<ContainerCheck>) -> CheckContainerResponse {
        let Some(check) = check else { return CheckContainerResponse::default() };

        self.charge(AGENT_CALL_COST).await;
        match timeout(CHECK_TIMEOUT, self.query_holders(check)).await {
            Ok(Some(response)) => response,
            Ok(None) | Err(_) => unchecked(),
        }
    }

    /// Asks the nodes that hold a container's image whether the container can start, with staggered
    /// (hedged) requests. Returns the first successful response.
    async fn query_holders(
        &self,
        ContainerCheck { request, holders }: ContainerCheck,
    ) -> Option<CheckContainerResponse> {
        let mut requests = FuturesUnordered::new();
        for (turn, (node, address)) in (0..).zip(holders) {
            let request = request.clone();
            requests.push(async move {
                sleep(HEDGE_DELAY * turn).await;
                self.agents.peer_client(&node, address)?.check_container(request).await
            });
        }

        while let Some(result) = requests.next().await {
            match result {
                Ok(response) => return Some(response.into_inner()),
                Err(status) => {
                    tracing::debug!("a node failed to check a container: {}", status.message())
                }
            }
        }
        None
    }
}

fn unchecked() -> CheckContainerResponse {
    let warning =
        "no node with the image has responded, so it wasn't checked that the container can start";
    CheckContainerResponse { warnings: vec![warning.into()], ..CheckContainerResponse::default() }
}

/// Prepares the request that asks a node whether a container can start. Returns `None` if the
/// container is unchanged or no ready node has its image.
fn prepare_check(
    state: &State,
    name: &WorkloadName,
    container: &Container,
) -> Option<ContainerCheck> {
    let is_unchanged = state.workload(name).is_some_and(|workload| {
        workload.spec.template.clone().without_image_volumes().containers.contains(container)
    });
    if is_unchanged {
        return None;
    }

    let image = state.image(&container.image)?;
    let holders = image.holders.iter().filter_map(|holder| state.node(holder));
    // Skip hollow nodes: they report no kernel, and nothing listens at their address.
    let reachable =
        holders.filter(|node| node.is_ready() && !node.info.capabilities.kernel.is_empty());
    let holders: Vec<_> = reachable
        .take(CHECK_NODES_MAX)
        .map(|node| (node.name.clone(), node.info.peer_address))
        .collect();
    if holders.is_empty() {
        return None;
    }

    let request =
        CheckContainerRequest { container: to_json(container), digest: image.digest.clone() };
    Some(ContainerCheck { request, holders })
}
