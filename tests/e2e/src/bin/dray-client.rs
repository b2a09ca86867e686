//! Test client that increments a Redis counter over one connection and prints its statistics as
//! JSON.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Parser;
use dray_e2e::client::{CounterClient, CounterConfig, REQUEST_INTERVAL};

/// Increment a counter over one TCP connection, check each reply, and print statistics
#[derive(Debug, Parser)]
struct Arguments {
    /// Address of the Redis server
    address: SocketAddr,
    /// How long to run, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Redis key of the counter
    #[arg(long, default_value = "counter")]
    key: String,
    /// Connect from this network namespace (a file such as /run/netns/NAME)
    #[arg(long, value_name = "FILE")]
    netns: Option<PathBuf>,
}

fn main() -> Result<()> {
    let Arguments { address, seconds, key, netns } = Arguments::parse();
    let limit = Duration::from_secs(seconds);
    let counting = CounterClient::start(CounterConfig {
        netns,
        address,
        key,
        interval: REQUEST_INTERVAL,
        limit,
    })?;
    while !counting.is_finished() {
        std::thread::sleep(Duration::from_millis(50));
    }

    let tally = counting.stop();
    println!("{}", serde_json::to_string_pretty(&tally)?);
    ensure!(tally.errors.is_empty(), "{}", tally.errors.join("; "));

    Ok(())
}
