//! Servers that keep connections open: nginx, Java, Node.js and CPython.

use anyhow::{Context, Result, ensure};
use dray_e2e::stage::{PLAIN, Program, perform};

/// Returns a script that runs wrk until `/tmp/stop` exists, then interrupts it and prints its report.
fn wrk(connections: u32, url: &str) -> String {
    format!(
        "wrk -t 1 -c {connections} -d 3600s --timeout 60s --latency {url} >/tmp/wrk 2>&1 & p=$!
        while [ ! -e /tmp/stop ]; do sleep 0.2; done; kill -INT $p; wait $p; cat /tmp/wrk"
    )
}

/// Returns the number of completed requests in wrk's report. Fails on socket errors or non-2xx responses.
fn answered(said: &str) -> Result<u64> {
    ensure!(!said.contains("Socket errors") && !said.contains("Non-2xx"), "{said}");
    let line = said.lines().find(|line| line.contains(" requests in "));
    let count = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    count.with_context(|| format!("wrk: {said}"))
}

/// Parses the number that follows `word` in `text`.
fn figure(text: &str, word: &str) -> Result<u64> {
    let found = text
        .split_once(&format!("{word} "))
        .and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
    found.with_context(|| format!("no number after {word} in {text:?}"))
}

/// Checks that the server counted every request that wrk completed, plus at most one per connection and two
/// extra.
fn same_count(said: &str, served: u64, connections: u64) -> Result<()> {
    let answered = answered(said)?;
    println!("{answered} responses; {}", said.lines().filter(|line| line.contains("99%")).collect::<String>());
    ensure!(
        (answered..=answered + connections + 2).contains(&served),
        "the server counted {served} requests, but wrk completed {answered}"
    );
    Ok(())
}

const NGINX: Program<'_> = Program {
    name: "nginx",
    image: "nginx",
    command: &[],
    args: &[],
    memory: "128Mi",
    client: "nginx",
    ..PLAIN
};

#[test]
fn nginx_with_keep_alive() -> Result<()> {
    perform(NGINX, |stage| {
        let url = format!("http://{}:80", stage.ip()?);
        stage.answers(&format!("wget -q -O /dev/null {url}/"))?;
        let said = stage.moved_under(&wrk(100, &format!("{url}/large.txt")))?;
        let status = stage.run(&format!("wget -q -O - {url}/status"))?;
        // nginx's status page has the line `server accepts handled requests`, followed by the numbers.
        let numbers: Vec<u64> = status.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let [_, accepted, handled, requests, ..] = numbers[..] else { anyhow::bail!("{status}") };
        // Expect wrk's 100 connections, its one probe of the address, and one per wget.
        ensure!(accepted == handled && accepted <= 103, "clients had to reconnect: {status}");
        same_count(&said, requests, 100)
    })
}

const JAVA: Program<'_> = Program {
    name: "java",
    image: "openjdk",
    command: &["/bin/sh", "-c"],
    args: &[
        "printf %s \"$0\" >/tmp/Heap.java; exec java -Xms1g -Xmx1g -XX:+AlwaysPreTouch /tmp/Heap.java",
        include_str!("served/Heap.java"),
    ],
    memory: "1600Mi",
    client: "nginx",
    ..PLAIN
};

#[test]
fn a_java_server_with_a_heap_of_1_gib() -> Result<()> {
    perform(JAVA, |stage| {
        let url = format!("http://{}:8080", stage.ip()?);
        stage.answers(&format!("wget -q -O /dev/null {url}/check"))?;
        let said = stage.moved_under(&wrk(50, &format!("{url}/")))?;
        let status = stage.run(&format!("wget -q -O - {url}/check"))?;
        ensure!(figure(&status, "wrong")? == 0, "{status}");
        same_count(&said, figure(&status, "requests")?, 50)
    })
}

const NODE: Program<'_> = Program {
    name: "nodejs",
    image: "nodejs",
    command: &["/usr/bin/node", "-e"],
    args: &[include_str!("served/echo.js")],
    memory: "256Mi",
    client: "nodejs",
    ..PLAIN
};

#[test]
fn a_node_server_with_websockets() -> Result<()> {
    perform(NODE, |stage| {
        let ip = stage.ip()?;
        stage.answers(&format!("nc {ip} 8080 </dev/null"))?;
        let talk = include_str!("served/talk.js").replace('\'', "\"");
        let said = stage.moved_under(&format!("node -e '{talk}' {ip}"))?;
        println!("{said}");
        ensure!(said.starts_with("200 open") && said.contains(" 0 errors"), "{said}");
        Ok(())
    })
}

const PYTHON: Program<'_> = Program {
    name: "python",
    image: "python",
    command: &["/usr/bin/python3", "-c"],
    args: &[include_str!("served/threads.py")],
    memory: "256Mi",
    client: "nginx",
    ..PLAIN
};

#[test]
fn a_cpython_program_with_200_threads() -> Result<()> {
    perform(PYTHON, |stage| {
        let url = format!("http://{}:8080/", stage.ip()?);
        stage.answers(&format!("wget -q -O /dev/null {url}"))?;
        let before = figure(&stage.run(&format!("wget -q -O - {url}"))?, "requests")?;
        let said = stage.moved_under(&wrk(16, &url))?;
        let status = stage.run(&format!("wget -q -O - {url}"))?;
        ensure!(status.starts_with("threads 200 ") && status.trim().ends_with("wrong 0"), "{status}");
        ensure!(figure(&status, "spread")? <= 1, "{status}");
        same_count(&said, figure(&status, "requests")? - before, 16)
    })
}
