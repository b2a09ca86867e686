//! Tests `--wait` with a large number of tasks.

use crate::fake::{Schedulers, Script};
use crate::{applied, manifest, sent};
use dray_proto::v1::watch_response::Object::{Synced, Task};
use dray_proto::v1::{self as wire, TaskPhase};

const TASKS: u32 = 2000;

#[test]
fn wait_batches_updates_of_many_tasks() {
    let task = |slot, phase: TaskPhase| {
        let (id, workload) = (format!("big-{slot}"), "big".into());
        Task(wire::Task { id, workload, slot, phase: phase.into(), ..Default::default() })
    };
    let schedulers = Schedulers::new().with(Script {
        apply: Box::new(|mut request| {
            request.spec.as_mut().unwrap().replicas = TASKS;
            Ok(applied(request))
        }),
        watch: Box::new(move |_| {
            let pending = (0..TASKS).map(|slot| sent(0, task(slot, TaskPhase::Pending)));
            let running = (0..TASKS).map(|slot| sent(8, task(slot, TaskPhase::Running)));
            pending.chain([sent(7, Synced(true))]).chain(running).collect()
        }),
        ..Default::default()
    });
    let (code, _, err) = schedulers.run(&format!("apply -f {} --wait", manifest(&schedulers, &["big"])));
    assert!(code == 0 && err.ends_with("2000 of 2000 ready\n"), "{err}");
    assert!(err.lines().count() < 200, "{} lines", err.lines().count());
}
