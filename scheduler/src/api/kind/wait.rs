//! Waits until an object of any kind meets a condition, or is deleted.

use std::time::Duration;

use dray_api::Object;
use dray_api::wait::{DELETED, Verdict};
use dray_proto::status::Reason;
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

use super::{Kind, RECHECK_INTERVAL, View};
use crate::api::Api;
use crate::api::error::invalid;
use crate::cluster::{RpcResult, STALENESS_MAX};

/// The same as the default progress deadline of a Kubernetes Deployment: time to pull images and
/// roll them out.
pub(in crate::api) const WAIT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(600);
/// The least time between two checks of one waiter. Too short for a person to notice, but a burst
/// of changes then costs one check.
const WAIT_PAUSE_MIN: Duration = Duration::from_millis(20);

impl Api {
    /// Waits until `judge` finds an object's condition met or failed.
    ///
    /// `condition` is the name of one of the object's conditions, or `Deleted` to wait until the
    /// object is gone. Fails after `timeout`, or if this scheduler loses the leader.
    pub(in crate::api) async fn wait<K: Kind>(
        &self,
        name: &str,
        condition: &str,
        timeout: Option<prost_types::Duration>,
        judge: impl Fn(&K, &wire::Condition) -> Verdict,
    ) -> RpcResult<K> {
        let id = K::id(name)?;
        let started = Instant::now();
        let timeout = match timeout {
            Some(_) => Duration::from_millis(timeout.ms()),
            None => WAIT_TIMEOUT_DEFAULT,
        };
        let is_deletion = condition.eq_ignore_ascii_case(DELETED);

        // Subscribe before the first check, so that no later change is missed.
        let raft = self.cluster.handle();
        let mut applied = raft.subscribe_applied();
        let mut status = raft.subscribe_status();
        self.check_visible::<K>(&self.snapshot().await?, &id)?;

        loop {
            // Each check counts against the caller's share of this scheduler's time. `turn` is
            // dropped before the pause, so that waiting doesn't count.
            let turn = self.wait_for_turn().await;
            let check_started = Instant::now();
            let Some((object, is_volatile)) = self.find_with_volatility::<K>(&id) else {
                if is_deletion {
                    return Ok(Response::new(K::named(name)));
                }
                return Err(K::not_found(id));
            };
            drop(turn);

            let verdict = match object.condition(condition) {
                Some(found) => judge(&object, found),
                None if is_deletion => Verdict::Pending("it still exists".into()),
                None => return Err(unknown_condition(&object, condition)),
            };

            let subject = K::change(&id);
            match verdict {
                Verdict::Met(_) => return Ok(Response::new(object)),
                Verdict::Failed(why) => {
                    return Err(Reason::ConditionFailed.status(format!("{subject}: {why}")));
                }
                Verdict::Pending(why) if started.elapsed() >= timeout => {
                    let message =
                        format!("timed out waiting for {subject} to be {condition}: {why}");
                    return Err(Reason::WaitTimeout.status(message));
                }
                Verdict::Pending(_) => {}
            }

            let time_left = || timeout.saturating_sub(started.elapsed());
            // Pause for ten times as long as the check took, so that a waiter takes at most a tenth
            // of a CPU, however often the state changes.
            let pause = WAIT_PAUSE_MIN.max(10 * check_started.elapsed());
            sleep(pause.min(time_left())).await;

            // Wait for a reason to check again. Cancel safe: all arms only wait. The senders live
            // as long as `raft`.
            tokio::select! {
                _ = applied.changed() => {}
                _ = status.changed() => {}
                // `fail_if_cut_off` below then finds out whether the leader is lost.
                () = self.cluster.clone().until_stale(STALENESS_MAX) => {}
                // A volatile object can change without a log entry.
                () = sleep(RECHECK_INTERVAL), if is_volatile => {}
                () = sleep(time_left()) => {}
            }

            self.fail_if_cut_off().await?;
        }
    }

    /// Returns an object from this scheduler's state, and whether it can change without a log
    /// entry.
    fn find_with_volatility<K: Kind>(&self, id: &K::Id) -> Option<(K, bool)> {
        let state = self.stale_snapshot();
        let mut view = View::new(self, &state);
        Some((view.find(id)?, K::is_volatile(&state, K::table(&state).get(id)?, view.now_ms)))
    }
}

fn unknown_condition(object: &impl Object, condition: &str) -> Status {
    let known: Vec<&str> =
        object.conditions().iter().map(|known| known.r#type.as_str()).chain([DELETED]).collect();
    invalid(
        "condition",
        format!("unknown condition {condition:?}; the conditions are {}", known.join(", ")),
    )
}
