//! Tables for a service's `Ready` condition. The golden script `conditions.txt` covers jobs and
//! rollbacks.

use dray_model::TaskPhase::{
    self, BackOff, Exited, Failed, Pending, Preparing, Running, Stopped, Stopping,
};
use dray_model::task::{ContainerStatus, Exit};
use dray_model::update::{Revision, Rollout};
use dray_model::{TaskId, WorkloadName, WorkloadSpec};

use super::*;
use crate::command::{ImportedImage, Op};
use crate::testing::{cluster, run};

const EXIT: Exit = Exit { code: 3, signal: 0, oom_killed: false, node_oom: false, at_ms: 0 };

fn name() -> WorkloadName {
    "web".parse().unwrap()
}

fn id(slot: u32) -> TaskId {
    TaskId { workload: name(), slot }
}

/// Builds a cluster whose workload wants two tasks at revision 2, and has tasks of the given
/// revisions and phases.
fn with_tasks(tasks: &[(u64, TaskPhase)]) -> State {
    with_sidecar("never", tasks)
}

/// Like [`with_tasks`], with this restart policy for the sidecar `once`.
fn with_sidecar(restart_policy: &str, tasks: &[(u64, TaskPhase)]) -> State {
    let mut state = cluster(1);
    let node: dray_model::NodeName = "node-1".parse().unwrap();
    let reference = "web:1".into();
    let digest = "sha256:a".into();

    run(
        &mut state,
        Op::ImportImage(ImportedImage {
            node: node.clone(),
            reference,
            digest,
            size_bytes: 1,
            charge: None,
            volumes: Vec::new(),
        }),
    )
    .unwrap();

    let containers = serde_json::json!([
        {"name": "main", "image": "web:1"},
        {"name": "once", "image": "web:1", "restartPolicy": restart_policy},
    ]);
    let template = serde_json::json!({"containers": containers, "terminationGracePeriod": "1s"});
    let spec = serde_json::json!({"kind": "service", "replicas": 3, "template": template});
    let spec = Box::new(serde_json::from_value::<WorkloadSpec>(spec).unwrap().with_defaults());
    run(&mut state, Op::ApplyWorkload { name: name(), labels: [].into(), spec }).unwrap();
    run(&mut state, Op::RestartWorkload { name: name() }).unwrap();

    for (slot, &(revision, phase)) in (0..).zip(tasks) {
        run(&mut state, Op::CreateTask { workload: name(), slot }).unwrap();
        state.edit_task(&id(slot), |task| {
            task.revision = revision;
            task.node = (phase != Pending).then(|| node.clone());
            task.observed.phase = phase;
            task.observed.last_exit = Some(EXIT);
        });
    }

    run(&mut state, Op::ScaleWorkload { name: name(), replicas: 2 }).unwrap();
    state
}

fn edit_workload(state: &mut State, edit: impl FnOnce(&mut Workload)) {
    let mut workload = state.workload(&name()).unwrap().clone();
    edit(&mut workload);
    state.put_workload(workload);
}

fn rollout(paused: bool) -> Option<Rollout> {
    Some(Rollout { from: Some(1), since_ms: 0, paused, surge: 0, has_written: false })
}

/// Checks that the `Ready` condition, `seconds` after the last write, starts like
/// `false Reason: message`.
#[track_caller]
fn check(state: &State, seconds: u64, expected: &str) {
    let now_ms = state.clock_ms() + seconds * 1000;
    let ready = of_workload(state, state.workload(&name()).unwrap(), now_ms).remove(0);
    let status = if ready.failed { "failed".into() } else { ready.status.to_string() };
    let actual = format!("{status} {}: {}", ready.reason, ready.message);
    assert!(actual.starts_with(expected), "expected {expected:?}, got {actual:?}");
}

#[test]
fn readiness_follows_tasks_and_time() {
    let new = (2, Running);
    let late = "failed ProgressDeadlineExceeded: 1 of 2 ready; not ready within 10m";
    for (tasks, seconds, expected) in [
        (vec![], 600, "false TasksNotReady: 0 of 2 ready"),
        (vec![new], 600, "false TasksNotReady: 1 of 2 ready"),
        (vec![(1, Running), new], 5, "false TasksNotReady: 1 of 2 ready"),
        (vec![new, new, (1, Stopping)], 600, "false ScalingDown"),
        (vec![new, new, (2, Exited)], 5, "false ScalingDown"),
        (vec![new, new], 4, "false Stabilizing: started; checking that it stays ready"),
        (vec![new, new], 5, "true AllReady: 2 of 2 ready"),
        (vec![new, new], 600, "true AllReady"),
        (
            vec![new, (2, Exited)],
            0,
            "failed Exited: task/web-1 exited with code 3 and will not be restarted",
        ),
        (vec![new, (1, Exited)], 0, "false TasksNotReady"),
        (vec![new, (2, Failed)], 29, "false TasksNotReady"),
        (vec![new, (2, Failed)], 30, "failed StartFailed: task/web-1 failed to start: "),
        (vec![new, (2, Preparing)], 599, "false TasksNotReady"),
        (vec![new, (2, Preparing)], 600, late),
        (vec![new, (2, Pending)], 600, "false TasksNotReady"),
    ] {
        check(&with_tasks(&tasks), seconds, expected);
    }
}

#[test]
fn pending_task_is_explained() {
    let mut state = with_tasks(&[(2, Running), (2, Pending)]);
    run(&mut state, Op::Cordon { node: "node-1".parse().unwrap() }).unwrap();
    check(&state, 0, "false TasksNotReady: 1 of 2 ready; web-1 is Pending: unschedulable");
    check(&state, 600, "failed ProgressDeadlineExceeded");
}

#[test]
fn restart_resets_min_ready_period() {
    let mut state = with_tasks(&[(2, Running), (2, Running)]);
    state.begin(state.applied(), 60_000);
    check(&state, 0, "true AllReady");
    state.edit_task(&id(0), |task| task.observed.restarts += 1);
    check(&state, 4, "false Stabilizing");
}

#[test]
fn crash_loop_fails_outside_of_a_rollout() {
    let looping = "failed CrashLoop: task/web-0 keeps exiting after it starts";
    for (task, restarts, rollout, expected) in [
        ((2, BackOff), 3, None, "false TasksNotReady"),
        ((2, BackOff), 4, None, looping),
        ((2, Running), 4, None, looping),
        ((1, BackOff), 4, None, "false TasksNotReady"),
        ((2, BackOff), 4, rollout(false), "false RollingOut: 0 of 2 updated"),
    ] {
        let mut state = with_tasks(&[task]);
        let sidecar = ContainerStatus {
            name: "side".into(),
            running: false,
            ready: false,
            last_exit: Some(EXIT),
        };

        state.edit_task(&id(0), |task| {
            task.observed.restarts = restarts;
            task.observed.unready = true;
            task.observed.containers = vec![sidecar];
        });
        edit_workload(&mut state, |workload| workload.rollout = rollout);

        check(&state, 0, expected);
    }
}

#[test]
fn sidecar_that_stays_exited_is_no_crash_loop() {
    let mut state = with_tasks(&[(2, Running)]);
    let sidecar = ContainerStatus {
        name: "once".into(),
        running: false,
        ready: false,
        last_exit: Some(EXIT),
    };

    state.edit_task(&id(0), |task| {
        task.observed.restarts = 4;
        task.observed.unready = true;
        task.observed.containers = vec![sidecar];
    });
    edit_workload(&mut state, |workload| workload.rollout = None);

    check(&state, 0, "false TasksNotReady");
}

#[test]
fn sidecar_that_should_run_and_is_down_fails() {
    let exit = |code, at_ms| Some(Exit { code, at_ms, ..EXIT });
    let stopped = "failed Exited: task/web-0: container once was stopped when the main container";
    let crashed = "failed Exited: task/web-0: container once exited with code 3";
    for (is_compose, policy, phase, sidecar_exit, expected) in [
        (false, "always", Exited, exit(143, 11), stopped),
        (true, "never", Exited, exit(0, 11), stopped),
        (true, "never", Exited, exit(0, 9), "true OthersReady"),
        (false, "never", Exited, exit(143, 11), "true OthersReady"),
        (true, "never", Running, exit(3, 9), crashed),
        (true, "never", Running, exit(0, 9), "true AllReady"),
        (false, "never", Running, exit(3, 9), "true AllReady"),
    ] {
        let mut state = with_sidecar(policy, &[(2, phase), (2, Running)]);
        let name = "once".into();
        let sidecar =
            ContainerStatus { name, running: false, ready: false, last_exit: sidecar_exit };
        state.edit_task(&id(0), |task| {
            task.observed.last_exit = exit(0, 10);
            task.observed.containers = vec![sidecar];
        });
        if is_compose {
            edit_workload(&mut state, |workload| {
                workload.labels.insert(dray_model::volume::PROJECT_LABEL.into(), "shop".into());
            });
        }

        check(&state, 5, expected);
    }
}

#[test]
fn exit_during_a_rollout_is_left_to_the_planner() {
    let mut state = with_tasks(&[(1, Running), (2, Exited)]);
    edit_workload(&mut state, |workload| workload.rollout = rollout(false));
    check(&state, 0, "false RollingOut");
}

#[test]
fn paused_rollout_fails_until_it_is_resumed() {
    let failure =
        TaskFailure { task: id(1), reason: "exited".into(), last_logs: "no config\nbye".into() };
    let halted = "failed RolloutFailed: revision 2 failed; the rollout is halted. Run `clusterctl rollout undo web.default` to \
        roll back, or `clusterctl rollout resume web.default` to continue\ntask/web-1: exited\n  | no config\n  | bye";
    for (rollout, failure, expected) in [
        (rollout(true), None, "failed RolloutPaused: the rollout is paused"),
        (rollout(true), Some(&failure), halted),
        (
            rollout(false),
            Some(&failure),
            "false RollingOut: 2 of 2 updated; waiting for the last task",
        ),
        (None, Some(&failure), "true AllReady"),
    ] {
        let mut state = with_tasks(&[(2, Running), (2, Running)]);
        edit_workload(&mut state, |workload| {
            workload.rollout = rollout;
            let revision = Revision { failure: failure.cloned(), ..workload.revisions[&2].clone() };
            workload.revisions.insert(2, revision);
        });
        check(&state, 5, expected);
    }
}

#[test]
fn suspension_and_deletion_fail() {
    let mut state = with_tasks(&[(1, Stopped)]);
    state.edit_task(&id(0), |task| task.suspended = "before".parse().ok());
    check(&state, 0, "failed Suspended: task/web-0 was stopped by checkpoint/before");
    run(&mut state, Op::DeleteWorkload { name: name(), volumes: false }).unwrap();
    check(&state, 0, "failed Deleting");
}
