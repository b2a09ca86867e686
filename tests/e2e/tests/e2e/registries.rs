//! Pulling from and pushing to real registries, including faulty ones, and interoperability with
//! other image tools.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, ClusterSize, built_binaries_dir, with_cluster, with_disks};
use dray_e2e::link::BandwidthLimit;
use dray_e2e::manifest::{COUNTER_SCRIPT, shell, without_min_ready};
use dray_e2e::registry::proxy::{RegistryFault, RegistryProxy};
use dray_e2e::registry::{Layer, PASSWORD, Registry, USER, in_netns, sh};
use dray_e2e::wait;
use dray_image::Platform;
use serde_json::{Value, json};

use crate::{QUORUM, TWO_NODES};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const ONE_NODE: ClusterSize = ClusterSize { schedulers: 1, nodes: 1 };

#[test]
fn apply_pulls_once_then_needs_no_registry() -> Result<()> {
    with_cluster("registry", QUORUM, |cluster| {
        let dir = tempfile::tempdir()?;
        let plain = Registry::plain(cluster, dir.path())?;
        let private = Registry::private(cluster, dir.path())?;
        let host = private.address.to_string();
        let base = Layer::shell()?;
        plain.put_image("shop:1.0", &[&base, &version_layer("one")?])?;

        let shop = workload("shop", 3, &format!("{host}/shop:1.0"));
        log_in(cluster, &host, dir.path(), &shop)?;
        expect_failure(
            cluster,
            "apply --no-wait -f -",
            &shop.replace(":1.0", ":1.1"),
            &["manifest unknown", "similar tags: 1.0"],
        )?;

        expect_failure(
            cluster,
            "apply -f -",
            &with_pull_policy(&shop, "never"),
            &["not found on any node"],
        )?;

        expect_success(
            cluster,
            "apply -f - --dry-run",
            &shop,
            &["created (dry run)", "would be pulled"],
        )?;

        ensure!(
            cluster.ctl(&["get", "workloads", "-o", "name"])?.is_empty(),
            "a rejected or dry-run apply created a workload"
        );

        // Throttle the links, so that the other nodes visibly wait for the node that pulled the
        // image. None of them contacts the registry.
        let slow = BandwidthLimit::all(cluster, "1mbit")?;
        expect_success(
            cluster,
            "apply --no-wait -f -",
            &with_pull_policy(&shop, "always"),
            &["pulling ", "Mi of ", "created"],
        )?;

        wait::until_ok("a task to wait for its image", WAIT_TIMEOUT, || {
            expect_success(cluster, "get tasks", "", &["pulling(", "% of "])
        })?;
        drop(slow);
        plain.put_image("shop:1.0", &[&base, &version_layer("two")?])?;
        expect_success(cluster, "restart shop --wait --timeout 90s", "", &[])?;
        expect_success(cluster, "exec shop-2 cat /version", "", &["two"])?;
        ensure!(
            plain.sent_bytes()? < 2 * base.blob.len(),
            "the registry sent the base layer more than once"
        );

        let found = sh(
            cluster.dir(),
            &format!("grep -rlsF -D skip --exclude-dir=pins {PASSWORD} . || true"),
        )?;
        ensure!(found.is_empty(), "the password is stored in plain text in {found}");

        drop((plain, private));
        for daemon in cluster.daemon_names().iter() {
            cluster.kill(daemon)?;
        }

        cluster.up()?;
        expect_success(
            cluster,
            "apply -f - --wait --timeout 60s",
            &workload("more", 3, &format!("{host}/shop:1.0")),
            &["created"],
        )?;

        expect_failure(
            cluster,
            &format!("image pull {host}/shop:1.0"),
            "",
            &["failed to connect to the registry"],
        )?;

        expect_success(
            cluster,
            &format!("registry logout {host}"),
            "",
            &["other settings were kept"],
        )?;

        ensure!(
            !cluster.ctl(&["registry", "list"])?.contains(USER),
            "the credentials remain after logout"
        );

        Ok(())
    })
}

#[test]
fn pull_and_push_fail_over_to_another_node() -> Result<()> {
    with_cluster("registry-failover", TWO_NODES, |cluster| {
        let dir = tempfile::tempdir()?;
        let registry = Registry::plain(cluster, dir.path())?;
        let host = registry.address;
        registry.put_image("app:1", &[&version_layer("one")?])?;
        expect_success(cluster, &format!("registry login {host} --plain-http"), "", &[])?;

        expect_success(
            cluster,
            &format!("local exec node-1 ip route add unreachable {}", host.ip()),
            "",
            &[],
        )?;

        expect_failure(
            cluster,
            &format!("image pull {host}/app:1 --node node-1"),
            "",
            &["failed to connect to the registry"],
        )?;

        expect_success(
            cluster,
            &format!("image pull {host}/app:1"),
            "",
            &["node-1: ", "trying node-2", "pulled"],
        )?;

        expect_success(cluster, &format!("image search {host}/app --tags"), "", &["app:1"])?;
        wait::until_ok("node-1 to get the image and fail to push it", WAIT_TIMEOUT, || {
            expect_success(
                cluster,
                &format!("image push {host}/app:1 {host}/app:2"),
                "",
                &["trying node-2", "pushed"],
            )
        })?;

        expect_success(
            cluster,
            &format!("local exec node-1 ip route del unreachable {}", host.ip()),
            "",
            &[],
        )
    })
}

#[test]
fn cron_with_pull_always_runs_latest_image() -> Result<()> {
    with_cluster("cron-pull", ONE_NODE, |cluster| {
        let dir = tempfile::tempdir()?;
        let registry = Registry::plain(cluster, dir.path())?;
        let base = Layer::shell()?;
        let host = registry.address;
        expect_success(cluster, &format!("registry login {host} --plain-http"), "", &[])?;
        registry.put_image("app:1", &[&base, &version_layer("one")?])?;

        let container = json!({"name": "main", "image": format!("{host}/app:1"), "imagePullPolicy": "always", "command": ["cat", "/version"]});
        let spec = json!({"type": "cron", "cron": {"schedule": "*/2 * * * * *"}, "template": {"containers": [container]}});
        let manifest = json!({"apiVersion": "dray/v1", "kind": "Workload", "metadata": {"name": "tick"}, "spec": spec});
        cluster.apply(&manifest.to_string())?;
        registry.put_image("app:1", &[&base, &version_layer("two")?])?;
        wait::until_ok("a run of the new image", WAIT_TIMEOUT, || {
            expect_success(cluster, "logs tick-0", "", &["two"])
        })?;
        drop(registry);
        wait::until_ok("a run to be skipped", WAIT_TIMEOUT, || {
            expect_success(cluster, "get events", "", &["failed to pull"])
        })?;

        expect_success(cluster, "delete tick", "", &[])
    })
}

/// Logs the cluster in to the registry step by step, following the hint in each error message.
fn log_in(cluster: &Cluster, host: &str, dir: &Path, manifest: &str) -> Result<()> {
    expect_failure(cluster, "apply -f -", manifest, &["stdin:11", "is not trusted", "--ca-file"])?;

    expect_success(
        cluster,
        &format!("registry login {host} --ca-file {}/registry.pem", dir.display()),
        "",
        &[],
    )?;

    expect_failure(cluster, "apply -f -", manifest, &["authentication required", "--username"])?;
    let login = format!("registry login {host} -u {USER}");
    expect_failure(cluster, &login, "", &["without a terminal", "--password-stdin"])?;
    expect_failure(cluster, &format!("{login} --password-stdin"), "wrong", &["access denied"])?;
    expect_success(cluster, &format!("{login} --password-stdin"), PASSWORD, &["logged in"])?;

    expect_success(cluster, "registry list", "", &[host, USER])
}

#[test]
fn pull_from_faulty_registry_retries_or_cleans_up() -> Result<()> {
    use RegistryFault::{Corrupt, Fail, IgnoreRange, RateLimit, Stall, Truncate};

    with_disks("bad-registry", ONE_NODE, 24, |cluster| {
        let dir = tempfile::tempdir()?;
        let registry = Registry::plain(cluster, dir.path())?;
        let front = RegistryProxy::start(&registry)?;
        let host = front.address;
        let base = Layer::shell()?;
        registry.put_image("app:1", &[&base, &version_layer("one")?])?;

        let pull = format!("image pull {host}/app:1");
        expect_failure(
            cluster,
            &format!("image pull {}/app:1", registry.address),
            "",
            &["--plain-http"],
        )?;

        expect_success(cluster, &format!("registry login {host} --plain-http"), "", &[])?;
        front.set_faults(&[Corrupt, Corrupt]);
        expect_failure(cluster, &pull, "", &["digest mismatch", "retrying once", "twice"])?;
        front.set_faults(&[RateLimit(21_600)]);
        expect_failure(cluster, &pull, "", &["you have pulled too much", "retry after 21600 s"])?;
        front.set_faults(&[Stall]);
        expect_failure(cluster, &format!("{pull} --timeout 1s"), "", &["timed out after 1s"])?;
        registry.put_image("large:1", &[&Layer::from_script("head -c 13M /dev/urandom >file")?])?;

        expect_failure(
            cluster,
            &format!("image pull {host}/large:1"),
            "",
            &["needs at least 27 MiB", "image prune"],
        )?;

        registry.put_image("swelling:1", &[&Layer::from_script("yes | head -c 30M >file")?])?;
        expect_failure(
            cluster,
            &format!("image pull {host}/swelling:1"),
            "",
            &["disk is full", "image prune"],
        )?;

        wait::until_ok("the image store to be empty", WAIT_TIMEOUT, || {
            let left = sh(
                &cluster.data_dir("node-1")?.join("images"),
                "find blobs/sha256 layers tmp -mindepth 1",
            )?;
            ensure!(left.is_empty(), "the image store still contains {left}");
            Ok(())
        })?;

        front.set_faults(&[Corrupt, Fail, RateLimit(1), Truncate, Stall, IgnoreRange]);
        expect_success(
            cluster,
            &pull,
            "",
            &["503", "retrying in 1s", " s without data", "pulled"],
        )?;

        let offsets = front.offsets();
        ensure!(
            matches!(offsets[..], [0, 0, 0, 0, cut, stalled] if 0 < cut && cut < stalled),
            "{offsets:?}"
        );
        expect_success(cluster, &format!("run --rm {host}/app:1 cat /version"), "", &["one"])?;

        // Neither host exists, so the pulls must use the proxy and the mirror.
        expect_success(
            cluster,
            &format!("registry login far.invalid --plain-http --proxy http://{host}"),
            "",
            &[],
        )?;

        expect_success(
            cluster,
            &format!("registry login gone.invalid --mirror {}:1 --mirror {host}", host.ip()),
            "",
            &[],
        )?;

        expect_success(
            cluster,
            "image pull far.invalid/app:1 gone.invalid/app:1",
            "",
            &["mirror", "gone.invalid/app:1 pulled"],
        )
    })
}

#[test]
fn platforms_signatures_and_tool_interop() -> Result<()> {
    with_cluster("image-tools", ClusterSize { schedulers: 1, nodes: 4 }, |cluster| {
        let dir = tempfile::tempdir()?;
        let registry = Registry::plain(cluster, dir.path())?;
        let host = registry.address;
        let base = Layer::shell()?;
        let image = registry.put_image("app:1", &[&base, &version_layer("one")?])?;
        let login = format!("registry login {host} --plain-http -u {USER} --password-stdin");
        expect_success(cluster, &login, PASSWORD, &["did not request authentication"])?;

        // An image is replicated to three nodes. When the fourth pulls it, the layers come from
        // those nodes, not the registry.
        for node in cluster.node_names() {
            expect_success(
                cluster,
                &format!("image pull {host}/app:1 --node {node}"),
                "",
                &["pulled"],
            )?;
        }

        ensure!(
            registry.sent_bytes()? < 2 * base.blob.len(),
            "the registry sent the base layer more than once"
        );
        check_platforms(cluster, &registry, &image)?;
        check_tool_interop(cluster, &registry, dir.path())?;
        check_signatures(cluster, &registry, &image, dir.path())?;
        expect_success(cluster, &format!("image search {host}/ap"), "", &[&format!("{host}/app")])?;

        expect_success(
            cluster,
            &format!("image search --tags {host}/app"),
            "",
            &["app:1", "app:multi"],
        )?;

        cluster.apply(&workload("user", 0, "base:1"))?;
        expect_failure(cluster, "image prune", "", &["built:1", "--force"])?;
        expect_success(cluster, "image prune --force", "", &["image/built:1 deleted"])?;

        expect_success(cluster, "image inspect base:1", "", &["PATH=/bin"])
    })
}

/// Checks that a multi-platform index can be pulled by digest and reaches all nodes, and that an
/// index without the host's architecture is rejected.
fn check_platforms(cluster: &Cluster, registry: &Registry, image: &Value) -> Result<()> {
    let mut ours = image.clone();
    let mut foreign = registry.put_image("app:other", &[&version_layer("foreign")?])?;
    ours["platform"] = json!({ "os": "linux", "architecture": Platform::host().architecture });
    foreign["platform"] = json!({ "os": "linux", "architecture": "s390x" });

    let index = |all: &[&Value]| json!({ "schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": all });
    registry.put_manifest("app:foreign", &index(&[&foreign]))?;
    let both = registry.put_manifest("app:multi", &index(&[&foreign, &ours]))?;
    let name = format!("{}/app", registry.address);

    expect_failure(
        cluster,
        &format!("image pull {name}:foreign"),
        "",
        &["available: linux/s390x"],
    )?;

    expect_success(cluster, &format!("image pull {name}:multi"), "", &[digest(image)?])?;
    let nested = registry.put_manifest("app:nested", &index(&[&both]))?;
    expect_success(cluster, &format!("image pull {name}:nested"), "", &[digest(image)?])?;

    ours["platform"]["variant"] = "v5".into();
    registry.put_manifest("app:future", &index(&[&ours]))?;
    expect_failure(cluster, &format!("image pull {name}:future"), "", &["/v5", "CPU lacks"])?;

    expect_success(
        cluster,
        "apply -f - --wait --timeout 60s",
        &workload("pinned", 2, &format!("{name}@{}", digest(&nested)?)),
        &[],
    )?;

    expect_success(cluster, "exec pinned-1 cat /version", "", &["one"])
}

/// Checks that images round-trip between the cluster and skopeo, buildah and podman.
fn check_tool_interop(cluster: &Cluster, registry: &Registry, dir: &Path) -> Result<()> {
    let host = registry.address;
    let here = dir.display();
    let storage =
        format!("[storage]\ndriver = 'vfs'\ngraphroot = '{here}/graph'\nrunroot = '{here}/run'\n");
    std::fs::write(dir.join("storage.conf"), storage)?;
    std::fs::create_dir(dir.join("context"))?;

    let dockerfile = "FROM base:1 AS wanted\nARG V\nRUN echo $V >/version\nHEALTHCHECK CMD true\nFROM wanted\nRUN false\n";
    std::fs::write(dir.join("context/Dockerfile"), dockerfile)?;
    let script = format!(
        "binaries={} cluster={} here={here} host={host}\n{}",
        built_binaries_dir()?.display(),
        cluster.dir().display(),
        include_str!("registries/interop.sh"),
    );
    in_netns(&cluster.netns("client")?, || sh(dir, &script))?;
    expect_success(cluster, "image history built:1", "", &["echo $V", "a test"])?;
    expect_success(cluster, "image inspect built:1 -o json", "", &["Healthcheck"])?;
    expect_success(cluster, "run --rm loaded:1 cat /version", "", &["two"])?;

    expect_success(cluster, &format!("run --rm {host}/copied:1 cat /version"), "", &["two"])
}

/// Checks signature verification. Debian has no cosign, so openssl signs in cosign's format. The
/// tests of `dray-registry` use real cosign signatures.
fn check_signatures(
    cluster: &Cluster,
    registry: &Registry,
    image: &Value,
    dir: &Path,
) -> Result<()> {
    sh(dir, "for key in ours theirs; do openssl ecparam -genkey -name prime256v1 -out $key; done")?;
    sh(dir, "openssl ec -in ours -pubout -out ours.pub")?;
    expect_success(
        cluster,
        &format!("registry login default --signed-by {}/ours.pub", dir.display()),
        "",
        &[],
    )?;

    let critical = json!({ "type": "cosign container image signature", "image": { "docker-manifest-digest": digest(image)? } });
    let document = json!({ "critical": critical }).to_string();
    let tag = format!("app:{}.sig", digest(image)?.replace(':', "-"));
    let sign = |key: &str| {
        let signature = sh(
            dir,
            &format!("printf %s '{document}' | openssl dgst -sha256 -sign {key} | base64 -w0"),
        )?;

        let mut blob = registry.put_blob(
            &tag,
            "application/vnd.dev.cosign.simplesigning.v1+json",
            document.as_bytes(),
        )?;
        blob["annotations"] = json!({ "dev.cosignproject.cosign/signature": signature });

        registry.put_artifact(&tag, &json!({}), &[blob])
    };

    let pull = format!("image pull {}/app:1", registry.address);
    expect_failure(cluster, &pull, "", &["isn't signed", "other signatures: 0"])?;
    sign("theirs")?;
    expect_failure(cluster, &pull, "", &["isn't signed", "other signatures: 1"])?;
    sign("ours")?;

    expect_success(cluster, &pull, "", &["pulled"])
}

fn version_layer(text: &str) -> Result<Layer> {
    Layer::from_script(&format!("echo {text} >version"))
}

fn digest(descriptor: &Value) -> Result<&str> {
    descriptor["digest"].as_str().context("no digest")
}

fn workload(name: &str, replicas: u32, image: &str) -> String {
    without_min_ready(&shell(name, replicas, COUNTER_SCRIPT)).replace("busybox:1", image)
}

fn with_pull_policy(manifest: &str, policy: &str) -> String {
    manifest.replace("command:", &format!("imagePullPolicy: {policy}\n        command:"))
}

/// Checks that a `clusterctl` command succeeds and prints every string in `words`.
fn expect_success(cluster: &Cluster, line: &str, input: &str, expected: &[&str]) -> Result<()> {
    let (succeeded, output) = run_ctl(cluster, line, input)?;
    ensure!(
        succeeded && expected.iter().all(|word| output.contains(word)),
        "`{line}` must succeed and print {expected:?}: {output}"
    );
    Ok(())
}

/// Checks that a `clusterctl` command fails and prints every string in `words`.
fn expect_failure(cluster: &Cluster, line: &str, input: &str, expected: &[&str]) -> Result<()> {
    let (succeeded, output) = run_ctl(cluster, line, input)?;
    ensure!(
        !succeeded && expected.iter().all(|word| output.contains(word)),
        "`{line}` must fail with {expected:?}: {output}"
    );
    Ok(())
}

fn run_ctl(cluster: &Cluster, line: &str, input: &str) -> Result<(bool, String)> {
    let output = cluster.ctl_output(&line.split(' ').collect::<Vec<_>>(), input.as_bytes())?;
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    print!("$ clusterctl {line}\n{text}");
    Ok((output.status.success(), text))
}
