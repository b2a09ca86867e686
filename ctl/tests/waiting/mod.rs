//! Tests waiting for workloads.

use dray_api::Object;
use dray_proto::status::Reason;
use dray_proto::v1 as wire;

use crate::fake::{Recorder, Schedulers, Script, Watched};
use crate::{applied, manifest, no_leader, sent, workload_with};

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

/// Scripts a workload `web` with two tasks, which its watch never shows as ready.
fn two_tasks() -> Script {
    let workload = Watched::Workload(workload_with("web", false, false, "1 of 2 ready"));
    Script {
        watch: Box::new(move |_| vec![sent(0, workload.clone()), sent(7, Watched::Synced)]),
        tasks: Box::new(|_| {
            let items = vec![wire::Task::named("web-0"), wire::Task::named("web-1")];
            Ok(wire::ListTasksResponse { items, ..Default::default() })
        }),
        ..Default::default()
    }
}

#[test]
fn wait_for_a_workload_outlasts_a_call_and_a_scheduler() {
    let calls = Recorder::<String>::default();
    let recorder = calls.clone();
    let failing = Script {
        wait_workload: Box::new(move |request| {
            let is_first = recorder.all().is_empty();
            recorder.add(format!("{} {}", request.name, request.condition));
            Err(if is_first { Reason::WaitTimeout.status("not yet") } else { no_leader() })
        }),
        ..two_tasks()
    };
    let working =
        Script { wait_workload: Box::new(|_| Ok(wire::Workload::named("web"))), ..two_tasks() };

    let schedulers = Schedulers::new().with(failing).with(working);
    let (code, out, err) = schedulers.run("wait workload/web --for ready -o json");
    assert!(code == 0 && out.contains("web-0") && out.contains("web-1"), "{out} {err}");
    assert_eq!(calls.all(), ["web Ready", "web Ready"]);
}

#[test]
fn wait_for_a_workload_reports_the_schedulers_verdict() {
    let script = Script {
        wait_workload: Box::new(|_| Err(Reason::ConditionFailed.status("revision 2 failed"))),
        ..two_tasks()
    };

    let (code, _, err) = Schedulers::new().with(script).run("wait workload/web --for ready");
    assert!(code == 1 && err.contains("revision 2 failed"), "{err}");
}
