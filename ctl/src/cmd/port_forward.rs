//! `port-forward`: forwards local ports to a task or workload.

use std::net::IpAddr;
use std::process::ExitCode;
use std::rc::Rc;
use std::str::FromStr;

use anyhow::Context as _;
use dray_client::Client;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{LocalSet, spawn_local};
use tonic::Code;

use crate::object::{self, ObjectKind, TaskOrWorkload};
use crate::output::Printer;
use crate::stream::forward::{Tunnel, accept};

const EXAMPLES: &str = "\
Examples:
  # Forward local port 8080 to port 80 of a ready task of the workload shop
  clusterctl port-forward shop 8080:80

  # Forward local port 6379 to the same port of a task
  clusterctl port-forward redis-0 6379

  # Listen on all addresses, so that other machines can connect
  clusterctl port-forward shop 80 443 --address 0.0.0.0

Each new connection goes to a ready task. Open connections survive a migration of the task. Press
Ctrl-C to stop forwarding.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Task or workload name
    #[arg(value_name = "TASK|WORKLOAD")]
    target: String,
    /// Ports to forward, as PORT or LOCAL:PORT
    #[arg(required = true, value_name = "PORT")]
    ports: Vec<PortMapping>,
    /// Local address to listen on
    #[arg(long, default_value = "127.0.0.1")]
    address: IpAddr,
}

/// A local port and the task port that it is forwarded to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PortMapping {
    local: u16,
    remote: u16,
}

impl FromStr for PortMapping {
    type Err = String;
    fn from_str(text: &str) -> Result<PortMapping, String> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        Ok(PortMapping { local: parse_port(local)?, remote: parse_port(remote)? })
    }
}

fn parse_port(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(0) | Err(_) => {
            Err(format!("invalid port {text:?}: expected PORT or LOCAL:PORT, each from 1 to 65535"))
        }
        Ok(port) => Ok(port),
    }
}

/// Runs `clusterctl port-forward` until Ctrl-C.
pub(crate) async fn run(
    args: &Args,
    client: Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let target = TaskOrWorkload::parse(&args.target)?.name().to_owned();
    let client = Rc::new(client);
    check_target_exists(&client, &target).await?;

    let connections = LocalSet::new();
    let address = args.address;
    for &PortMapping { local, remote } in &args.ports {
        let listener = TcpListener::bind((address, local)).await.with_context(|| {
            // Flipping the lowest bit suggests an adjacent port, and can't overflow.
            let neighbor = local ^ 1;
            format!(
                "failed to listen on port {local} of {address}; try another local port, such as \
                 {neighbor}:{remote}"
            )
        })?;
        out.line(format!("Forwarding from {address}:{local} -> {target}:{remote}"))?;

        connections.spawn_local(serve(listener, client.clone(), target.clone(), remote));
    }

    // Exiting the process closes all connections.
    connections.run_until(tokio::signal::ctrl_c()).await?;
    Ok(ExitCode::SUCCESS)
}

/// Checks that the task or workload to forward to exists, so that a typo fails at startup rather
/// than on the first connection.
async fn check_target_exists(client: &Client, to: &str) -> anyhow::Result<()> {
    for kind in [ObjectKind::Workload, ObjectKind::Task] {
        match object::get(client, kind, to).await {
            Ok(_) => return Ok(()),
            // The name doesn't exist, or isn't valid, for this kind.
            Err(error) if matches!(error.code(), Some(Code::NotFound | Code::InvalidArgument)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    anyhow::bail!("workload or task {to} not found")
}

async fn serve(listener: TcpListener, client: Rc<Client>, to: String, port: u16) {
    loop {
        let stream = accept(&listener).await;
        let client = client.clone();
        let to = to.clone();
        spawn_local(async move {
            if let Err(error) = forward(&client, &to, port, stream).await {
                eprintln!("{error:#}");
            }
        });
    }
}

async fn forward(client: &Client, to: &str, port: u16, stream: TcpStream) -> anyhow::Result<()> {
    let tunnel = Tunnel::open(client, to, port).await;
    let tunnel = tunnel.with_context(|| format!("failed to connect to port {port} of {to}"))?;
    let relayed = tunnel.relay(stream).await;
    relayed.with_context(|| format!("lost the connection to port {port} of {to}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_port_mappings() {
        let pair = |text: &str| text.parse::<PortMapping>().map(|pair| (pair.local, pair.remote));
        assert_eq!((pair("80"), pair("8080:80")), (Ok((80, 80)), Ok((8080, 80))));
        for wrong in ["", "0", "80:", ":80", "70000", "a:b", "1:2:3"] {
            assert!(pair(wrong).is_err(), "{wrong}");
        }
    }
}
