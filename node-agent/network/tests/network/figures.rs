//! Measures each network step of a migration. Most of them add to the freeze time.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use crate::lab::{Lab, underlay};

const TASK: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 1);
const ROUNDS: usize = 21;

/// Maximum median duration of a step: far above the measured times (under a millisecond), far below what a
/// client would notice.
const LIMIT: Duration = Duration::from_millis(10);

#[derive(Default)]
struct Figures(BTreeMap<&'static str, Vec<Duration>>);

impl Figures {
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
async fn every_step_of_the_freeze_is_short() {
    let lab = Lab::new(3).await;
    let (node, third) = (&lab.nodes[0], &lab.nodes[2]);
    let container = lab.shielded(0, "s-0@1", TASK).await;
    let mut figures = Figures::default();
    for _ in 0..ROUNDS {
        figures.time("unblock ingress", node.lower_shield("s-0@1", TASK)).await.unwrap();
        let hold = figures.time("prepare buffer", async { node.prepare_incoming(TASK) }).await.unwrap();
        figures.time("start buffering", node.begin_incoming(&hold)).await.unwrap();
        figures.time("block ingress", node.raise_shield("s-0@1")).await.unwrap();
        figures.time("release buffer", node.release_to_tunnel(hold)).await.unwrap();
        figures.time("announce", async { node.announce(TASK) }).await.unwrap();
        for target in [0, 1] {
            figures.time("update endpoint", third.direct(TASK, underlay(target))).await.unwrap();
        }
    }
    for (step, median) in figures.medians() {
        eprintln!("{step}: {median:?}");
        assert!(median < LIMIT, "{step} took {median:?}");
    }
    drop(container);
}
