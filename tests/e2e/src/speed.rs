//! Measures connection rate, single-connection throughput and DNS latency.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::libc::linger;
use nix::sys::socket::{setsockopt, sockopt};
use serde::{Deserialize, Serialize};

use crate::talk::REPLY_TIMEOUT;

const BLOCK: usize = 64 << 10;

/// The performance of one client against an echo server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct NetworkSpeed {
    /// Sequential connections per second, each with one round trip.
    pub connects_per_s: f64,
    /// Megabytes per second echoed over one connection.
    pub megabytes_per_s: f64,
}

/// Results of a DNS benchmark.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct DnsStats {
    /// Sequential queries answered per second.
    pub per_s: f64,
    /// 99th-percentile query latency.
    pub p99_us: f64,
}

/// Benchmarks an echo server, spending half of `how_long` on connection rate and half on
/// throughput.
pub fn speed(to: &str, how_long: Duration) -> Result<NetworkSpeed> {
    let to = to
        .to_socket_addrs()
        .with_context(|| format!("failed to resolve {to}"))?
        .next()
        .context("name resolved to no address")?;

    Ok(NetworkSpeed {
        connects_per_s: connects(to, how_long / 2)?,
        megabytes_per_s: throughput(to, how_long / 2)?,
    })
}

fn connects(to: SocketAddr, how_long: Duration) -> Result<f64> {
    let started = Instant::now();
    let mut count = 0_u32;
    while started.elapsed() < how_long {
        let mut stream = TcpStream::connect_timeout(&to, REPLY_TIMEOUT)?;
        // Close with RST. Otherwise each port stays in TIME_WAIT for a minute, until none are left.
        setsockopt(&stream, sockopt::Linger, &linger { l_onoff: 1, l_linger: 0 })?;
        let mut answer = [0; 4];
        stream.write_all(b"dray")?;
        stream.read_exact(&mut answer)?;
        ensure!(&answer == b"dray", "unexpected echo from {to}: {answer:?}");

        count += 1;
    }

    Ok(f64::from(count) / started.elapsed().as_secs_f64())
}

fn throughput(to: SocketAddr, how_long: Duration) -> Result<f64> {
    let mut stream = TcpStream::connect_timeout(&to, REPLY_TIMEOUT)?;
    let mut sender = stream.try_clone()?;
    let started = Instant::now();
    let sending = std::thread::spawn(move || {
        let block = vec![0x64; BLOCK];
        while started.elapsed() < how_long {
            sender.write_all(&block)?;
        }
        sender.shutdown(Shutdown::Write)
    });

    let mut block = vec![0; BLOCK];
    let mut bytes = 0;
    while started.elapsed() < how_long {
        bytes += stream.read(&mut block)?;
    }

    let rate = f64::from(u32::try_from(bytes >> 10)?) * 1.024e-3 / started.elapsed().as_secs_f64();
    // Drain the data in flight, which would otherwise block the sender.
    while stream.read(&mut block).is_ok_and(|length| length > 0) {}
    sending.join().map_err(|_| anyhow::anyhow!("sender thread panicked"))??;

    Ok(rate)
}

/// Queries a DNS server for the A record of `name`, at least once and repeatedly for `how_long`.
/// Fails if a query takes over a second or returns no address.
pub fn benchmark_dns(server: SocketAddr, name: &str, how_long: Duration) -> Result<DnsStats> {
    let socket = UdpSocket::bind(("0.0.0.0", 0))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.connect(server)?;

    let started = Instant::now();
    let mut took = Vec::new();
    let mut answer = [0; 512];
    while took.is_empty() || started.elapsed() < how_long {
        let asked = Instant::now();
        socket.send(&encode_query(name))?;
        let length = socket
            .recv(&mut answer)
            .with_context(|| format!("no response from DNS server {server} for {name}"))?;

        // RFC 1035, 4.1.1: RCODE is the low four bits of the flags, and ANCOUNT follows QDCOUNT.
        ensure!(
            length > 12 && answer[3] & 15 == 0 && answer[7] > 0,
            "DNS server {server} returned no address for {name}"
        );

        took.push(asked.elapsed().as_secs_f64() * 1e6);
    }

    let per_s = f64::from(u32::try_from(took.len())?) / started.elapsed().as_secs_f64();
    took.sort_by(f64::total_cmp);
    Ok(DnsStats { per_s, p99_us: took[took.len() * 99 / 100] })
}

/// Encodes a DNS query for an A record (RFC 1035).
fn encode_query(name: &str) -> Vec<u8> {
    let labels = name.split('.').flat_map(|label| {
        let length = u8::try_from(label.len()).unwrap_or(u8::MAX);
        [length].into_iter().chain(label.bytes())
    });
    let header = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    header.into_iter().chain(labels).chain([0, 0, 1, 0, 1]).collect()
}
