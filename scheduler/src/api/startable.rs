//! Rejects containers that could never start, before the workload is written to the Raft log. Only a node
//! that has the image can check this.
//!
//! The check is best effort. If no node responds, the workload is accepted, and its tasks report why they
//! don't start.

use super::Api;
use dray_model::Liveness;
use dray_model::ids::{NodeName, WorkloadName};
use dray_model::spec::{Container, Template};
use dray_model::validate::Violation;
use dray_proto::convert::Invalid;
use dray_proto::v1::{CheckContainerRequest, CheckContainerResponse};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use scheduler_core::State;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Status;

/// Maximum number of nodes queried per container.
const ASKED_MAX: usize = 3;
/// Delay before a hedged request goes to the next node. A node may have to unpack the image first.
const HEAD_START: Duration = Duration::from_millis(500);
/// Overall timeout for checking a container. `clusterctl` tries another scheduler after ten seconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The check request for one container, and the nodes that can serve it.
struct Question {
    request: CheckContainerRequest,
    holders: Vec<(NodeName, SocketAddr)>,
}

impl Api {
    /// Rejects a template with a new or changed container that can't start. Returns warnings otherwise.
    pub(super) async fn check_startable(
        &self,
        name: &WorkloadName,
        template: &Template,
    ) -> Result<Vec<String>, Status> {
        let all = |state: &State| template.containers.iter().map(|one| question(state, name, one)).collect();
        let questions: Vec<_> = self.read(all).await?;
        let answers = questions
            .into_iter()
            .map(|question| async { timeout(CHECK_TIMEOUT, self.ask_holders(question?)).await.ok()? });
        let (mut violations, mut warnings) = (Vec::new(), Vec::new());
        for (i, answer) in join_all(answers).await.into_iter().enumerate() {
            let answer = answer.unwrap_or_default();
            warnings.extend(answer.warnings);
            violations.extend(answer.violations.into_iter().map(|found| Violation {
                field: format!("{}.{}", template.container_path(i), found.field),
                problem: found.problem,
            }));
        }
        if violations.is_empty() { Ok(warnings) } else { Err(Invalid { violations }.into()) }
    }

    /// Sends hedged requests to the nodes that hold the image, and returns the first successful response.
    async fn ask_holders(&self, Question { request, holders }: Question) -> Option<CheckContainerResponse> {
        let mut asked = FuturesUnordered::new();
        for (turn, (node, address)) in (0..).zip(holders) {
            let request = request.clone();
            asked.push(async move {
                sleep(HEAD_START * turn).await;
                self.agents.of(&node, address)?.check_container(request).await
            });
        }
        loop {
            match asked.next().await? {
                Ok(answer) => return Some(answer.into_inner()),
                Err(status) => {
                    tracing::debug!("failed to check on a node whether a container can start: {}", status.message())
                }
            }
        }
    }
}

/// Prepares the check of a container. Returns `None` if the container is unchanged or the cluster lacks its
/// image.
fn question(state: &State, name: &WorkloadName, container: &Container) -> Option<Question> {
    let is_known =
        state.workload(name).is_some_and(|workload| workload.spec.template.containers.contains(container));
    let image = state.image(&container.image).filter(|_| !is_known)?;
    let holders = image.holders.iter().filter_map(|holder| state.node(holder));
    // Skip hollow nodes: they report no kernel, and nothing listens at their address.
    let able =
        holders.filter(|node| node.liveness == Liveness::Ready && !node.about.capabilities.kernel.is_empty());
    Some(Question {
        request: CheckContainerRequest {
            container: Some(container.clone().into()),
            digest: image.digest.clone(),
        },
        holders: able.take(ASKED_MAX).map(|node| (node.name.clone(), node.about.peer_address)).collect(),
    })
}
