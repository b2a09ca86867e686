//! Benchmarks the ingress against the same Caddy without Dray. Proxy and backend share a node in
//! both cases.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dray_e2e::background::Background;
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster};
use dray_e2e::{shop, wait};
use serde_json::json;

use crate::report::{BaselineSamples, BenchReport, median};

const SIZE: ClusterSize = ClusterSize { schedulers: 1, nodes: 1 };
const ROUNDS: usize = 7;
const HOST: &str = "shop.localhost";
const BACKEND: [&str; 6] = ["caddy", "respond", "--listen", ":8000", "--body", "hello"];
const PLAIN_PROXY: &str =
    "{\nadmin off\nskip_install_trust\n}\nshop.localhost {\nreverse_proxy 127.0.0.1:8000\n}\n";
/// Each metric, and the flags of h2load for it.
const CASES: [(&str, &str); 3] =
    [("http1", "--h1 -c16 -n8000"), ("http2", "-c4 -m8 -n8000"), ("connects", "--h1 -c500 -n500")];

pub(crate) fn measure(report: &mut BenchReport) -> Result<()> {
    with_cluster("bench", SIZE, |cluster| {
        cluster.enable_ingress(&[])?;
        let template = json!({ "containers": [{ "image": "caddy:2", "command": BACKEND }] });
        let spec = json!({ "ingress": [{ "host": HOST, "port": 8000 }], "template": template });
        cluster.apply(&json!({ "apiVersion": "dray/v1", "kind": "Workload", "metadata": { "name": "shop" }, "spec": spec }).to_string())?;
        cluster.wait_for_host(HOST)?;

        let dir = cluster.dir().display();
        let node = cluster.member("node-1")?.underlay().to_string();
        let data = format!("XDG_DATA_HOME={dir}");
        let config = format!("XDG_CONFIG_HOME={dir}");
        let file = format!("{dir}/Caddyfile");
        std::fs::write(&file, PLAIN_PROXY)?;

        let start = |command: &[&str]| {
            let words = [&["local", "exec", "node-1", "env", &data, &config], command].concat();
            Background::spawn(&cluster.command(&words)?, Stdio::null())
        };
        let _plain = [start(&BACKEND)?, start(&["caddy", "run", "--config", &file])?];
        wait::until_ok("plain Caddy to serve", Duration::from_secs(30), || {
            rate(cluster, &node, "-n1").map(drop)
        })?;

        for (name, flags) in CASES {
            let round =
                |_| Ok((rate(cluster, shop::ADDRESS, flags)?, rate(cluster, &node, flags)?));
            let (ours, theirs): (Vec<f64>, Vec<f64>) =
                (0..ROUNDS).map(round).collect::<Result<_>>()?;
            let plain = BaselineSamples { name: "Caddy without Dray", values: &theirs };
            report.add_compared(&format!("ingress.{name}"), "1/s", median(&ours), &[plain]);
        }

        Ok(())
    })
}

/// Returns the requests per second that h2load gets from an address.
fn rate(cluster: &Cluster, address: &str, flags: &str) -> Result<f64> {
    let command =
        format!("local exec client h2load {flags} --connect-to={address}:443 https://{HOST}/");
    let text = cluster.ctl(&command.split(' ').collect::<Vec<_>>())?;
    ensure!(text.contains(" 0 failed, 0 errored"), "{text}");
    let rate =
        text.split(" req/s").next().and_then(|before| before.rsplit(' ').next()?.parse().ok());
    rate.with_context(|| text)
}
