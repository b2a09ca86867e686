//! A web application behind the ingress, and clients that notice every failed request and broken
//! connection.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::outside::Script;
use crate::wait;

/// The ingress's floating IP.
pub const ADDRESS: &str = "10.77.0.150";
/// The task that runs Caddy.
pub const INGRESS_TASK: &str = "ingress-0.dray-system";
/// The clients, as a Python script.
pub const CLIENTS: &str = include_str!("shop/clients.py");

/// What the clients have seen.
#[derive(Debug, Deserialize)]
pub struct Traffic {
    /// Successful HTTPS requests.
    pub requests: u64,
    /// Successful exchanges over WebSockets.
    pub messages: u64,
    /// The longest wait for a response.
    pub longest_ms: u64,
    failures: Vec<String>,
}

impl Traffic {
    /// Parses the clients' report, and fails if they have seen a failure.
    pub fn check(report: &str) -> Result<Traffic> {
        let traffic: Traffic = serde_json::from_str(report).with_context(|| report.to_owned())?;
        ensure!(
            traffic.failures.is_empty() && traffic.requests + traffic.messages > 0,
            "{traffic:?}"
        );
        Ok(traffic)
    }
}

/// Returns the manifest of a pool on the /24 network of its addresses.
#[must_use]
pub fn pool(addresses: &str) -> String {
    let net = addresses.split('.').take(3).collect::<Vec<_>>().join(".");
    format!(
        "{{apiVersion: dray/v1, kind: IpPool, metadata: {{name: lan}}, spec: {{network: \
         {net}.0/24, addresses: [{addresses}]}}}}"
    )
}

/// Returns the application's manifest. Its pages are `NAME PATH CLIENT`.
#[must_use]
pub fn manifest(name: &str, replicas: u32, routes: &Value) -> String {
    let container = json!({
        "image": "python:3.11", "command": ["/usr/bin/python3", "-c", include_str!("shop/server.py")],
        "env": [{ "name": "NAME", "value": name }],
        "readinessProbe": { "tcp": { "port": 8000 } },
    });

    let spec = json!({
        "replicas": replicas, "ingress": routes, "allowFrom": [], "update": { "minReady": "0s" },
        "template": { "containers": [container] },
    });
    json!({ "apiVersion": "dray/v1", "kind": "Workload", "metadata": { "name": name }, "spec": spec })
        .to_string()
}

impl Cluster {
    /// Creates a pool, and starts the ingress on [`ADDRESS`].
    pub fn enable_ingress(&self, flags: &[&str]) -> Result<()> {
        for image in ["caddy", "python"] {
            self.import(image)?;
        }
        self.apply(&pool("10.77.0.150-10.77.0.159"))?;
        self.ctl(&[&["ingress", "enable", "--timeout", "90s"], flags].concat()).map(drop)
    }

    /// Waits until the ingress serves a host's current routes.
    pub fn wait_for_host(&self, host: &str) -> Result<()> {
        wait::until_ok(&format!("the ingress to serve {host}"), Duration::from_secs(90), || {
            let row = self.ctl(&["get", "ingress", host, "--no-headers"])?;
            ensure!(row.split_whitespace().nth(1) == Some("Ready"), "{row}");
            Ok(())
        })
    }

    /// Saves the root certificate of the ingress's internal CA, and returns its path.
    pub fn ingress_ca(&self) -> Result<PathBuf> {
        let path = self.dir().join("ingress-ca.pem");
        std::fs::write(&path, self.ctl(&["ingress", "ca"])?)?;
        Ok(path)
    }

    /// Starts the clients with a number of WebSockets and of workers, which send at least
    /// `requests` requests.
    pub fn start_clients(
        &self,
        host: &str,
        [websockets, workers, requests]: [u32; 3],
    ) -> Result<Script> {
        let [ca, websockets, workers, requests] = [
            self.ctl(&["ingress", "ca"])?,
            websockets.to_string(),
            workers.to_string(),
            requests.to_string(),
        ];
        self.start_script(CLIENTS, &[ADDRESS, host, &ca, &websockets, &workers, &requests])
    }
}
