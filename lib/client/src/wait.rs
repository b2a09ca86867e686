//! Waits for a condition of an object. The schedulers decide whether it is met or has failed.
//!
//! A wait is a series of short `Wait` calls, each of which fails over like any other request. It
//! therefore outlasts an election, and a scheduler that restarts or hangs.

use std::time::Duration;

use dray_proto::status::Reason;
use dray_proto::v1 as wire;

use crate::channel::Channel;
use crate::client::{ATTEMPT_TIMEOUT, Client, RetryPolicy};
use crate::error::CallError;
use crate::kind::{Kind, RpcResult};

/// How long one `Wait` call lasts. It is below [`ATTEMPT_TIMEOUT`], so that only a scheduler that
/// hangs runs into that.
const WAIT_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A kind of object that has a `Wait` call.
pub trait Awaitable: Kind {
    fn wait(
        channel: Channel,
        name: String,
        condition: String,
        timeout: Duration,
    ) -> impl Future<Output = RpcResult<Self>> + Send;
}

/// Implements [`Awaitable`]. `$unset` is a further field of the request, which keeps its default.
macro_rules! awaitable {
    ($kind:ident, $module:ident::$client:ident, $wait:ident($Wait:ident $(, $unset:ident)?)) => {
        impl Awaitable for wire::$kind {
            async fn wait(
                channel: Channel,
                name: String,
                condition: String,
                timeout: Duration,
            ) -> RpcResult<Self> {
                let timeout = dray_proto::time::duration(timeout);
                let request = wire::$Wait { name, condition, timeout, $($unset: 0)? };
                wire::$module::$client::new(channel).$wait(request).await
            }
        }
    };
}

awaitable!(
    BackupSchedule,
    backup_schedule_service_client::BackupScheduleServiceClient,
    wait_backup_schedule(WaitBackupScheduleRequest)
);
awaitable!(
    Checkpoint,
    checkpoint_service_client::CheckpointServiceClient,
    wait_checkpoint(WaitCheckpointRequest)
);
awaitable!(Ingress, ingress_service_client::IngressServiceClient, wait_ingress(WaitIngressRequest));
awaitable!(
    Migration,
    migration_service_client::MigrationServiceClient,
    wait_migration(WaitMigrationRequest)
);
awaitable!(Node, node_service_client::NodeServiceClient, wait_node(WaitNodeRequest));
awaitable!(Task, task_service_client::TaskServiceClient, wait_task(WaitTaskRequest));
awaitable!(
    Workload,
    workload_service_client::WorkloadServiceClient,
    wait_workload(WaitWorkloadRequest, revision)
);

impl Client {
    /// Waits until an object's condition is true, and returns the object. After the condition
    /// `Deleted`, the object has only its name. Has no time limit.
    ///
    /// # Errors
    /// `CONDITION_FAILED` if the condition can't become true by itself, and `NOT_FOUND` if the
    /// object doesn't exist. Also fails if no scheduler responds within the client's timeout.
    pub async fn wait<T: Awaitable>(&self, name: &str, condition: &str) -> Result<T, CallError> {
        loop {
            match self.wait_briefly::<T>(name, condition).await {
                Err(error) if error.has_reason(Reason::WaitTimeout) => {}
                ended => return ended,
            }
        }
    }

    /// Makes one call of [`Client::wait`], for a caller that has work to do between the calls.
    ///
    /// # Errors
    /// `WAIT_TIMEOUT` after a few seconds. Otherwise, fails like [`Client::wait`].
    pub async fn wait_briefly<T: Awaitable>(
        &self,
        name: &str,
        condition: &str,
    ) -> Result<T, CallError> {
        // The client's timeout also limits each call. The scheduler must respond well before that,
        // or it would count as unreachable.
        let timeout =
            self.wait_limit().map_or(WAIT_CALL_TIMEOUT, |limit| WAIT_CALL_TIMEOUT.min(limit / 2));
        let wait = |channel| T::wait(channel, name.to_owned(), condition.to_owned(), timeout);
        self.call_with(RetryPolicy::UntilTimeout, Some(ATTEMPT_TIMEOUT), wait).await
    }
}
