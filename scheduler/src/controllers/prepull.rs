//! Delays each run of a cron job with `imagePullPolicy: always` until its images have been pulled
//! again.
//!
//! The planner keeps proposing a due run until it starts, so only the pull in progress needs
//! tracking, in memory. A new leader pulls again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use dray_model::ids::WorkloadName;
use dray_model::image::PullPolicy;
use dray_scheduler_core::plan::PlanStep;
use dray_scheduler_core::{Op, State};
use futures::FutureExt as _;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::api::ImagePuller;

/// Timeout for pulling all container images of one cron job run. Generous: at 10 MB/s, it allows
/// for 18 GB.
const PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Maximum age of the result of pulling a cron job's container images. An older result belongs to a
/// run that has since been skipped. Far above the leader's `CHECK_INTERVAL`, within which a current
/// result is used.
const RESULT_AGE_MAX: Duration = Duration::from_secs(10);

/// The completion time and result of pulling the container images for one cron job run.
type PullOutcome = (Instant, Result<(), String>);

/// The container image pulls in progress for cron job runs, during one Raft leader term.
pub(crate) struct Prepulls {
    pull: ImagePuller,
    in_progress: BTreeMap<WorkloadName, AbortOnDropHandle<PullOutcome>>,
}

impl Prepulls {
    pub(crate) fn new(pull: ImagePuller) -> Prepulls {
        Prepulls { pull, in_progress: BTreeMap::new() }
    }

    /// Filters a planned command: holds back the start of a cron job run while its container images
    /// are being pulled, and skips the run if a pull failed.
    pub(crate) fn admit(&mut self, state: &State, step: PlanStep) -> Option<PlanStep> {
        let Op::StartRun { workload, due_ms } = &step.op else { return Some(step) };
        let containers = state.workload(workload)?.spec.template.containers.iter();
        let always =
            containers.filter(|container| container.image_pull_policy == PullPolicy::Always);
        let images: Vec<String> = always.map(|container| container.image.clone()).collect();
        if images.is_empty() {
            return Some(step);
        }

        // A tenant may have written the job, so its pulls have a tenant's limits.
        let namespace = workload.namespace();
        let pulled_for = state.has_tenant_operator(namespace).then(|| namespace.to_owned());

        let Err(why) = self.poll(workload, images, pulled_for)? else { return Some(step) };
        Some(PlanStep {
            op: Op::SkipRun { workload: workload.clone(), due_ms: *due_ms, why: why.clone() },
            reason: why,
        })
    }

    /// Starts or polls the pull of a workload's container images. Returns `None` while the pull is
    /// in progress.
    fn poll(
        &mut self,
        workload: &WorkloadName,
        images: Vec<String>,
        pulled_for: Option<String>,
    ) -> Option<Result<(), String>> {
        let pull = self.in_progress.entry(workload.clone()).or_insert_with(|| {
            AbortOnDropHandle::new(tokio::spawn(pull_all(self.pull.clone(), images, pulled_for)))
        });
        let joined = pull.now_or_never()?;
        self.in_progress.remove(workload);

        let (ended, result) = joined.ok()?;
        if ended.elapsed() <= RESULT_AGE_MAX { Some(result) } else { None }
    }
}

async fn pull_all(
    pull: ImagePuller,
    images: Vec<String>,
    pulled_for: Option<String>,
) -> PullOutcome {
    let pulling = async {
        for image in images {
            pull(image.clone(), pulled_for.clone()).await.map_err(|why| {
                format!("failed to pull {image} (`imagePullPolicy: always`): {why}")
            })?;
        }
        Ok(())
    };
    let result = timeout(PULL_TIMEOUT, pulling).await;
    (Instant::now(), result.unwrap_or_else(|_| Err("timed out pulling the job's images".into())))
}
