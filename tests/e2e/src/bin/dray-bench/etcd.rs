//! Baseline for the schedulers: a three-member etcd cluster on this machine. As with the
//! schedulers, a write is durable on two members before it is acknowledged.

use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dray_e2e::wait;
use dray_pki::authority::{CERTIFICATE_LIFETIME, CertificateSubject, ClusterKey};
use dray_pki::tls::{CertificateFiles, Peer};

use crate::report::BaselineSamples;

/// Number of individual writes to time.
const WRITES: usize = 15;
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// A three-member etcd cluster and its data. Dropping it kills the members.
pub(crate) struct EtcdCluster {
    dir: tempfile::TempDir,
    processes: Vec<Child>,
    /// The members' client URLs.
    endpoints: Vec<String>,
    has_tls: bool,
}

/// etcd's write latency and throughput. Empty if etcd can't run on this machine.
#[derive(Debug, Default)]
pub(crate) struct EtcdWrites {
    latencies_ms: Vec<f64>,
    per_s: Vec<f64>,
}

impl EtcdWrites {
    /// Benchmarks etcd. On failure, prints the error and returns empty results.
    pub(crate) fn measure() -> EtcdWrites {
        measure().unwrap_or_else(|error| {
            println!("skipping the etcd baseline: {error:#}");
            EtcdWrites::default()
        })
    }

    /// Latency of each `etcdctl put` in milliseconds, including process startup.
    pub(crate) fn latency(&self) -> BaselineSamples<'_> {
        BaselineSamples { name: "etcd", values: &self.latencies_ms }
    }

    /// Writes per second, as measured by `etcdctl check perf` with hundreds of clients.
    pub(crate) fn throughput(&self) -> BaselineSamples<'_> {
        BaselineSamples { name: "etcd", values: &self.per_s }
    }
}

fn measure() -> Result<EtcdWrites> {
    let members = EtcdCluster::start(false)?;
    let put = |number: usize| {
        let started = Instant::now();
        members.ctl(&["put", "probe", &number.to_string()])?;
        Ok(started.elapsed().as_secs_f64() * 1e3)
    };
    let latencies_ms = (1..=WRITES).map(put).collect::<Result<_>>()?;

    // Ignore the exit status: `check perf` fails below 8,000 writes/s.
    let output = members.command(&["check", "perf", "--load", "l"]).output()?;
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    let per_s =
        output.split(" writes/s").next().and_then(|before| before.rsplit(' ').next()?.parse().ok());
    let per_s =
        per_s.with_context(|| format!("unexpected output from etcdctl check perf: {output:?}"))?;
    Ok(EtcdWrites { latencies_ms, per_s: vec![per_s] })
}

impl EtcdCluster {
    /// Starts a cluster that uses mutual TLS for clients and between members, as the schedulers do.
    pub(crate) fn start_with_tls() -> Result<EtcdCluster> {
        EtcdCluster::start(true)
    }

    /// Returns the directory of the one certificate that members and clients use. It names a
    /// scheduler, so that Dray's connector accepts it.
    pub(crate) fn certificates(&self) -> PathBuf {
        self.dir.path().join("tls")
    }

    /// Returns each member's `HOST:PORT` for clients.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.endpoints.iter().filter_map(|url| Some(url.split_once("://")?.1.into())).collect()
    }

    fn start(has_tls: bool) -> Result<EtcdCluster> {
        let scheme = if has_tls { "https" } else { "http" };
        let dir = tempfile::tempdir()?;
        let free: Vec<TcpListener> =
            (0..6).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
        let address = |listener: &TcpListener| Ok(format!("{scheme}://{}", listener.local_addr()?));
        let addresses: Vec<String> = free.iter().map(address).collect::<Result<_>>()?;
        drop(free);

        let (peers, clients) = addresses.split_at(3);
        let all: Vec<String> =
            peers.iter().enumerate().map(|(number, peer)| format!("m{number}={peer}")).collect();
        let mut members =
            EtcdCluster { processes: Vec::new(), endpoints: clients.to_vec(), dir, has_tls };

        if has_tls {
            let mut holder = CertificateSubject::new(Peer::Scheduler(1), CERTIFICATE_LIFETIME);
            holder.addresses.push(Ipv4Addr::LOCALHOST.into());
            ClusterKey::generate()?
                .credentials(&holder)?
                .save(&CertificateFiles::in_dir(&members.certificates()))?;
        }

        for (number, (peer, client)) in peers.iter().zip(clients).enumerate() {
            let name = format!("m{number}");
            let mut command = Command::new("etcd");
            command.args([
                "--name",
                &name,
                "--initial-cluster",
                &all.join(","),
                "--log-level",
                "error",
            ]);

            command.arg("--data-dir").arg(members.dir.path().join(&name));
            command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
            command.args(members.tls_flags(["--trusted-ca-file", "--cert-file", "--key-file"]));

            command.args(members.tls_flags([
                "--peer-trusted-ca-file",
                "--peer-cert-file",
                "--peer-key-file",
            ]));
            if has_tls {
                command.args(["--client-cert-auth", "--peer-client-cert-auth"]);
            }

            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            members.processes.push(command.spawn().context("failed to start etcd")?);
        }

        wait::until_ok("etcd to elect a leader", ELECTION_TIMEOUT, || {
            members.ctl(&["endpoint", "health"])
        })?;

        Ok(members)
    }

    /// Returns the flags for the CA, the certificate and the key with their values, if the cluster
    /// uses TLS.
    fn tls_flags(&self, flags: [&str; 3]) -> Vec<String> {
        let files =
            flags.into_iter().zip(["ca.pem", "cert.pem", "key.pem"]).filter(|_| self.has_tls);
        files
            .map(|(flag, file)| format!("{flag}={}", self.certificates().join(file).display()))
            .collect()
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--endpoints", &self.endpoints.join(",")]);
        command.args(self.tls_flags(["--cacert", "--cert", "--key"])).args(arguments);
        command
    }

    fn ctl(&self, arguments: &[&str]) -> Result<()> {
        let output = self.command(arguments).output().context("failed to run etcdctl")?;
        ensure!(
            output.status.success(),
            "etcdctl: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(())
    }
}

impl Drop for EtcdCluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // The member may already have exited.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
