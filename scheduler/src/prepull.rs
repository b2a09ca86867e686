//! Holds back a run of a cron job with `imagePullPolicy: always` until its images have been pulled again.
//!
//! The planner proposes a run that is due again and again, so nothing has to be remembered beyond the pull itself. The next
//! leader simply pulls again.

use dray_model::ids::WorkloadName;
use dray_model::image::PullPolicy;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use scheduler_core::plan::Step;
use scheduler_core::{Op, State};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// How long the pulls for one run may take.
const PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// An older result was for a run that was left out meanwhile.
const RESULT_AGE_MAX: Duration = Duration::from_secs(10);

/// Pulls an image into the cluster, or says why that failed.
pub type Pull = Arc<dyn Fn(String) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// When the pulls for a run have ended, and how.
type Pulled = (Instant, Result<(), String>);

/// The pulls under way in one term of a leader.
pub(crate) struct Prepulls {
    pull: Pull,
    under_way: BTreeMap<WorkloadName, AbortOnDropHandle<Pulled>>,
}

impl Prepulls {
    pub(crate) fn new(pull: Pull) -> Prepulls {
        Prepulls { pull, under_way: BTreeMap::new() }
    }

    /// Passes a step on, unless it begins a run whose images are still being pulled. If a pull has failed, the run is left out.
    pub(crate) fn admit(&mut self, state: &State, step: Step) -> Option<Step> {
        let Op::BeginRun { workload, due_ms } = &step.op else { return Some(step) };
        let containers = state.workload(workload)?.spec.template.containers.iter();
        let always = containers.filter(|container| container.image_pull_policy == PullPolicy::Always);
        let images: Vec<String> = always.map(|container| container.image.clone()).collect();
        if images.is_empty() {
            return Some(step);
        }
        let Err(why) = self.poll(workload, images)? else { return Some(step) };
        Some(Step {
            op: Op::SkipRun { workload: workload.clone(), due_ms: *due_ms, why: why.clone() },
            reason: why,
        })
    }

    /// The result of pulling a workload's images; `None` while that goes on.
    fn poll(&mut self, workload: &WorkloadName, images: Vec<String>) -> Option<Result<(), String>> {
        let start = || AbortOnDropHandle::new(tokio::spawn(pull_all(self.pull.clone(), images)));
        let joined = self.under_way.entry(workload.clone()).or_insert_with(start).now_or_never()?;
        self.under_way.remove(workload);
        let (ended, result) = joined.ok()?;
        (ended.elapsed() <= RESULT_AGE_MAX).then_some(result)
    }
}

async fn pull_all(pull: Pull, images: Vec<String>) -> Pulled {
    let pulling = async {
        for image in images {
            pull(image.clone())
                .await
                .map_err(|why| format!("failed to pull {image} (`imagePullPolicy: always`): {why}"))?;
        }
        Ok(())
    };
    let result = timeout(PULL_TIMEOUT, pulling).await;
    (Instant::now(), result.unwrap_or_else(|_| Err("pulling its images has timed out".into())))
}
