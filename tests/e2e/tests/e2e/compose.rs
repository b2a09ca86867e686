//! Deploys Compose projects to one cluster and checks connectivity between their services. The
//! project files are in `tests/e2e/compose`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use dray_e2e::cluster::{Cluster, repository, with_cluster};
use dray_e2e::{short_or_full, wait};

use crate::TWO_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Name, published port and expected response of each project. `-` marks a service that must be
/// unreachable.
const PROJECTS: [(&str, u16, &str); 20] = [
    ("wordpress", 28101, "wordpress(PostgreSQL quill)"),
    ("voting", 28102, "front(vote(PONG) - -)"),
    ("flask", 28103, "flask-1(PONG)"),
    ("django", 28104, "django(PostgreSQL)"),
    ("nextcloud", 28105, "web(fpm installed)"),
    ("prometheus", 28106, "grafana(prometheus(targets) source)"),
    ("elk", 28107, "kibana(es-4096)"),
    ("gitea", 28108, "gitea(own-db written)"),
    ("mastodon", 28109, "mastodon(PONG to$ot)"),
    ("airflow", 28110, "flower(scheduler -)"),
    ("immich", 28111, "photos(learning(small))"),
    ("netbox", 28112, "netbox(PONG -)"),
    ("authelia", 28113, "authelia(PONG signed cookie postman - deny)"),
    ("kafka", 28114, "ui(broker registry)"),
    ("minio", 28115, "gateway(one two)"),
    ("swarmpit", 28116, "app(agent)"),
    ("jitsi", 28117, "jitsi(prosody -)"),
    ("tailscale", 28118, "tunnel(site(prepared))"),
    ("searxng", 28119, "searxng(PONG written -)"),
    ("supabase", 28120, "kong(gotrue mailer -)"),
];

/// The projects of a short run: a password and a volume, two networks, and a port on localhost.
const SHORT_RUN: [&str; 3] = ["wordpress", "voting", "prometheus"];

#[test]
fn projects_deploy_and_connect() -> Result<()> {
    with_cluster("compose", TWO_NODES, |cluster| {
        let scratch = tempfile::tempdir()?;
        let user = &ComposeUser { cluster, scratch: scratch.path() };
        user.prepare()?;

        let is_run = |(name, ..): &(&str, u16, &str)| short_or_full(SHORT_RUN.contains(name), true);
        let projects: Vec<_> = PROJECTS.into_iter().filter(is_run).collect();
        std::thread::scope(|scope| {
            let apply = |some: &[(&str, u16, &str)]| {
                some.iter().try_for_each(|(name, ..)| {
                    user.run(&format!("apply -f {name} --wait")).map(drop)
                })
            };

            let threads: Vec<_> = projects
                .chunks(projects.len().div_ceil(4))
                .map(|some| scope.spawn(move || apply(some)))
                .collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)
        })?;

        for (name, port, answer) in projects {
            user.wait_for_response(port, answer).context(name)?;
        }

        ensure!(
            user.http_get(28199).is_err(),
            "a port published on localhost is reachable from the network"
        );
        ensure!(
            !user.run("get workloads -A -o yaml")?.contains("quill"),
            "a workload exposes its password"
        );
        if short_or_full(false, true) {
            check_project_lifecycle(user)?;
            check_convert(user)?;
            check_invalid_files(cluster)?;
            check_namespace_lifecycle(user)?;
        }
        check_failed_dependency(cluster)?;
        check_isolation(cluster)?;
        check_diff_of_joined_services(cluster)?;

        // The README's example.
        std::fs::write(scratch.path().join("port"), "PORT=28121")?;
        user.run(&format!(
            "apply -f ../../../examples/compose --env-file {}/port --wait",
            scratch.path().display()
        ))?;

        user.wait_for_response(28121, "visit 2")
    })
}

/// Reapplies, rebuilds, migrates and deletes projects, and enables another profile.
fn check_project_lifecycle(user: &ComposeUser<'_>) -> Result<()> {
    for name in ["django", "flask", "authelia"] {
        let message = user.run(&format!("apply --no-wait -f {name}"))?;
        ensure!(message.lines().all(|line| line.ends_with("unchanged")), "{message}");
    }

    std::fs::write(user.scratch.join("release"), "RELEASE=2")?;
    user.run(&format!(
        "apply -f flask --build --env-file {}/release --wait",
        user.scratch.display()
    ))?;
    user.wait_for_response(28103, "flask-2(PONG)")?;
    user.run("apply -f airflow/compose.yaml --profile debug --wait")?;
    user.wait_for_response(28110, "flower(scheduler scheduler)")?;
    user.run("migrate wordpress-0.wordpress --wait")?;
    user.wait_for_response(28101, "wordpress(PostgreSQL quill)")?;

    for name in ["django", "nextcloud", "tailscale", "wordpress"] {
        user.run(&format!("delete -f {name} --volumes --wait"))?;
    }

    for kind in ["workloads -A", "secrets -A", "namespaces"] {
        ensure!(
            !user.run(&format!("get {kind}"))?.contains("wordpress"),
            "{kind} of a deleted project remain"
        );
    }

    Ok(())
}

/// Checks that `convert` prints the manifests that `apply` applied, and secrets only with
/// `--show-secrets`.
fn check_convert(user: &ComposeUser<'_>) -> Result<()> {
    ensure!(!user.run("convert -f authelia")?.contains("cookie"), "convert exposes a secret");
    let manifests = user.run("convert -f authelia --show-secrets")?;
    let documents: Vec<_> = manifests.splitn(3, "---\n").collect();
    let ["", namespace, others] = documents[..] else { bail!("too few documents: {manifests}") };

    ensure!(namespace.contains("kind: Namespace"), "{namespace}");
    // This project's namespace was created by hand, and so lacks the label.
    user.cluster.ctl_with_stdin(&["diff", "-f", "-"], others.as_bytes())?;
    let manifests = user.run("convert -f immich")?;
    user.cluster.ctl_with_stdin(&["diff", "-f", "-"], manifests.as_bytes()).map(drop)
}

/// Checks that both client-side and server-side errors cite the Compose file's line, and that
/// nothing is applied.
fn check_invalid_files(cluster: &Cluster) -> Result<()> {
    cluster.ctl(&["-n", "photos", "run", "-d", "--name", "own", "app:1"])?;
    for (service, wanted) in [
        ("b: {image: 'app:1', portz: []}", "services.b.portz: unknown key"),
        ("b: {image: 'app:1', mem_limit: 1k}", "services.b.mem_limit: "),
        ("b: {image: 'app:1', ports: ['28102:80']}", "services.b.ports[0]: "),
        ("own: {image: 'app:1'}", "does not belong to this project"),
        ("b: {image: 'app:1', secrets: [s]}", "-n photos secret create s --from-stdin s`"),
    ] {
        let secrets = "secrets: {s: {external: true}}";
        let file = format!("{{services: {{\n  a: {{image: 'app:1'}},\n  {service}}}, {secrets}}}");
        let stderr = cluster
            .ctl_refused(&["apply", "--no-wait", "-f", "-", "-p", "photos"], file.as_bytes())?;
        ensure!(stderr.contains("stdin:3:") && stderr.contains(wanted), "{stderr}");
    }

    for (flags, wanted) in
        [("-p com", "choose another with -p"), ("-p a -n b", "differs from --namespace")]
    {
        let arguments: Vec<_> =
            ["convert", "-f", "-"].into_iter().chain(flags.split(' ')).collect();
        let stderr = cluster.ctl_refused(&arguments, b"services: {a: {image: 'app:1'}}")?;
        ensure!(stderr.contains(wanted), "{stderr}");
    }

    cluster.ctl_refused(&["get", "workload", "a.photos"], b"").map(drop)
}

/// Checks that a service doesn't start if a job it depends on fails, and that the next `apply`
/// retries the job.
fn check_failed_dependency(cluster: &Cluster) -> Result<()> {
    let file = b"name: twice
services:
  setup: {image: 'app:1', volumes: [/state], command: sh -c '! mkdir /state/tried'}
  web: {image: 'app:1', depends_on: {setup: {condition: service_completed_successfully}}}";
    let stderr = cluster.ctl_refused(&["apply", "-f", "-"], file)?;

    ensure!(
        stderr.contains("failed waiting for dependency setup.twice")
            && cluster.task("web-0.twice").is_err(),
        "{stderr}"
    );
    cluster.ctl_with_stdin(&["apply", "-f", "-", "--wait"], file)?;

    cluster.ctl_with_stdin(&["delete", "-f", "-", "--volumes", "--wait"], file).map(drop)
}

/// Checks that two projects with the same service names each reach their own services, and not the
/// other's.
fn check_isolation(cluster: &Cluster) -> Result<()> {
    let file = b"services:
  db: {image: 'app:1', environment: {NAME: $COMPOSE_PROJECT_NAME}}
  web: {image: 'app:1', environment: {NAME: web, CALLS: 'http://db http://db.left http://db.right'}}";
    cluster.ctl_with_stdin(&["apply", "-f", "-", "-p", "left", "--wait"], file)?;
    cluster.ctl_with_stdin(&["apply", "-f", "-", "-n", "right", "--wait"], file)?;

    for (task, wanted) in
        [("web-0.left", "web(left left -)"), ("web-0.right", "web(right - right)")]
    {
        wait::until_ok(wanted, WAIT_TIMEOUT, || {
            let answer = cluster.ctl(&["exec", task, "--", "wget", "-qO-", "http://127.0.0.1"])?;
            ensure!(answer.trim() == wanted, "{task} responded with {answer:?}");
            Ok(())
        })?;
    }

    for (flags, warns) in [("--dry-run", true), ("--dry-run --prune", false)] {
        let arguments: Vec<_> =
            ["apply", "-f", "-", "-p", "left"].into_iter().chain(flags.split(' ')).collect();
        let done = cluster.ctl_output(&arguments, b"services: {db: {image: 'app:1'}}")?;
        let stderr = String::from_utf8_lossy(&done.stderr);
        ensure!(done.status.success(), "{stderr}");
        ensure!(stderr.contains("orphaned workload/web.left") == warns, "{flags}: {stderr}");
    }

    Ok(())
}

/// Checks that `diff` compares with the running workload, although joining two services in one task
/// would delete it first.
fn check_diff_of_joined_services(cluster: &Cluster) -> Result<()> {
    let project = |shared: &str| {
        format!(
            "name: joined
services:
  db: {{image: 'app:1', volumes: ['rows:/rows', {shared}]}}
  web: {{image: 'app:1', volumes: ['files:/files']}}
volumes: {{rows: , files: }}"
        )
    };
    cluster.ctl_with_stdin(&["apply", "-f", "-", "--wait"], project("").as_bytes())?;

    let output = cluster.ctl_output(&["diff", "-f", "-"], project("'files:/files'").as_bytes())?;
    let diff = String::from_utf8_lossy(&output.stdout);
    ensure!(diff.contains("\n+  - name: ") && !diff.contains("@@ -0,0"), "{output:?}");
    Ok(())
}

/// Checks that a project creates its namespace, but never changes it or deletes what the user put
/// there.
fn check_namespace_lifecycle(user: &ComposeUser<'_>) -> Result<()> {
    let path = user.scratch.join("kept.yaml");
    std::fs::write(
        &path,
        "{name: kept, services: {a: {image: 'app:1', stop_signal: SIGKILL, volumes: ['v:/v']}}, \
         volumes: {v: {}}}",
    )?;

    let run = |verb: &str| user.run(&format!("{verb} -f {}", path.display()));
    let exists = || user.run("get namespace kept").is_ok();
    ensure!(run("apply --dry-run")?.contains("namespace/kept created") && !exists());
    run("apply --wait")?;
    user.run("-n kept secret create own --from-literal a=b")?;
    run("delete --volumes --wait")?;
    user.run("-n kept delete secret own").context("the user's secret was deleted")?;
    run("apply --wait")?;
    run("delete --wait")?;
    ensure!(exists(), "the namespace of a volume was deleted");
    ensure!(
        run("delete --volumes --wait")?.contains("volume/a-0.kept/v deleted"),
        "a kept volume remains"
    );
    ensure!(!exists(), "an empty namespace remains");

    user.run("namespace create kept --disk 77Gi")?;
    run("apply --wait")?;
    run("delete --volumes --wait")?;
    ensure!(
        user.run("get namespace kept -o yaml")?.contains("77Gi"),
        "the user's quota was overwritten"
    );

    Ok(())
}

/// Runs `clusterctl` in the projects' directory, with buildah's image storage in `scratch`.
struct ComposeUser<'a> {
    cluster: &'a Cluster,
    scratch: &'a Path,
}

impl ComposeUser<'_> {
    /// Builds the images and creates the resources that the projects declare as `external`.
    fn prepare(&self) -> Result<()> {
        let here = self.scratch.display();
        let storage = format!(
            "[storage]\ndriver = 'vfs'\ngraphroot = '{here}/graph'\nrunroot = '{here}/run'\n"
        );
        std::fs::write(self.scratch.join("storage.conf"), storage)?;
        for image in ["busybox", "redis", "postgres"] {
            self.cluster.import(image)?;
        }

        self.run("image build -t app:1 app")?;
        self.run("namespace create authelia")?;
        self.run("-n authelia secret create smtp-login --from-literal smtp_login=postman")?;

        self.run("run -d --name mailer -e NAME=mailer app:1").map(drop)
    }

    fn run(&self, line: &str) -> Result<String> {
        let mut command = self.cluster.command(&line.split(' ').collect::<Vec<_>>())?;
        command.current_dir(repository().join("tests/e2e/compose"));
        let output =
            command.env("CONTAINERS_STORAGE_CONF", self.scratch.join("storage.conf")).output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Fetches the page at `port` of the first node from outside the cluster, and returns its last
    /// line.
    fn http_get(&self, port: u16) -> Result<String> {
        let script = format!(
            "exec 3<>/dev/tcp/10.77.0.11/{port} && printf 'GET / HTTP/1.0\\r\\n\\r\\n' >&3 && tail -1 <&3"
        );
        self.cluster.ctl(&["local", "exec", "client", "timeout", "20", "bash", "-c", &script])
    }

    fn wait_for_response(&self, port: u16, wanted: &str) -> Result<()> {
        wait::until_ok(wanted, WAIT_TIMEOUT, || {
            let answer = self.http_get(port)?;
            ensure!(answer.trim() == wanted, "port {port} responded with {answer:?}");
            Ok(())
        })
    }
}
