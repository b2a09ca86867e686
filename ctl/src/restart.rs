//! Restarts workloads and tasks, for `restart` and `delete task`.

mod tasks;

use dray_api::Object;
use dray_client::{ATTEMPT_TIMEOUT, CallError, Client, RetryPolicy, request_id};
use dray_proto::v1::workload_service_client::WorkloadServiceClient;
use dray_proto::v1::{PullPolicy, RestartWorkloadRequest, Workload};
pub(crate) use tasks::{RestartOptions, restart_tasks};

/// Starts a rolling restart. The scheduler first pulls the images that have
/// `imagePullPolicy: always`, which may take longer than a request usually may.
pub(crate) async fn send(
    client: &Client,
    workload: &Workload,
    validate_only: bool,
) -> Result<Workload, CallError> {
    let templates = workload.spec.iter().filter_map(|spec| spec.template.as_ref());
    let mut containers =
        templates.flat_map(|template| template.init_containers.iter().chain(&template.containers));
    let pulls_images =
        containers.any(|container| container.image_pull_policy() == PullPolicy::Always);
    let name = workload.name().into();

    let request = RestartWorkloadRequest {
        name,
        etag: String::new(),
        request_id: request_id(),
        validate_only,
    };
    let restart =
        async |channel| WorkloadServiceClient::new(channel).restart_workload(request.clone()).await;
    // A pull can take long, so an attempt that pulls has no timeout of its own.
    client
        .call_with(RetryPolicy::FailFast, (!pulls_images).then_some(ATTEMPT_TIMEOUT), restart)
        .await
}
