//! Scrapes a daemon as a standard client does.

use std::process::Command;

use anyhow::{Result, ensure};

use super::Cluster;

impl Cluster {
    /// Gets `/metrics` with curl, which verifies the server. An empty token is not sent.
    pub fn scrape(&self, daemon: &str, token: &str) -> Result<String> {
        let name = if daemon.starts_with("node") { "dray-node" } else { "dray" };
        let mut curl = Command::new("nsenter");
        curl.arg(format!("--net={}", self.netns("client")?.display()));
        curl.args(["curl", "--silent", "--show-error", "--fail", "--cacert"])
            .arg(self.dir().join("admin/ca.pem"));
        curl.arg("--connect-to").arg(format!("::{}", self.member(daemon)?.listen()));
        curl.args((!token.is_empty()).then_some(["--oauth2-bearer", token]).into_iter().flatten());

        let output = curl.arg(format!("https://{name}/metrics")).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }
}
