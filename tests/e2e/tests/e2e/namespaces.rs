//! Namespaces keep objects of the same name apart: on the nodes, in DNS, in the firewall and on the
//! command line.

use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::wait;

use crate::TWO_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves its secret and its volume's content over HTTP, to the peers in `PEERS`.
const MANIFEST: &str = r#"
apiVersion: dray/v1
kind: Secret
metadata: { name: owner }
data: { name: OWNER }
---
apiVersion: dray/v1
kind: Workload
metadata: { name: NAME }
spec:
  allowFrom: [PEERS]
  update: { minReady: 0s }
  template:
    terminationGracePeriod: 0s
    containers:
      - name: main
        image: busybox:1
        command: [sh, -c, "cat /etc/owner/name >>/data/index.html; exec httpd -f -h /data"]
        resources: { requests: { cpu: 100m } }
        volumes: [{ name: data, mountPath: /data, size: 16Mi }]
        files: [{ path: /etc/owner, secret: owner }]
      - name: SIDECAR
        image: busybox:1
        command: [sleep, "1000"]
        hostname: mail.example.com
        resources: { requests: { cpu: 10m } }
"#;

#[test]
fn namespaces_keep_equal_names_apart() -> Result<()> {
    with_cluster("namespaces", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        // The longest names, which become parts of paths and cgroups.
        let far = "n".repeat(63);
        let long = "w".repeat(52);
        refused(
            cluster,
            &["-n", "shop", "apply", "-f", "-"],
            &manifest("db", "x", "db"),
            "namespace shop not found",
        )?;

        cluster.ctl(&["namespace", "create", "shop", "--cpu", "200m"])?;
        cluster.ctl(&["namespace", "create", &far])?;
        let admitted = format!("db, namespace/{far}");
        for (namespace, name, peers) in
            [("default", "db", "db, db.shop"), ("shop", "db", &admitted), (&far, &long, "db")]
        {
            let text = manifest(name, namespace, peers);
            cluster.ctl_with_stdin(
                &["-n", namespace, "apply", "--no-wait", "-f", "-"],
                text.as_bytes(),
            )?;
        }

        let stranger = format!("{long}-0.{far}");
        for task in ["db-0", "db-0.shop", &stranger] {
            cluster.wait_running(task)?;
        }

        names_resolve(cluster, &stranger)?;
        for task in ["db-0.shop", &stranger] {
            let target = if cluster.task(task)?.node == "node-1" { "node-2" } else { "node-1" };
            cluster.migrate_and_wait(task, target)?;
        }

        cluster.restart("node-1")?;
        names_resolve(cluster, &stranger)?;
        commands_stay_in_their_namespace(cluster)?;
        nothing_crosses(cluster)?;
        volume_is_copied_within_the_quota(cluster)?;
        deletion_keeps_data(cluster)?;

        // The audit doesn't expect sidecars.
        cluster.ctl(&["delete", "db", &format!("{long}.{far}")]).map(drop)
    })
}

fn manifest(name: &str, owner: &str, peers: &str) -> String {
    MANIFEST
        .replace("NAME", name)
        .replace("OWNER", owner)
        .replace("PEERS", peers)
        .replace("SIDECAR", &"s".repeat(40))
}

fn refused(cluster: &Cluster, arguments: &[&str], input: &str, wanted: &str) -> Result<()> {
    let output = cluster.ctl_output(arguments, input.as_bytes())?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success() && error.contains(wanted),
        "{arguments:?}: expected {wanted:?}: {error}"
    );
    Ok(())
}

fn names_resolve(cluster: &Cluster, stranger: &str) -> Result<()> {
    let fetch = |from: &str, host: &str| {
        let script = format!("timeout 2 wget -qO- http://{host}/ || echo unreachable");
        cluster.ctl(&["exec", from, "--", "sh", "-c", &script])
    };
    for (from, host, wanted) in [
        ("db-0", "db", "default"),
        ("db-0.shop", "db", "shop"),
        ("db-0.shop", "tasks.db", "shop"),
        ("db-0.shop", "db.default", "default"),
        (stranger, "db.shop", "shop"),
        (stranger, "db-0.shop", "shop"),
        // `db` in the rules of `db.shop` doesn't mean the default namespace's.
        ("db-0", "db.shop", "unreachable"),
        (stranger, "db.default", "unreachable"),
    ] {
        wait::until_ok(&format!("{host} from {from}"), WAIT_TIMEOUT, || {
            let page = fetch(from, host)?;
            ensure!(page.trim() == wanted, "got {page:?}, expected {wanted:?}");
            Ok(())
        })?;
    }

    Ok(())
}

fn commands_stay_in_their_namespace(cluster: &Cluster) -> Result<()> {
    let names = cluster.ctl(&[
        "-n",
        "shop",
        "exec",
        "db-0",
        "--",
        "sh",
        "-c",
        "hostname; hostname -f; cat /etc/owner/name",
    ])?;
    ensure!(names == "db-0\ndb-0.shop\nshop", "{names:?}");

    let own = [
        "-n",
        "shop",
        "exec",
        "db-0",
        "-c",
        &"s".repeat(40),
        "--",
        "sh",
        "-c",
        "hostname; hostname -f",
    ];

    ensure!(
        cluster.ctl(&own)? == "mail.example.com\n".repeat(2),
        "`hostname` didn't survive the migration"
    );

    for kind in ["all", "volumes", "secrets", "migrations", "events"] {
        let listed = cluster.ctl(&["get", kind])?;
        ensure!(
            !listed.contains("shop") && !listed.contains("NAMESPACE"),
            "`get {kind}` shows a namespace:\n{listed}"
        );
    }

    let all = cluster.ctl(&["get", "tasks", "-A"])?;
    ensure!(all.starts_with("NAMESPACE") && all.lines().count() == 4, "{all}");
    let names = cluster.ctl(&["get", "workloads", "-A", "-o", "name"])?;
    ensure!(names.starts_with("workload/db.default\nworkload/db.shop\n"), "{names}");

    refused(
        cluster,
        &["-n", "shop", "volume", "restore", "db-0.default", "--schedule", "all"],
        "",
        "--as db-0",
    )?;

    let live = cluster.ctl(&["-n", "shop", "get", "workload", "db", "-o", "yaml"])?;
    let applied = cluster.ctl_with_stdin(&["apply", "-f", "-"], live.as_bytes())?;
    ensure!(applied.contains("unchanged"), "{applied}");
    refused(
        cluster,
        &["-n", "shop", "scale", "db", "--replicas", "2"],
        "",
        "cpu would rise from 110m to 220m",
    )
}

fn nothing_crosses(cluster: &Cluster) -> Result<()> {
    for spelling in ["owner.shop", "owner.shop/name", "../owner.shop", "owner.default.shop"] {
        let text = manifest("thief", "default", "db")
            .replace("secret: owner", &format!("secret: {spelling}"));
        refused(cluster, &["apply", "-f", "-"], &text, "own namespace")?;
    }

    refused(
        cluster,
        &["volume", "attach", "db-0.shop/data", "thief-0/data"],
        "",
        "not in the namespace shop",
    )?;

    cluster.ctl(&[
        "-n",
        "shop",
        "checkpoint",
        "create",
        "db-0",
        "--name",
        "saved",
        "--leave-running",
    ])?;

    refused(
        cluster,
        &[
            "checkpoint",
            "restore",
            "saved.shop",
            "--as",
            "thief.default",
            "--allow-shared-random-state",
        ],
        "",
        "not in the namespace shop",
    )
}

fn volume_is_copied_within_the_quota(cluster: &Cluster) -> Result<()> {
    let file = cluster.dir().join("db.volumes").display().to_string();
    cluster.ctl(&["-n", "shop", "volume", "export", "db-0", "-o", &file])?;
    cluster.ctl(&["namespace", "create", "staging", "--disk", "20Mi"])?;
    cluster.ctl(&["-n", "staging", "volume", "import", "db-0", "-i", &file])?;

    // The final audit finds the directory if the refused upload stays on its node.
    refused(
        cluster,
        &["-n", "staging", "volume", "import", "db-1", "-i", &file],
        "",
        "disk would rise from 16Mi to 32Mi",
    )
}

fn deletion_keeps_data(cluster: &Cluster) -> Result<()> {
    refused(
        cluster,
        &["delete", "namespace", "shop"],
        "",
        "volume/db-0.shop/data, checkpoint/saved.shop",
    )?;

    cluster.ctl(&["-n", "shop", "delete", "checkpoint", "saved"])?;
    cluster.ctl(&["-n", "shop", "delete", "db", "--volumes"])?;
    cluster.ctl(&[
        "-n",
        "shop",
        "run",
        "-d",
        "--name",
        "idle",
        "--cpus",
        "100m",
        "busybox:1",
        "sh",
        "-c",
        "trap exit TERM; sleep 999 & wait",
    ])?;

    cluster.ctl(&["delete", "namespace", "shop"])?;
    let left = cluster.ctl(&["get", "secrets", "-A", "-o", "json"])?
        + &cluster.ctl(&["get", "namespaces"])?;
    ensure!(!left.contains("shop"), "{left}");

    let page = cluster.ctl(&["exec", "db-0", "--", "cat", "/data/index.html"])?;
    ensure!(page == "default", "the default namespace's task was disturbed: {page:?}");
    Ok(())
}
