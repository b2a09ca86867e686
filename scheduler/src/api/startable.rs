//! Refuses containers that could never start, before the log hears of them. Only a node that has the image can tell.
//!
//! This is help for users, and no rule of the cluster. If no node answers, the workload is taken, and its tasks say why
//! they don't start.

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

/// How many nodes are asked about one container at most.
const ASKED_MAX: usize = 3;
/// How long a node has before the next one is asked, too. A node may have to unpack the image first.
const HEAD_START: Duration = Duration::from_millis(500);
/// How long all nodes have. `clusterctl` tries another scheduler after ten seconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// What to ask about one container, and whom.
struct Question {
    request: CheckContainerRequest,
    holders: Vec<(NodeName, SocketAddr)>,
}

impl Api {
    /// Refuses a template with a new or changed container that can't start. Otherwise returns warnings.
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

    /// The first answer of a node.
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
                    tracing::debug!("ask a node whether a container can start: {}", status.message())
                }
            }
        }
    }
}

/// There is no question about a container that the workload has already, or whose image the cluster lacks.
fn question(state: &State, name: &WorkloadName, container: &Container) -> Option<Question> {
    let is_known =
        state.workload(name).is_some_and(|workload| workload.spec.template.containers.contains(container));
    let image = state.image(&container.image).filter(|_| !is_known)?;
    let holders = image.holders.iter().filter_map(|holder| state.node(holder));
    // A hollow node names no kernel, and nobody listens at its address.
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
