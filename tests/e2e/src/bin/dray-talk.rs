//! Echo server and client for network tests. The client uses many connections at once and reports
//! errors on any of them.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use dray_e2e::speed::{benchmark_dns, speed};
use dray_e2e::talk::{ConnectionMode, run_client, serve};

/// Echo server and client for testing and measuring the network
#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a TCP and UDP echo server
    Serve {
        /// Port to listen on
        port: u16,
    },
    /// Open connections, repeatedly send numbers over each, verify the echoes, and print the
    /// results as JSON
    Call {
        /// Server to connect to: NAME:PORT or ADDRESS:PORT
        to: String,
        /// Number of concurrent connections
        #[arg(long, default_value_t = 1)]
        connections: usize,
        /// How long to run, in seconds
        #[arg(long, default_value_t = 10)]
        seconds: u64,
        /// Use UDP instead of TCP
        #[arg(long, conflicts_with = "reconnect")]
        udp: bool,
        /// Open a new connection for each number, sequentially
        #[arg(long)]
        reconnect: bool,
    },
    /// Measure the connection rate and the throughput of one connection
    Speed {
        /// Server to connect to: NAME:PORT or ADDRESS:PORT
        to: String,
        /// How long to measure, in seconds
        #[arg(long, default_value_t = 10)]
        seconds: u64,
    },
    /// Query a DNS server for a name, and print the latency
    Ask {
        /// Address of the DNS server
        server: SocketAddr,
        /// Name to resolve
        name: String,
        /// How long to repeat the query, in seconds
        #[arg(long, default_value_t = 0)]
        seconds: u64,
    },
}

fn main() -> Result<()> {
    match Arguments::parse().command {
        Command::Serve { port } => serve(port),
        Command::Call { to, connections, seconds, udp, reconnect } => {
            let how = match (udp, reconnect) {
                (true, _) => ConnectionMode::Datagrams,
                (false, true) => ConnectionMode::PerRequest,
                (false, false) => ConnectionMode::Persistent(connections),
            };
            let results = run_client(&to, how, Duration::from_secs(seconds))?;
            println!(
                "{}",
                serde_json::to_string(&results).context("failed to serialize the results")?
            );
            ensure!(results.errors.is_empty(), "{}", results.errors.join("; "));

            Ok(())
        }
        Command::Speed { to, seconds } => {
            println!("{}", serde_json::to_string(&speed(&to, Duration::from_secs(seconds))?)?);
            Ok(())
        }
        Command::Ask { server, name, seconds } => {
            println!(
                "{}",
                serde_json::to_string(&benchmark_dns(
                    server,
                    &name,
                    Duration::from_secs(seconds)
                )?)?
            );
            Ok(())
        }
    }
}
