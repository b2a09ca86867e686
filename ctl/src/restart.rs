//! Restarts workloads and tasks, for `restart` and `delete task`.

mod tasks;

use dray_api::Object;
use dray_client::{ATTEMPT_TIMEOUT, CallError, Client, RetryPolicy, request_id};
use dray_proto::v1::workload_service_client::WorkloadServiceClient;
use dray_proto::v1::{PullPolicy, RestartWorkloadRequest, Workload};
pub(crate) use tasks::{RestartOptions, restart_tasks};

/// Starts a rolling restart, and returns the updated workload.
pub(crate) async fn start_rolling_restart(
    client: &Client,
    workload: &Workload,
    validate_only: bool,
) -> Result<Workload, CallError> {
    let request = RestartWorkloadRequest {
        name: workload.name().into(),
        etag: String::new(),
        request_id: request_id(),
        validate_only,
    };
    let restart =
        async |channel| WorkloadServiceClient::new(channel).restart_workload(request.clone()).await;

    // The scheduler pulls images before it responds, which can take long.
    let attempt_timeout =
        if always_pulls_an_image(workload) { None } else { Some(ATTEMPT_TIMEOUT) };
    client.call_with(RetryPolicy::FailFast, attempt_timeout, restart).await
}

/// Whether any of a workload's containers has `imagePullPolicy: always`.
fn always_pulls_an_image(workload: &Workload) -> bool {
    let templates = workload.spec.iter().filter_map(|spec| spec.template.as_ref());
    let mut containers =
        templates.flat_map(|template| template.init_containers.iter().chain(&template.containers));
    containers.any(|container| container.image_pull_policy() == PullPolicy::Always)
}
