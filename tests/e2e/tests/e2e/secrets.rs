//! Secrets and configs are delivered to containers, migrate with them and can be updated. Secret
//! values leak nowhere else.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster};
use dray_e2e::wait;

use crate::TWO_NODES;

const SIZE: ClusterSize = TWO_NODES;
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Prefix of every secret value. `SECRET_PATTERN` matches it as text, base64 or a list of bytes,
/// but doesn't match itself.
const SECRET_PREFIX: &str = "xyzzy-plugh-";
const SECRET_PATTERN: &str = "xyzzy-pl[u]gh|eHl6enkt[c]Gx1|120, ?121, ?122, ?122";

/// A workload that holds two of its mounted files open, and exits if its password ends in `bad`. In
/// its image, `/bin` is a symlink.
const SHOP_MANIFEST: &str = include_str!("secrets/shop.yaml");

/// Waits until `script`, run in `shop-0`, prints `expected` (ignoring the secret prefix).
fn wait_for_output(cluster: &Cluster, script: &str, expected: &str) -> Result<()> {
    wait::until_ok(script, WAIT_TIMEOUT, || {
        let output = cluster.ctl(&["exec", "shop-0", "--", "sh", "-c", script])?;
        ensure!(
            output.replace(SECRET_PREFIX, "").trim() == expected,
            "the task printed {output:?}, expected {expected:?}"
        );
        Ok(())
    })
}

fn store_secret(cluster: &Cluster, verb: &str, key: &str, value: &str) -> Result<String> {
    cluster.ctl_with_stdin(
        &["secret", verb, "db", "--from-stdin", key],
        format!("{SECRET_PREFIX}{value}\n").as_bytes(),
    )
}

/// Lists the files under `places` that contain a secret value, searching as `user` in the daemon's
/// mount namespace.
fn find_secret_files(cluster: &Cluster, daemon: &str, user: u32, paths: &str) -> Result<String> {
    // With `-z`, grep skips the holes of disk images.
    let script = format!(
        "setpriv --reuid {user} --regid {user} --clear-groups grep -rlaszE -D skip \
         '{SECRET_PATTERN}' {paths}"
    );
    let namespace = format!("--mount=/proc/{}/ns/mnt", cluster.pid(daemon)?);
    let output = Command::new("nsenter").args([&namespace, "sh", "-c", &script]).output()?;
    ensure!(output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Checks that only root on the task's node can find a secret value, and only in memory.
fn check_no_leak(cluster: &Cluster, home: &str, other: &str) -> Result<()> {
    ensure!(
        !find_secret_files(cluster, home, 0, "/run/dray/secrets")?.is_empty(),
        "the search doesn't find secrets even where they are stored"
    );

    let disks = cluster.dir().display().to_string();
    let public = "/run/dray /run/dray/secrets/*/*/* /proc/*/cmdline /proc/*/environ";
    for (daemon, user, paths) in [(home, 65534, public), (other, 0, "/run/dray"), (home, 0, &disks)]
    {
        let files = find_secret_files(cluster, daemon, user, paths)?;
        ensure!(files.is_empty(), "user {user} on {daemon} can read a secret in {files}");
    }

    for kind in ["secrets", "workloads", "tasks", "events"] {
        ensure!(
            !cluster.ctl(&["get", kind, "-o", "json"])?.contains(SECRET_PREFIX),
            "`get {kind}` shows a secret"
        );
    }

    Ok(())
}

fn deploy_shop(cluster: &Cluster) -> Result<()> {
    cluster.import("busybox")?;
    let refused = cluster.ctl_refused(&["apply", "-f", "-"], SHOP_MANIFEST.as_bytes())?;
    ensure!(
        refused.contains("secret db not found") && !refused.contains("config create"),
        "{refused}"
    );
    ensure!(
        !cluster.ctl(&["config", "ls"])?.contains("site"),
        "a rejected `apply` stored a config"
    );
    store_secret(cluster, "create", "password", "first")?;
    store_secret(cluster, "set", "key", "short")?;

    for is_first in [true, false] {
        let message = String::from_utf8(
            cluster
                .ctl_output(&["apply", "--no-wait", "-f", "-"], SHOP_MANIFEST.as_bytes())?
                .stderr,
        )?;
        ensure!(message.contains("API_TOKEN looks like a password") == is_first, "{message}");
    }

    Ok(())
}

#[test]
fn secrets_migrate_update_in_place_and_never_leak() -> Result<()> {
    with_cluster("secrets", SIZE, |cluster| {
        deploy_shop(cluster)?;
        let home = cluster.wait_running("shop-0")?.node;
        let other = if home == "node-1" { "node-2" } else { "node-1" };
        let all = "echo $PASSWORD $(cat /data/key) $(stat -c %a:%u /data/key) $(cat /etc/site/*)";
        wait_for_output(cluster, all, "first short 400:1000 onetwo")?;
        wait_for_output(cluster, "chmod 600 /data/key 2>/dev/null || echo read-only", "read-only")?;

        let as_root = cluster.ctl(&[
            "exec",
            "-u0",
            "-w/data",
            "-eA=b",
            "shop-0",
            "sh",
            "-c",
            "echo x >key || echo $(id -u) $PWD $A",
        ])?;
        ensure!(as_root.trim() == "0 /data b", "{as_root}");
        check_no_leak(cluster, &home, other)?;
        cluster.migrate_and_wait("shop-0", other)?;
        check_no_leak(cluster, other, &home)?;

        cluster.restart(other)?;
        store_secret(cluster, "set", "key", "much-longer")?;
        cluster.ctl(&["config", "set", "site", "--replace", "--from-literal", "a=three"])?;
        wait_for_output(cluster, all, "first much-longer 400:1000 three")?;

        let refused = format!("{:#?}", cluster.migrate_and_wait("shop-0", &home).map(drop));
        ensure!(refused.contains("/etc/site/a open, which was replaced"), "{refused}");
        wait_for_output(cluster, "kill $(cat /tmp/holder)", "")?;
        cluster.migrate_and_wait("shop-0", &home)?;
        wait_for_output(cluster, all, "first much-longer 400:1000 three")?;
        ensure!(cluster.task("shop-0")?.restarts == 0, "the task was restarted");

        ensure!(
            cluster.ctl_refused(&["secret", "rm", "db"], &[])?.contains("in use by workload/shop")
        );
        cluster.ctl_with_stdin(
            &["delete", "-f", "-", "--wait", "--volumes"],
            SHOP_MANIFEST.as_bytes(),
        )?;
        ensure!(
            find_secret_files(cluster, &home, 0, "/run/dray")?.is_empty(),
            "a secret remains on the node after its task was deleted"
        );

        cluster.ctl(&["secret", "rm", "db"]).map(drop)
    })
}

#[test]
fn secret_change_rolls_out_and_bad_value_rolls_back() -> Result<()> {
    with_cluster("rotation", SIZE, |cluster| {
        deploy_shop(cluster)?;
        cluster.wait_running("shop-0")?;
        let own = "tr '\\0' '\\n' </proc/1/environ | grep PASSWORD";
        ensure!(store_secret(cluster, "set", "password", "second")?.contains("revision 2"));
        cluster.ctl(&["rollout", "status", "shop"])?;
        wait_for_output(cluster, own, "PASSWORD=second")?;
        cluster.restart("scheduler-1")?;
        wait_for_output(cluster, own, "PASSWORD=second")?;
        store_secret(cluster, "set", "password", "bad")?;
        wait::until("a rollback", WAIT_TIMEOUT, || {
            Ok(cluster.events()?.into_iter().find(|event| event.reason == "RolledBack"))
        })?;
        wait_for_output(cluster, own, "PASSWORD=second")?;
        cluster.apply("{apiVersion: dray/v1, kind: Namespace, metadata: {name: p}}")?;
        cluster.ctl(&["-n", "p", "secret", "create", "s-env", "--from-literal", "a=b"])?;

        let project = b"{name: p, services: {s: {image: 'busybox:1', environment: {PASSWORD: x}}}}";
        for verb in ["apply", "delete"] {
            let refused = cluster.ctl_refused(&[verb, "-f", "-"], project)?;
            ensure!(
                refused.contains("secret/s-env.p already exists and does not belong"),
                "{refused}"
            );
        }

        ensure!(cluster.ctl(&["secret", "show", "db/password"])? == format!("{SECRET_PREFIX}bad"));
        Ok(())
    })
}
