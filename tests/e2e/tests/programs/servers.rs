//! Servers that keep connections open: nginx, Caddy, Java, Node.js, CPython, gunicorn and Jupyter.

use anyhow::{Context, Result, ensure};
use dray_e2e::app_fixture::{AppSpec, DEFAULT_APP, with_app};

use crate::python;

/// Returns a script that runs wrk until `/tmp/stop` exists, then interrupts it and prints its
/// report.
fn wrk(connections: u32, url: &str) -> String {
    format!(
        "wrk -t 1 -c {connections} -d 3600s --timeout 60s --latency {url} >/tmp/wrk 2>&1 & p=$!
        while [ ! -e /tmp/stop ]; do sleep 0.2; done; kill -INT $p; wait $p; cat /tmp/wrk"
    )
}

/// Returns the number of completed requests in wrk's report. Fails on socket errors or non-2xx
/// responses.
fn completed_requests(report: &str) -> Result<u64> {
    ensure!(!report.contains("Socket errors") && !report.contains("Non-2xx"), "{report}");
    let line = report.lines().find(|line| line.contains(" requests in "));
    let count = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    count.with_context(|| format!("wrk: {report}"))
}

/// Parses the number that follows `word` in `text`.
fn number_after(text: &str, word: &str) -> Result<u64> {
    let found = text
        .split_once(&format!("{word} "))
        .and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
    found.with_context(|| format!("no number after {word} in {text:?}"))
}

/// Checks that the server counted every request that wrk completed, plus at most one per connection
/// and two extra.
fn check_request_counts(report: &str, served: u64, connections: u64) -> Result<()> {
    let answered = completed_requests(report)?;
    println!(
        "{answered} responses; {}",
        report.lines().filter(|line| line.contains("99%")).collect::<String>()
    );
    ensure!(
        (answered..=answered + connections + 2).contains(&served),
        "the server counted {served} requests, but wrk completed {answered}"
    );
    Ok(())
}

const NGINX: AppSpec<'_> = AppSpec {
    name: "nginx",
    image: "nginx",
    command: &[],
    args: &[],
    memory: "128Mi",
    client: "nginx",
    ..DEFAULT_APP
};

#[test]
fn nginx_with_keep_alive() -> Result<()> {
    with_app(NGINX, |stage| {
        let url = format!("http://{}:80", stage.ip()?);
        stage.run_until_ok(&format!("wget -q -O /dev/null {url}/"))?;
        let report = stage.migrate_under_load(&wrk(100, &format!("{url}/large.txt")))?;
        stage.expect_pre_restore()?;

        let status = stage.run(&format!("wget -q -O - {url}/status"))?;
        // nginx's status page has the line `server accepts handled requests`, followed by the
        // numbers.
        let numbers: Vec<u64> =
            status.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let [_, accepted, handled, requests, ..] = numbers[..] else { anyhow::bail!("{status}") };

        // Expect wrk's 100 connections, its one probe of the address, and one per wget.
        ensure!(accepted == handled && accepted <= 103, "clients had to reconnect: {status}");
        check_request_counts(&report, requests, 100)
    })
}

const JAVA: AppSpec<'_> = AppSpec {
    name: "java",
    image: "openjdk",
    command: &["/bin/sh", "-c"],
    args: &[
        "printf %s \"$0\" >/tmp/Heap.java; exec java -Xms1g -Xmx1g -XX:+AlwaysPreTouch \
         /tmp/Heap.java",
        include_str!("served/Heap.java"),
    ],
    memory: "1600Mi",
    client: "nginx",
    ..DEFAULT_APP
};

#[test]
fn java_with_1_gib_heap() -> Result<()> {
    serve_and_check(JAVA)
}

#[test]
fn java_25_with_g1() -> Result<()> {
    java_25("java-g1", "G1")
}

/// ZGC's heap is a memfd that is mapped in pieces.
#[test]
fn java_25_with_zgc() -> Result<()> {
    java_25("java-zgc", "Z")
}

fn java_25(name: &str, collector: &str) -> Result<()> {
    let start =
        JAVA.args[0].replace("-Xms1g -Xmx1g", &format!("-Xms2g -Xmx2g -XX:+Use{collector}GC"));
    serve_and_check(AppSpec {
        name,
        image: "openjdk25",
        args: &[&start, JAVA.args[1]],
        memory: "2700Mi",
        ..JAVA
    })
}

#[test]
fn nodejs_26_with_worker_threads() -> Result<()> {
    let command = &["node", "-e", include_str!("served/sums.js")];
    serve_and_check(AppSpec {
        name: "nodejs26",
        image: "nodejs26",
        command,
        args: &[],
        memory: "1Gi",
        ..JAVA
    })
}

/// Migrates a server that counts its requests, and checks its memory on `/check`.
fn serve_and_check(server: AppSpec<'_>) -> Result<()> {
    with_app(server, |stage| {
        let url = format!("http://{}:8080", stage.ip()?);
        stage.run_until_ok(&format!("wget -q -O /dev/null {url}/check"))?;
        let report = stage.migrate_under_load(&wrk(50, &format!("{url}/")))?;
        let status = stage.run(&format!("wget -q -O - {url}/check"))?;
        ensure!(number_after(&status, "wrong")? == 0, "{status}");
        check_request_counts(&report, number_after(&status, "requests")?, 50)
    })
}

/// The workers share the application's data with the master since their fork.
#[test]
fn gunicorn_with_preload() -> Result<()> {
    let start = "printf %s \"$0\" >app.py; exec python3 -m gunicorn --preload --workers 4 \
                 --threads 2 --keep-alive 600 --timeout 600 --bind :8080 app";
    let args = &[start, include_str!("served/preloaded.py")];

    with_app(
        AppSpec { name: "gunicorn", image: "gunicorn", args, memory: "512Mi", ..JAVA },
        |stage| {
            let url = format!("http://{}:8080", stage.ip()?);
            stage.run_until_ok(&format!("wget -q -O - {url}/check | grep 'forks 4'"))?;

            let report = stage.migrate_under_load(&wrk(16, &format!("{url}/")))?;

            let status = stage.run(&format!("wget -q -O - {url}/check"))?;
            ensure!(status.ends_with("wrong 0 forks 4"), "{status}");
            check_request_counts(&report, number_after(&status, "requests")?, 16)
        },
    )
}

/// Caddy is written in Go.
#[test]
fn caddy_with_keep_alive() -> Result<()> {
    let start = r"printf '{\nmetrics\n}\n:8080 {\nmetrics /metrics\nrespond /hello hello 202\n}' >Caddyfile; exec caddy run";
    with_app(
        AppSpec { name: "caddy", image: "caddy", command: &["/bin/sh", "-c", start], ..NGINX },
        |stage| {
            let url = format!("http://{}:8080", stage.ip()?);
            stage.run_until_ok(&format!("wget -q -O /dev/null {url}/metrics"))?;
            let report = stage.migrate_under_load(&wrk(100, &format!("{url}/hello")))?;
            let served = stage.run(&format!(
                "wget -q -O - {url}/metrics | grep 'request_duration_seconds_count.code=.202'"
            ))?;
            check_request_counts(&report, number_after(&served, "}")?, 100)
        },
    )
}

/// IPython keeps an SQLite database in the writable layer.
#[test]
fn jupyter_in_mid_computation() -> Result<()> {
    let command = &["jupyter", "server", "--ip=0.0.0.0", "--IdentityProvider.token=secret"];
    let jupyter =
        AppSpec { name: "jupyter", image: "jupyter", command, client: "jupyter", ..DEFAULT_APP };
    with_app(jupyter, |stage| {
        let ip = stage.ip()?;
        stage.run_until_ok(&format!("wget -q -O /dev/null http://{ip}:8888/api"))?;
        println!("{}", stage.migrate_under_load(&python(include_str!("served/notebook.py"), ip))?);
        Ok(())
    })
}

/// Dask starts its workers with `multiprocessing`'s `spawn`, which uses named semaphores.
#[test]
fn dask_in_mid_computation() -> Result<()> {
    let script = "dask scheduler --no-dashboard & \
        exec dask worker 127.0.0.1:8786 --nworkers 2 --nthreads 1 --no-dashboard";
    let command = &["sh", "-c", script];
    let dask = AppSpec {
        name: "dask",
        image: "dask",
        command,
        memory: "1Gi",
        // Dask reads the request from its cgroup, and takes it for its limit.
        memory_request: "1Gi",
        client: "dask",
        budget: "1s",
        ..DEFAULT_APP
    };

    with_app(dask, |stage| {
        let ip = stage.ip()?;
        let wait = "import distributed, sys\ndistributed.Client(sys.argv[1] + ':8786').wait_for_workers(2, 30)\n";
        stage.run_until_ok(&python(wait, ip))?;

        println!("{}", stage.migrate_under_load(&python(include_str!("served/futures.py"), ip))?);
        Ok(())
    })
}

/// Chromium keeps a dozen SQLite databases in its profile. It listens only on loopback, so `nc`
/// forwards the port.
#[test]
fn chromium_with_a_running_page() -> Result<()> {
    let script = "nc -ll -p 9000 -e nc 127.0.0.1 9222 & exec chromium --headless --no-sandbox \
                  --disable-gpu --remote-debugging-port=9222 --user-data-dir=/data/profile";
    let command = &["sh", "-c", script];
    let chromium = AppSpec {
        name: "chromium",
        image: "chromium",
        command,
        memory: "1Gi",
        client: "chromium",
        budget: "1s",
        ..DEFAULT_APP
    };

    with_app(chromium, |stage| {
        let ip = stage.ip()?;
        stage.run_until_ok(&format!("wget -q -O /dev/null http://{ip}:9000/json"))?;
        println!("{}", stage.migrate_under_load(&python(include_str!("served/browser.py"), ip))?);
        let is_stored = "grep -q after-migrations /data/profile/Default/Cookies";
        stage
            .run_in_app(&format!("timeout 90 sh -c 'until {is_stored}; do sleep 1; done'"))
            .map(drop)
    })
}

/// HAProxy is the first process, and has changed its root directory. Its counter is in memory.
#[test]
fn haproxy_in_a_chroot() -> Result<()> {
    let script = "printf '%s\\n' global 'chroot /var/lib/haproxy' 'user haproxy' 'maxconn 200' 'stats socket /tmp/admin' \
        'frontend web' 'mode http' 'timeout client 1m' 'bind :8080' 'stick-table type integer size 1 store http_req_cnt' \
        'http-request track-sc0 int(1)' 'http-request return content-type text/plain lf-string %[sc0_http_req_cnt]' \
        >/tmp/haproxy.cfg; exec haproxy -f /tmp/haproxy.cfg";
    let command = &["sh", "-c", script];

    with_app(
        AppSpec { name: "haproxy", image: "haproxy", command, client: "python", ..DEFAULT_APP },
        |stage| {
            let ip = stage.ip()?;
            stage.run_until_ok(&format!("wget -q -O /dev/null http://{ip}:8080"))?;
            let client = include_str!("servers/haproxy_client.py");
            println!("{}", stage.migrate_under_load(&python(client, ip))?);

            Ok(())
        },
    )
}

const NODE: AppSpec<'_> = AppSpec {
    name: "nodejs",
    image: "nodejs",
    command: &["/usr/bin/node", "-e"],
    args: &[include_str!("served/echo.js")],
    memory: "256Mi",
    client: "nodejs",
    ..DEFAULT_APP
};

#[test]
fn nodejs_with_websockets() -> Result<()> {
    with_app(NODE, |stage| {
        let ip = stage.ip()?;
        stage.run_until_ok(&format!("nc {ip} 8080 </dev/null"))?;
        let talk = include_str!("served/talk.js").replace('\'', "\"");
        let report = stage.migrate_under_load(&format!("node -e '{talk}' {ip}"))?;
        println!("{report}");
        ensure!(report.starts_with("200 open") && report.contains(" 0 errors"), "{report}");
        Ok(())
    })
}

const PYTHON: AppSpec<'_> = AppSpec {
    name: "python",
    image: "python",
    command: &["/usr/bin/python3", "-c"],
    args: &[include_str!("served/threads.py")],
    memory: "256Mi",
    client: "nginx",
    ..DEFAULT_APP
};

#[test]
fn cpython_with_200_threads() -> Result<()> {
    with_app(PYTHON, |stage| {
        let url = format!("http://{}:8080/", stage.ip()?);
        stage.run_until_ok(&format!("wget -q -O /dev/null {url}"))?;
        let before = number_after(&stage.run(&format!("wget -q -O - {url}"))?, "requests")?;
        let report = stage.migrate_under_load(&wrk(16, &url))?;
        let status = stage.run(&format!("wget -q -O - {url}"))?;
        ensure!(
            status.starts_with("threads 200 ") && status.trim().ends_with("wrong 0"),
            "{status}"
        );
        ensure!(number_after(&status, "spread")? <= 1, "{status}");
        check_request_counts(&report, number_after(&status, "requests")? - before, 16)
    })
}
