//! What users of kubectl and Docker type: names, lists, `set image`, `apply --prune` and `run`.

use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::shell;

use crate::TWO_NODES;

const IDLE_SCRIPT: &str = "trap 'exit 0' TERM; echo hello; while sleep 0.2; do :; done";

#[test]
fn everyday_commands_work() -> Result<()> {
    with_cluster("everyday", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let manifests = [shell("one", 1, IDLE_SCRIPT), shell("two", 2, IDLE_SCRIPT)].join("---\n");
        cluster.ctl_with_stdin(&["apply", "-f", "-"], manifests.as_bytes())?;

        check_names(cluster)?;
        check_lists(cluster)?;
        check_set_image(cluster)?;
        check_edit_config(cluster)?;

        expect_usage_error(cluster, "delete workload one -l app=two", "", "cannot be combined")?;
        expect(cluster, "delete -l app=two", "workload/two deleted")?;
        ensure!(ctl(cluster, "get workloads -o name")? == "workload/one\n");

        check_drain_names_a_stopping_task(cluster)
    })
}

fn check_names(cluster: &Cluster) -> Result<()> {
    expect(cluster, "exec one hostname", "one-0")?;
    expect(cluster, "exec task two-1 hostname", "two-1")?;
    expect(cluster, "logs deploy/one", "hello")?;
    expect(cluster, "cp deploy/one:/etc/hostname -", "one-0")?;
    expect(cluster, "wait workload/two --for ready -o json", "two-1")?;
    expect(cluster, "migrate one --dry-run", "one-0")?;
    expect(cluster, "describe one-0", "Running")?;
    expect(cluster, "get two -o name", "workload/two")?;
    expect(cluster, "label node-1 disk=ssd", "node/node-1 labeled")?;

    let error = cluster.ctl_refused(&words("exec two true"), b"")?;
    ensure!(error.contains("name one of them: two-0, two-1"), "{error}");
    expect_usage_error(cluster, "get pots", "", "valid types")
}

fn check_lists(cluster: &Cluster) -> Result<()> {
    expect(cluster, "get pods,nodes -o name", "task/two-1\nnode/node-1")?;
    expect(cluster, "get pods --show-labels", "app=two")?;
    expect(cluster, "get workloads --sort-by .spec.replicas -o name", "one\nworkload/two")?;
    expect(cluster, "node ls", "node-2")?;
    expect(cluster, "scheduler list", "leader")?;
    expect(cluster, "rollout history deployment one", "busybox:1")
}

fn check_set_image(cluster: &Cluster) -> Result<()> {
    ctl(cluster, "image tag busybox:1 busybox:2")?;
    expect(cluster, "set image one busybox:2 --dry-run", "configured (dry run)")?;
    expect(cluster, "set image one busybox:2 --dry-run", "container main: image busybox:2")?;
    expect(cluster, "set image deployment/one main=busybox:2", "workload/one configured")?;
    expect(cluster, "set image one busybox:2", "workload/one unchanged")?;

    expect(cluster, "rollout history one", "busybox:2")?;
    expect(cluster, "get workloads -l app=one -o name", "workload/one")
}

fn check_edit_config(cluster: &Cluster) -> Result<()> {
    let create = ["config", "create", "site", "--from-env-file", "/dev/stdin"];
    cluster.ctl_with_stdin(&create, b"MODE=slow\nPORT=80\n")?;

    let mut edit = cluster.command(&["edit", "config", "site"])?;
    let edited = edit.env("VISUAL", "sed -i s/slow/fast/").output()?;
    ensure!(edited.status.success(), "{edited:?}");

    expect(cluster, "config show site/MODE", "fast")?;
    expect(cluster, "config show site/PORT", "80")
}

fn check_drain_names_a_stopping_task(cluster: &Cluster) -> Result<()> {
    let script = "trap '' TERM; while sleep 0.2; do :; done";
    let slow = shell("slow", 1, script).replace("GracePeriod: 1s", "GracePeriod: 10s");
    cluster.apply(&slow)?;
    let node = cluster.wait_running("slow-0")?.node;

    ctl(cluster, "delete one")?;
    ctl(cluster, "delete slow --no-wait")?;
    cluster.wait_for_output(&["get", "tasks"], "Stopping")?;

    let drain = cluster.ctl_output(&["drain", &node], b"")?;
    let progress = String::from_utf8_lossy(&drain.stderr);
    ensure!(drain.status.success() && progress.contains("slow-0 is stopping"), "{drain:?}");

    Ok(())
}

#[test]
fn prune_deletes_only_selected_workloads_and_no_volume() -> Result<()> {
    with_cluster("prune", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let volume = "volumes: [{ name: data, mountPath: /data, size: 32Mi }]\n        resources:";
        let in_shop =
            |name| shell(name, 1, IDLE_SCRIPT).replace(&format!("app: {name}"), "app: shop");
        let web = in_shop("web");
        let all =
            [web.clone(), in_shop("db").replace("resources:", volume), shell("blog", 0, "true")];
        cluster.ctl_with_stdin(&["apply", "-f", "-"], all.join("---\n").as_bytes())?;

        ctl(cluster, "namespace create staging")?;
        for line in ["namespace create staging", "user add admin --role admin"] {
            let output = cluster.ctl_output(&words(line), &[])?;
            let error = String::from_utf8_lossy(&output.stderr);
            ensure!(error.contains("already exists"), "`{line}`: {output:?}");
        }

        let elsewhere = in_shop("db").replace("replicas: 1", "replicas: 0");
        cluster.ctl_with_stdin(&["apply", "-n", "staging", "-f", "-"], elsewhere.as_bytes())?;

        for (flags, problem) in [("", "needs -l"), (" -l app=blog", "doesn't match")] {
            let line = format!("apply -f - --prune{flags}");
            expect_usage_error(cluster, &line, &web, problem)?;
        }

        for (flags, said) in [(" --dry-run", "db pruned (dry run)\n"), ("", "db pruned\n")] {
            let line = format!("apply -f - --prune -l app=shop{flags}");
            let printed = cluster.ctl_with_stdin(&words(&line), web.as_bytes())?;
            ensure!(printed.ends_with(said), "{printed}");
        }

        let left = ctl(cluster, "get workloads -A -o jsonpath={.items[*].metadata.name}")?;
        ensure!(left.trim() == "blog db.staging web", "{left}");
        expect(cluster, "volume ls", "db-0/data")?;

        check_prune_of_a_project(cluster)
    })
}

/// A service of an inactive profile is still in the file, so it stays. Generated secrets go with
/// their services.
fn check_prune_of_a_project(cluster: &Cluster) -> Result<()> {
    let service =
        "image: 'busybox:1', restart: always, deploy: { replicas: 0 }, environment: [PASSWORD=a]";
    let kept =
        format!("services:\n  app: {{ {service} }}\n  tools: {{ {service}, profiles: [x] }}\n");
    let all = format!("{kept}  old: {{ {service} }}\n");
    let names = |kind: &str| {
        ctl(cluster, &format!("get {kind} -n site -o jsonpath={{.items[*].metadata.name}}"))
    };

    cluster.ctl_with_stdin(&words("apply -f - -p site --profile x"), all.as_bytes())?;
    ctl(cluster, "-n site secret create own --from-literal a=b")?;
    for line in ["apply -f - -p site --prune --dry-run", "apply -f - -p site --prune"] {
        let printed = cluster.ctl_with_stdin(&words(line), kept.as_bytes())?;
        ensure!(printed.contains("secret/old-env.site pruned"), "{printed}");
    }

    let left = names("workloads")?;
    ensure!(left.trim() == "app.site tools.site", "{left}");
    let left = names("secrets")?;
    ensure!(left.trim() == "app-env.site own.site tools-env.site", "{left}");

    ctl(cluster, "delete tools.site")?;
    cluster.ctl_with_stdin(&words("delete -f - -p site"), kept.as_bytes())?;
    let left = names("secrets")?;
    ensure!(left.trim() == "own.site", "{left}");

    Ok(())
}

#[test]
fn run_has_ports_volumes_and_restarts() -> Result<()> {
    with_cluster("run-flags", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        // The name is free again as soon as `run --rm` returns.
        for _ in 0..2 {
            expect(cluster, "run --rm tmp --image=busybox:1 -- hostname", "tmp-0")?;
        }

        // The first attempt fails, and the second finds its file.
        let script = "test -e /data/index.html || { echo kept > /data/index.html; exit 1; }";
        let line = "run --name site --restart on-failure -v data:/data busybox:1 sh -c";
        cluster.ctl(&[words(line), vec![script]].concat())?;
        ctl(cluster, "delete site")?;

        // The log ends with the last retry, so the command returns.
        let line = "run --rm --restart on-failure:1 busybox:1 sh -c";
        let output = cluster.ctl_output(&[words(line), vec!["exit 3"]].concat(), b"")?;
        ensure!(output.status.code() == Some(3), "{output:?}");

        let flags = "-d --name site --restart always -p 18080:80 -v data:/data";
        ctl(cluster, &format!("run {flags} busybox:1 httpd -f -h /data"))?;
        expect(cluster, "get site -o jsonpath={.spec.type}", "service")?;

        let address = ctl(cluster, "get node-1 -o jsonpath={.underlayIp}")?;
        let fetch = format!("exec site wget -qO- http://{}:18080", address.trim());
        cluster.wait_for_output(&words(&fetch), "kept").map(drop)
    })
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn ctl(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.ctl(&words(line))
}

fn expect(cluster: &Cluster, line: &str, part: &str) -> Result<()> {
    let printed = ctl(cluster, line)?;
    ensure!(printed.contains(part), "`{line}` didn't print {part:?}:\n{printed}");
    Ok(())
}

fn expect_usage_error(cluster: &Cluster, line: &str, input: &str, part: &str) -> Result<()> {
    let output = cluster.ctl_output(&words(line), input.as_bytes())?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(2) && error.contains(part), "`{line}`: {output:?}");
    Ok(())
}
