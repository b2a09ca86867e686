//! Tests how `clusterctl run` ends.

use std::process::Stdio;

use dray_api::Object;
use dray_proto::status::Reason;
use dray_proto::v1 as wire;
use rustix::process::{Pid, Signal, kill_process};
use tonic::Status;

use crate::fake::{Recorder, Schedulers, Script, Watched};
use crate::{applied, sent, wait_until};

#[test]
fn refused_container_is_an_error() {
    let schedulers = Schedulers::new().with(Script {
        apply: Box::new(|_| Err(Status::invalid_argument("the port is taken"))),
        ..Default::default()
    });

    let (code, _, err) = schedulers.run("run --name once -p 80 busybox:1");
    assert_eq!(code, 125, "{err}");
    assert!(err.starts_with("error: ") && err.contains("the port is taken"), "{err}");
}

#[test]
fn workload_that_was_created_meanwhile_is_not_replaced() {
    let schedulers = Schedulers::new().with(Script {
        apply: Box::new(|request| {
            let Some(wire::document::Object::Workload(asked)) = &request.documents[0].object else {
                panic!("not a workload")
            };
            assert_eq!(asked.metadata().etag, dray_api::ABSENT_ETAG);
            Err(Reason::EtagMismatch.status("modified".to_owned()))
        }),
        ..Default::default()
    });

    let (_, _, err) = schedulers.run("run --name once busybox:1");
    assert!(err.contains("workload once already exists"), "{err}");
}

#[test]
fn rm_waits_until_the_workload_is_gone() {
    let task = wire::Task { phase: wire::TaskPhase::Failed.into(), ..wire::Task::named("once-0") };
    let status = wire::WorkloadStatus { deleting: true, ..Default::default() };
    let workload = wire::Workload { status: Some(status), ..wire::Workload::named("once") };
    let schedulers = Schedulers::new().with(Script {
        apply: Box::new(|request| Ok(applied(request))),
        delete: Box::new(|_| Ok(wire::Workload::named("once"))),
        // The workload is never removed.
        watch: Box::new(move |_| {
            vec![
                sent(0, Watched::Task(task.clone())),
                sent(0, Watched::Workload(workload.clone())),
                sent(7, Watched::Synced),
            ]
        }),
        ..Default::default()
    });

    let (code, _, err) = schedulers.run("--timeout 2s run --rm --name once busybox:1");
    assert_eq!(code, 125, "{err}");
    assert!(err.contains("timed out after 2s waiting for the deletion"), "{err}");
}

#[test]
fn signals_delete_the_workload() {
    for (signal, exit_code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let calls = Recorder::default();
        let watches = calls.clone();
        let deletions = calls.clone();
        let schedulers = Schedulers::new().with(Script {
            apply: Box::new(|request| Ok(applied(request))),
            watch: Box::new(move |_| {
                watches.add("watch");
                vec![sent(7, Watched::Synced)]
            }),
            delete: Box::new(move |_| {
                deletions.add("delete");
                Ok(wire::Workload::named("once"))
            }),
            ..Default::default()
        });

        let mut command = schedulers.clusterctl("run --name once busybox:1");
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        wait_until(|| !calls.all().is_empty());
        kill_process(Pid::from_child(&child), signal).unwrap();

        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(exit_code), "{output:?}");
        assert!(calls.all().contains(&"delete"), "{output:?}");
    }
}
