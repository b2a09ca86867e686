//! Tests that commands send full names, and restrict their lists to the namespace.

use dray_api::Object;
use dray_proto::v1 as wire;

use crate::fake::{Recorder, Schedulers, Script};
use crate::{applied, manifest};

#[test]
fn requests_are_for_the_namespace() {
    for (line, expected) in [
        ("get task db-0", "GetTask db-0.shop"),
        ("get task db-0.default", "GetTask db-0"),
        ("get node node-1", "GetNode node-1"),
        ("describe volume db-0/data", "GetVolume db-0.shop/data"),
        ("delete db", "DeleteWorkload db.shop"),
        ("delete namespace blog", "DeleteNamespace blog"),
        ("edit db", "GetWorkload db.shop"),
        ("restart workload db", "GetWorkload db.shop"),
        ("rollout status db.default", "GetWorkload db"),
        ("wait db-0", "GetTask db-0.shop"),
        ("wait workload/db", "GetWorkload db.shop"),
        ("exec db true", "GetWorkload db.shop"),
        ("logs deployment db", "GetWorkload db.shop"),
        ("describe db-0", "GetTask db-0.shop"),
        ("describe node-1", "GetNode node-1"),
        ("why db-0", "Explain db-0.shop"),
        ("task processes db-0", "ListProcesses db-0.shop"),
        ("top tasks db", "GetWorkload db.shop"),
        ("top nodes node-1", "GetNode node-1"),
        ("cp a db-0:/a", "GetTask db-0.shop"),
        ("port-forward db.default 80", "GetWorkload db"),
        ("run --name job busybox:1", "GetWorkload job.shop"),
        ("checkpoint create db-0.blog --name before", "CreateCheckpoint db-0.blog before.blog"),
        ("get tasks", "ListTasks namespace=shop"),
        ("get tasks -A", "ListTasks"),
        ("get tasks -w", "WatchTasks namespace=shop"),
        ("get all", "ListWorkloads namespace=shop"),
        ("get nodes", "ListNodes"),
        ("secret list", "ListSecrets namespace=shop"),
        ("logs -l a=b", "ListTasks a=b namespace=shop"),
        ("migrate -l a=b", "ListTasks a=b namespace=shop"),
    ] {
        let spy = Recorder::default();
        let schedulers =
            Schedulers::new().with(Script { spy: Some(spy.clone()), ..Default::default() });
        let (_, _, err) = schedulers.run(&format!("-n shop {line}"));
        let is_expected = |call: &String| call.split_whitespace().eq(expected.split(' '));
        assert!(spy.all().iter().any(is_expected), "{line}: {:?} {err}", spy.all());
    }
}

#[test]
fn apply_uses_the_namespace() {
    let script = Script { apply: Box::new(|request| Ok(applied(request))), ..Default::default() };
    let schedulers = Schedulers::new().with(script);
    let file = manifest(&schedulers, &["db"]);
    assert_eq!(
        schedulers.run(&format!("apply --no-wait -n shop -f {file}")).1,
        "workload/db.shop created\n"
    );
}

#[test]
fn table_of_all_namespaces_has_a_column_for_them() {
    let tasks = Box::new(|_| {
        let mut task = wire::Task::named("db-0.shop");
        task.metadata_mut().namespace = "shop".into();
        Ok(wire::ListTasksResponse {
            items: vec![wire::Task::named("db-0"), task],
            ..Default::default()
        })
    });
    let (_, out, _) =
        Schedulers::new().with(Script { tasks, ..Default::default() }).run("get tasks -A");
    let rows: Vec<Vec<_>> =
        out.lines().map(|line| line.split_whitespace().take(2).collect()).collect();
    assert_eq!(rows, [["NAMESPACE", "NAME"], ["default", "db-0"], ["shop", "db-0"]]);
}
