//! Tests `--wait` with a large number of tasks.

use crate::fake::{Schedulers, Script, Watched};
use crate::{applied, manifest, sent, workload_with};

const TASKS: u32 = 2000;

#[test]
fn wait_batches_updates_of_many_tasks() {
    let with_ready = |ready| {
        Watched::Workload(workload_with(
            "big",
            ready == TASKS,
            false,
            &format!("{ready} of {TASKS} ready"),
        ))
    };

    let schedulers = Schedulers::new().with(Script {
        apply: Box::new(|request| Ok(applied(request))),
        watch: Box::new(move |_| {
            let changes = (1..=TASKS).map(|ready| sent(8, with_ready(ready)));
            [sent(0, with_ready(0)), sent(7, Watched::Synced)].into_iter().chain(changes).collect()
        }),
        ..Default::default()
    });
    let (code, _, err) =
        schedulers.run(&format!("apply -f {} --wait", manifest(&schedulers, &["big"])));
    assert!(code == 0 && err.ends_with("2000 of 2000 ready\n"), "{err}");

    assert!(err.lines().count() < 200, "{} lines", err.lines().count());
}
