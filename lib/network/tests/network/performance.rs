//! Measures each network step of a migration. Most of them add to the freeze time.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use crate::lab::{Lab, underlay};

const TASK: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 1);
const ROUNDS: usize = 21;

/// Maximum median duration of a step: far above the measured times (under a millisecond), far below
/// what a client would notice.
const STEP_DURATION_MAX: Duration = Duration::from_millis(10);

#[derive(Default)]
struct StepTimings(BTreeMap<&'static str, Vec<Duration>>);

impl StepTimings {
    async fn time<T>(&mut self, step: &'static str, work: impl Future<Output = T>) -> T {
        let start = Instant::now();
        let done = work.await;
        self.0.entry(step).or_default().push(start.elapsed());
        done
    }

    fn medians(self) -> impl Iterator<Item = (&'static str, Duration)> {
        self.0.into_iter().map(|(step, mut times)| {
            times.sort();
            (step, times[times.len() / 2])
        })
    }
}

#[tokio::test]
async fn freeze_steps_are_fast() {
    let lab = Lab::new(3).await;
    let node = &lab.nodes[0];
    let third = &lab.nodes[2];
    let container = lab.blocked_container(0, "s-0@1", TASK).await;
    let mut timings = StepTimings::default();

    for _ in 0..ROUNDS {
        timings.time("unblock ingress", node.unblock_ingress("s-0@1", TASK)).await.unwrap();
        let hold =
            timings.time("prepare buffer", async { node.prepare_incoming(TASK) }).await.unwrap();
        timings.time("start buffering", node.start_buffering_incoming(&hold)).await.unwrap();
        timings.time("block ingress", node.block_ingress("s-0@1")).await.unwrap();
        timings.time("release buffer", node.release_to_tunnel(hold)).await.unwrap();
        timings.time("announce", async { node.announce(TASK) }).await.unwrap();

        for target in [0, 1] {
            timings
                .time("update endpoint", third.set_endpoint(TASK, underlay(target)))
                .await
                .unwrap();
        }
    }

    for (step, median) in timings.medians() {
        eprintln!("{step}: {median:?}");
        assert!(median < STEP_DURATION_MAX, "{step} took {median:?}");
    }

    drop(container);
}
