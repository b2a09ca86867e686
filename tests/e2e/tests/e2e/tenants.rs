//! What one namespace's users do can't hurt another namespace, and shows them no secret.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use dray_e2e::background::Background;
use dray_e2e::cluster::{Cluster, built_binary, repository, with_cluster};
use dray_e2e::manifest::redis;
use dray_e2e::outside::Script;
use dray_e2e::process::StoppedProcess;
use dray_e2e::registry::{Layer, Registry};
use dray_e2e::wait;
use serde_json::{Value, json};

use crate::backup_schedules::wait_for_condition;
use crate::{QUORUM, TWO_NODES};

const CLIENTS: &str = include_str!("tenants.py");
const CANARY_MANIFESTS: &str = include_str!("tenants_canaries.yaml");
/// The start of every secret value, as it is and in base64.
const CANARIES: [&str; 2] = ["CANARY", "Q0FOQVJZ"];
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A user on the client machine.
struct User<'a> {
    cluster: &'a Cluster,
    server: String,
    ca: String,
    token: String,
}

impl<'a> User<'a> {
    fn create(cluster: &'a Cluster, role: &str) -> Result<User<'a>> {
        let name = role.replace(':', "-");
        cluster.ctl(&["user", "add", &name, "--role", role])?;
        Ok(User {
            cluster,
            server: cluster.member("scheduler-1")?.listen().to_string(),
            ca: cluster.dir().join("admin/ca.pem").display().to_string(),
            token: cluster.ctl(&["token", "create", &name])?.trim().into(),
        })
    }

    fn ctl(&self, arguments: &[&str], input: &str) -> Result<String> {
        let token = format!("DRAY_TOKEN={}", self.token);
        let clusterctl = built_binary("clusterctl")?.display().to_string();
        let prefix = [
            "local",
            "exec",
            "client",
            "env",
            &token,
            &clusterctl,
            "--server",
            &self.server,
            "--ca",
            &self.ca,
        ];

        self.cluster.ctl_with_stdin(&[&prefix, arguments].concat(), input.as_bytes())
    }

    fn apply(&self, manifest: &Value) -> Result<String> {
        self.ctl(&["apply", "--no-wait", "-f", "-"], &manifest.to_string())
    }

    /// Expects that a manifest is refused with a text, and returns the whole error.
    fn refused(&self, manifest: &Value, expected: &str) -> Result<String> {
        match self.apply(manifest).map_err(|error| format!("{error:#}")) {
            Err(error) if error.contains(expected) => Ok(error),
            other => bail!("expected {expected:?}, got {other:?}"),
        }
    }

    fn run(&self, client: &str, arguments: &[&str]) -> Result<String> {
        self.cluster.python(
            "client",
            CLIENTS,
            &[&[client, &self.server, &self.ca, &self.token], arguments].concat(),
        )
    }

    fn start(&self, client: &str, arguments: &[&str]) -> Result<Script> {
        self.cluster.start_script(
            CLIENTS,
            &[&[client, &self.server, &self.ca, &self.token], arguments].concat(),
        )
    }
}

fn put_namespace(cluster: &Cluster, name: &str, spec: &Value) -> Result<()> {
    cluster.apply(
        &json!({"apiVersion": "dray/v1", "kind": "Namespace", "metadata": {"name": name}, "spec": spec})
            .to_string(),
    )
}

/// Returns the manifest of an HTTP server that answers with its name. `fields` are added to its
/// container.
fn web(name: &str, replicas: u32, fields: &Value) -> Value {
    let script = format!("mkdir -p /w; echo {name} >/w/index.html; exec httpd -f -h /w");
    let mut container = json!({"image": "busybox:1", "command": ["sh", "-c", script]});
    for (key, value) in fields.as_object().into_iter().flatten() {
        container[key] = value.clone();
    }

    let template = json!({"terminationGracePeriod": "0s", "containers": [container]});
    json!({"apiVersion": "dray/v1", "kind": "Workload", "metadata": {"name": name}, "spec": {"replicas": replicas, "template": template}})
}

fn wait_for_page(cluster: &Cluster, from: &str, host: &str, expected: &str) -> Result<()> {
    let script = format!("timeout 2 wget -qO- http://{host}/ || echo unreachable");
    wait::until_ok(&format!("{host} from {from}"), WAIT_TIMEOUT, || {
        let page = cluster.ctl(&["exec", from, "--", "sh", "-c", &script])?;
        ensure!(page.trim() == expected, "got {page:?}");
        Ok(())
    })
}

#[test]
fn tenant_is_confined() -> Result<()> {
    with_cluster("tenants", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.ctl(&["namespace", "create", "team"])?;
        let tenant = User::create(cluster, "operator:team")?;

        isolation_keeps_others_out(cluster)?;
        stalled_reader_blocks_nobody(cluster, &tenant)?;
        artifacts_are_bounded(cluster, &tenant)?;
        pulls_reveal_nothing(cluster, &tenant)?;
        console_link_is_no_admin(cluster)?;
        unread_responses_are_bounded(cluster)?;
        ports_are_checked(cluster, &tenant)
    })
}

fn isolation_keeps_others_out(cluster: &Cluster) -> Result<()> {
    cluster.ctl(&["namespace", "create", "shop"])?;
    cluster.apply(&web("web.shop", 2, &json!({})).to_string())?;
    cluster.apply(&web("web.team", 1, &json!({})).to_string())?;
    wait_for_page(cluster, "web-0.team", "web-0.shop.dray.internal", "web.shop")?;

    put_namespace(cluster, "shop", &json!({"isolated": true}))?;
    wait_for_page(cluster, "web-0.team", "web-0.shop.dray.internal", "unreachable")?;
    wait_for_page(cluster, "web-1.shop", "web-0.shop", "web.shop")?;
    wait_for_page(cluster, "web-0.shop", "web.team.dray.internal", "web.team")
}

fn stalled_reader_blocks_nobody(cluster: &Cluster, tenant: &User<'_>) -> Result<()> {
    let script = "yes $(seq 1000) | head -c 16000000; echo; echo printed; exec sleep 9999";
    tenant.apply(&web("loud.team", 1, &json!({"command": ["sh", "-c", script]})))?;
    cluster.wait_for_output(&["logs", "loud-0.team", "--tail", "1"], "printed")?;

    let reader = tenant.start("stall", &["/v1/tasks/loud-0.team:logs"])?;
    User::create(cluster, "operator")?.ctl(&["exec", "loud-0.team", "--", "true"], "")?;
    reader.finish().map(drop)
}

fn unread_responses_are_bounded(cluster: &Cluster) -> Result<()> {
    let viewer = User::create(cluster, "viewer:team")?;

    let responses: u32 = viewer.run("unread", &["/healthz", "1000", "anonymous"])?.parse()?;
    ensure!((1..100).contains(&responses), "an anonymous client has {responses} unread responses");

    let responses: u32 = viewer.run("unread", &["/v1/secrets", "300", "token"])?.parse()?;
    ensure!(responses == 256, "a tenant has {responses} unread responses");
    Ok(())
}

fn pulls_reveal_nothing(cluster: &Cluster, tenant: &User<'_>) -> Result<()> {
    for image in ["127.0.0.1:7100/x", "169.254.169.254/x", "localhost/x"] {
        tenant.refused(&web("probe.team", 0, &json!({"image": image})), "only if an admin")?;
    }

    let dir = tempfile::tempdir()?;
    let registry = Registry::plain(cluster, dir.path())?;
    registry.put_image("app:hidden-1", &[&Layer::shell()?])?;
    cluster.ctl(&["registry", "login", &registry.address.to_string(), "--plain-http"])?;

    let image = format!("{}/app:hidden-2", registry.address);
    let error =
        tenant.refused(&web("probe.team", 0, &json!({"image": image})), "manifest unknown")?;
    ensure!(!error.contains("hidden-1"), "{error}");

    concurrent_pulls_are_counted_unpacked(cluster, tenant, &registry)
}

fn concurrent_pulls_are_counted_unpacked(
    cluster: &Cluster,
    tenant: &User<'_>,
    registry: &Registry,
) -> Result<()> {
    put_namespace(cluster, "team", &json!({"policy": {"maxArtifactSize": "70Mi"}}))?;
    let compressible = Layer::from_script("yes | head -c 70M >text")?;

    let mut manifests = Vec::new();
    for tag in ["app:a", "app:b"] {
        registry.put_image(tag, &[&Layer::shell()?, &compressible])?;
        manifests.push(web(
            "probe.team",
            0,
            &json!({"image": format!("{}/{tag}", registry.address)}),
        ));
    }

    // Each image fills the namespace. A second request for the first one needs no room.
    let results = std::thread::scope(|scope| {
        let manifests = &manifests;
        [0, 0, 1, 1]
            .map(|image| scope.spawn(move || tenant.apply(&manifests[image])))
            .map(|applying| applying.join().expect("applying doesn't panic"))
    });
    let succeeded = results.each_ref().map(Result::is_ok);
    ensure!(
        matches!(succeeded, [true, true, false, false] | [false, false, true, true]),
        "{results:?}"
    );
    ensure!(format!("{results:?}").contains("maxArtifactSize: 70Mi"), "{results:?}");
    Ok(())
}

fn artifacts_are_bounded(cluster: &Cluster, tenant: &User<'_>) -> Result<()> {
    const RULE: &str = "maxArtifactSize: 1Ki";
    put_namespace(cluster, "team", &json!({"policy": {"maxArtifactSize": "1Ki"}}))?;

    let checkpoint = ["checkpoint", "create", "web-0.team", "--leave-running"];
    tenant.ctl(&checkpoint, "")?;
    let error = tenant.ctl(&checkpoint, "").err().context("a second checkpoint was taken")?;
    ensure!(format!("{error:#}").contains(RULE), "{error:#}");
    tenant.refused(&web("probe.team", 0, &json!({"image": "localhost/x"})), RULE)?;

    let mut periodic = web("web.team", 1, &json!({}));
    periodic["spec"]["checkpoint"] = json!({"interval": "1s"});
    tenant.apply(&periodic)?;
    cluster.wait_for_output(&["get", "events", "-n", "team"], RULE)?;

    tenant.apply(&web("web.team", 1, &json!({})))?;
    put_namespace(cluster, "team", &json!({}))
}

fn console_link_is_no_admin(cluster: &Cluster) -> Result<()> {
    let mut console = Background::spawn(&cluster.command(&["ui", "--no-browser"])?, Stdio::null())?;
    let link = console.first_line()?;
    let (origin, token) = link.split_once("/ui/#token=").context("the link has no token")?;

    for (path, expected) in [("nodes", "200"), ("cluster/key", "403")] {
        let mut curl = Command::new("curl");
        curl.args([
            "-so",
            "/dev/null",
            "--noproxy",
            "*",
            "-w",
            "%{response_code}",
            "--oauth2-bearer",
            token,
        ]);
        let output = curl.arg(format!("{origin}/v1/{path}")).output()?;
        ensure!(output.stdout == expected.as_bytes(), "{path}: {output:?}");
    }

    Ok(())
}

fn ports_are_checked(cluster: &Cluster, tenant: &User<'_>) -> Result<()> {
    let publishing =
        |port: u16| web("port.team", 0, &json!({"ports": [{"port": 80, "publish": port}]}));
    tenant.refused(&publishing(8080), "clusterctl edit namespace team")?;

    put_namespace(cluster, "team", &json!({"policy": {"publishedPorts": ["1-9000"]}}))?;
    tenant.apply(&publishing(8080))?;
    for port in [22, 7100] {
        tenant.refused(&publishing(port), "reserved_ports")?;
    }

    let _stopped = StoppedProcess::stop(cluster.pid("node-1")?)?;
    tenant.refused(&publishing(8081), "node-1 doesn't respond").map(drop)
}

#[test]
fn no_view_shows_a_secret() -> Result<()> {
    with_cluster("canaries", TWO_NODES, |cluster| {
        use_secrets_and_fail(cluster)?;

        let viewer = User::create(cluster, "viewer")?;
        let names = json!({
            "tasks": ["user-0", "broken-0"], "workloads": ["user", "broken"], "secrets": ["db", "backup"], "nodes": ["node-1", "node-2"],
            "migrations": ["m-1"], "namespaces": ["default"], "backupSchedules": ["all"], "volumes": ["user-0%2Fdata"],
            "images": ["busybox%3A1"], "users": ["viewer"],
        });
        let openapi = repository().join("proto/generated/openapi.json").display().to_string();
        let mut seen = viewer.run("sweep", &[&openapi, &names.to_string()])?;
        ensure!(seen.contains("200 get /v1/tasks/user-0:processes"), "{seen}");

        for daemon in cluster.daemon_names() {
            seen += &cluster.scrape(&daemon, &viewer.token)?;
        }
        let leak = seen.lines().find(|line| CANARIES.iter().any(|canary| line.contains(canary)));
        ensure!(leak.is_none(), "{leak:?}");

        let files = files_with(cluster, &[CANARIES[0], CANARIES[1], &viewer.token])?;
        ensure!(files.is_empty(), "found a secret in {files}");
        cluster.ctl(&["delete", "broken"]).map(drop)
    })
}

fn use_secrets_and_fail(cluster: &Cluster) -> Result<()> {
    cluster.import("busybox")?;
    cluster.apply(CANARY_MANIFESTS)?;
    let target = if cluster.wait_running("user-0")?.node == "node-1" { "node-2" } else { "node-1" };
    cluster.wait_for_output(&["task", "processes", "user-0"], "CANARY")?;
    cluster.migrate_and_wait("user-0", target)?;

    for (command, input) in [
        ("exec user-0 -- /missing CANARY", ""),
        ("registry login 127.0.0.1:1 --username me --password-stdin", "CANARY"),
        (
            "apply -f -",
            "{apiVersion: dray/v1, kind: Secret, metadata: {name: db.missing}, data: {a: CANARY}}",
        ),
    ] {
        let output =
            cluster.ctl_output(&command.split(' ').collect::<Vec<_>>(), input.as_bytes())?;
        ensure!(
            !output.status.success() && output.status.code() != Some(2),
            "{command}: {output:?}"
        );
    }

    cluster.wait_for_output(&["describe", "task", "broken-0"], "/missing")?;
    wait_for_condition(cluster, "default", "Failed", "")
}

/// Searches a debug bundle, and the logs and data directories of all daemons.
fn files_with(cluster: &Cluster, texts: &[&str]) -> Result<String> {
    let bundle = cluster.dir().join("bundle.tar.gz");
    cluster.ctl(&["debug", "bundle", "-o", &bundle.display().to_string()])?;
    ensure!(Command::new("gunzip").arg(bundle).status()?.success(), "failed to unpack the bundle");

    let mut grep = Command::new("grep");
    grep.args(["-rlsF", "-D", "skip", "--exclude-dir=pins", "-e", &texts.join("\n")])
        .arg(cluster.dir());
    Ok(String::from_utf8(grep.output()?.stdout)?)
}

#[test]
#[ignore = "takes a minute; run by `make campaigns`"]
fn campaign_network_works_with_a_catalog_of_8_mib() -> Result<()> {
    with_cluster("large-catalog", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let ports: Vec<Value> =
            (1..=1024).map(|port| json!({"port": port, "name": format!("p{port:062}")})).collect();
        for i in 0..120 {
            cluster.apply(&web(&format!("p{i}"), 0, &json!({"ports": ports})).to_string())?;
        }

        cluster.restart("scheduler-1")?;
        cluster.apply(&web("new", 2, &json!({})).to_string())?;
        wait_for_page(cluster, "new-0", "new-1", "new")?;
        wait_for_page(cluster, "new-1", "new", "new")
    })
}

/// Prints, for each tenth of the time, how long another tenant's `apply` takes and the schedulers'
/// memory.
#[test]
#[ignore = "takes 20 minutes, or DRAY_CAMPAIGN_SECONDS; run by `make campaigns`"]
fn campaign_flooding_tenant_hurts_nobody() -> Result<()> {
    let seconds = std::env::var("DRAY_CAMPAIGN_SECONDS").map_or(Ok(1200), |text| text.parse())?;
    let tenth = Duration::from_secs(seconds) / 10;

    with_cluster("flood", QUORUM, |cluster| {
        let [flooder, victim] = prepare_flood(cluster)?;
        let client = cluster.start_counter_every(Duration::from_millis(50), "redis-0", "node-3")?;
        let schedulers = ["scheduler-1", "scheduler-2", "scheduler-3"];
        let mut servers = Vec::new();
        for name in schedulers {
            servers.push(cluster.member(name)?.listen().to_string());
        }
        eprintln!("quiet: {}", time_applies(&victim, tenth / 6)?);

        let flood =
            flooder.start("flood", &servers.iter().map(String::as_str).collect::<Vec<_>>())?;
        let mut memory_mib = Vec::new();
        for round in 0..10 {
            if round == 3 {
                cluster.restart(&cluster.leader()?)?;
            }
            let (applies, memory) = std::thread::scope(|scope| {
                let memory = scope.spawn(|| mean_mib(cluster, &schedulers, tenth));
                (time_applies(&victim, tenth), memory.join().expect("sampling doesn't panic"))
            });
            let applies = applies?;
            memory_mib.push(memory?);
            eprintln!("flooded: {applies}; the schedulers have {} MiB", memory_mib[round]);
        }

        let statuses: BTreeMap<u16, u64> = serde_json::from_str(&flood.finish()?)?;
        eprintln!("the flood's statuses: {statuses:?}");
        cluster.ctl(&["delete", "namespace", "team"])?;
        eprintln!("quiet: {}", time_applies(&victim, tenth / 6)?);

        let errors = client.stop().errors;
        ensure!(errors.is_empty(), "client errors: {errors:?}");
        ensure!(statuses.contains_key(&200) && !statuses.contains_key(&500), "{statuses:?}");
        let [before, after] = [4..7, 7..10].map(|rounds| memory_mib[rounds].iter().sum::<u64>());
        ensure!(after < before * 11 / 10, "memory keeps growing: {memory_mib:?}");
        Ok(())
    })
}

fn prepare_flood(cluster: &Cluster) -> Result<[User<'_>; 2]> {
    cluster.import("busybox")?;
    cluster.import("redis")?;
    cluster.apply(&redis(1, "60s"))?;
    cluster.wait_running("redis-0")?;

    let team = json!({
        "quota": {"cpu": "50m", "memory": "64Mi"},
        "defaultLimits": {"cpu": "10m", "memory": "16Mi"},
        "policy": {"publishedPorts": ["10000-30000"], "domains": ["team.test"]},
    });
    put_namespace(cluster, "team", &team)?;
    Ok([User::create(cluster, "operator:team")?, User::create(cluster, "operator:default")?])
}

fn time_applies(user: &User<'_>, duration: Duration) -> Result<String> {
    let end = Instant::now() + duration;
    let mut times = Vec::new();
    while Instant::now() < end {
        let started = Instant::now();
        user.apply(&web("web", 0, &json!({"args": [times.len().to_string()]})))?;
        times.push(started.elapsed());
        std::thread::sleep(Duration::from_millis(500));
    }

    times.sort();
    let [median, slow] = [50, 95].map(|percentile| times[times.len() * percentile / 100]);
    Ok(format!("apply takes {median:.0?}, and {slow:.0?} at the 95th percentile"))
}

/// Returns what the daemons have together on average. Single samples differ by up to a factor of
/// two, with the requests in progress and the length of the log.
fn mean_mib(cluster: &Cluster, daemons: &[&str], duration: Duration) -> Result<u64> {
    let pids = daemons.iter().map(|name| cluster.pid(name)).collect::<Result<Vec<_>>>()?;
    let samples = duration.as_secs().max(1);

    let mut total = 0;
    for _ in 0..samples {
        total += pids.iter().map(resident_mib).sum::<Result<u64>>()?;
        std::thread::sleep(Duration::from_secs(1));
    }

    Ok(total / samples)
}

fn resident_mib(pid: impl std::fmt::Display) -> Result<u64> {
    let pages = std::fs::read_to_string(format!("/proc/{pid}/statm"))?;
    Ok(pages.split(' ').nth(1).context("statm is too short")?.parse::<u64>()? / 256)
}
