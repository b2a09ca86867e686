//! An echo server and client that exchange numbers over many connections at once. Both ends are
//! trivial, so any error points to the network.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::{Deserialize, Serialize};

/// Name of the `dray-talk` image.
pub const IMAGE: &str = "talk:1";

/// Timeout for a TCP reply, longer than any migration may take.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which an unanswered datagram counts as lost.
const DATAGRAM_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay between two rounds of requests.
const ROUND_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of errors to record.
const ERRORS_MAX: usize = 5;

/// The results of an echo client run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EchoStats {
    /// Number of connections opened.
    pub connections: usize,
    /// The distinct peer addresses of the connections.
    pub peers: Vec<SocketAddr>,
    /// Number of round trips on each connection.
    pub rounds: u64,
    /// Duration of the slowest round.
    pub longest_ms: u64,
    /// Number of datagrams that got no reply in time.
    pub lost: u64,
    /// The errors that the client saw.
    pub errors: Vec<String>,
}

/// Runs a TCP and UDP echo server on `port` forever.
pub fn serve(port: u16) -> Result<()> {
    let listener = TcpListener::bind(("0.0.0.0", port))
        .with_context(|| format!("failed to listen on TCP port {port}"))?;
    listener.set_nonblocking(true)?;

    let datagrams = UdpSocket::bind(("0.0.0.0", port))
        .with_context(|| format!("failed to bind UDP port {port}"))?;
    let mut streams: Vec<TcpStream> = Vec::new();
    let mut buffer = vec![0; 64 << 10];
    loop {
        let wanted = [listener.as_fd(), datagrams.as_fd()]
            .into_iter()
            .chain(streams.iter().map(AsFd::as_fd));
        let mut wanted: Vec<PollFd<'_>> =
            wanted.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();

        match poll(&mut wanted, PollTimeout::NONE) {
            // EINTR follows a migration, or anything else that paused the process.
            Err(Errno::EINTR) => continue,
            polled => drop(polled?),
        }

        let ready: Vec<bool> = wanted.iter().map(|found| found.any() == Some(true)).collect();
        if ready[1] {
            let (length, from) = datagrams.recv_from(&mut buffer)?;
            datagrams.send_to(&buffer[..length], from)?;
        }

        let mut ready_streams = ready[2..].iter();
        streams.retain_mut(|stream| {
            ready_streams.next() != Some(&true) || echo(stream, &mut buffer).is_ok()
        });

        if ready[0] {
            // Drain the accept queue, since many connections arrive at once.
            streams.extend(std::iter::from_fn(|| Some(listener.accept().ok()?.0)));
        }
    }
}

fn echo(stream: &mut TcpStream, buffer: &mut [u8]) -> std::io::Result<()> {
    match stream.read(buffer)? {
        0 => Err(ErrorKind::UnexpectedEof.into()),
        length => stream.write_all(&buffer[..length]),
    }
}

/// How the echo client connects to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionMode {
    /// Use this many persistent TCP connections.
    Persistent(usize),
    /// Open a new TCP connection for each request.
    PerRequest,
    /// Use UDP.
    Datagrams,
}

/// Sends numbers to an echo server until `how_long` has passed or errors occur. Fails if a
/// persistent connection can't be opened.
pub fn run_client(to: &str, mode: ConnectionMode, how_long: Duration) -> Result<EchoStats> {
    let address = to
        .to_socket_addrs()
        .with_context(|| format!("failed to resolve {to}"))?
        .next()
        .context("name resolved to no address")?;

    match mode {
        ConnectionMode::Persistent(connections) => run_persistent(address, connections, how_long),
        ConnectionMode::PerRequest => run_per_request(address, how_long),
        ConnectionMode::Datagrams => run_udp(address, how_long),
    }
}

fn run_per_request(to: SocketAddr, how_long: Duration) -> Result<EchoStats> {
    let mut stats = EchoStats { peers: vec![to], ..EchoStats::default() };
    let ends = Instant::now() + how_long;
    while Instant::now() < ends && stats.errors.len() < ERRORS_MAX {
        let started = Instant::now();
        let at = stats.connections;
        let number = stats.rounds.to_be_bytes();
        let mut answer = [0; 8];

        let answered = TcpStream::connect_timeout(&to, REPLY_TIMEOUT).and_then(|mut stream| {
            stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
            stream.write_all(&number)?;
            stream.read_exact(&mut answer)?;

            if answer == number {
                Ok(())
            } else {
                Err(std::io::Error::other("the echo differs from what was sent"))
            }
        });
        record_error(&mut stats, at, answered);
        stats.connections += 1;
        stats.rounds += 1;
        stats.longest_ms = stats.longest_ms.max(u64::try_from(started.elapsed().as_millis())?);

        std::thread::sleep(ROUND_INTERVAL);
    }

    Ok(stats)
}

fn run_persistent(to: SocketAddr, connections: usize, how_long: Duration) -> Result<EchoStats> {
    let open = |number| {
        let stream = TcpStream::connect_timeout(&to, REPLY_TIMEOUT)
            .with_context(|| format!("failed to open connection {number} to {to}"))?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.set_nodelay(true)?;
        anyhow::Ok(stream)
    };
    let mut streams = (0..connections).map(open).collect::<Result<Vec<_>>>()?;
    let peers = streams.iter().filter_map(|stream| stream.peer_addr().ok());
    let mut stats = EchoStats { connections, peers: peers.collect(), ..EchoStats::default() };
    stats.peers.sort();
    stats.peers.dedup();

    let ends = Instant::now() + how_long;
    while Instant::now() < ends && stats.errors.is_empty() {
        let started = Instant::now();
        let number = stats.rounds.to_be_bytes();
        for (at, stream) in streams.iter_mut().enumerate() {
            record_error(&mut stats, at, stream.write_all(&number));
        }

        for (at, stream) in streams.iter_mut().enumerate() {
            let mut answer = [0; 8];
            let right = stream.read_exact(&mut answer).and_then(|()| {
                if answer == number { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
            });
            record_error(&mut stats, at, right);
        }

        stats.rounds += 1;
        stats.longest_ms = stats.longest_ms.max(u64::try_from(started.elapsed().as_millis())?);
        std::thread::sleep(ROUND_INTERVAL);
    }

    Ok(stats)
}

fn record_error(stats: &mut EchoStats, connection: usize, result: std::io::Result<()>) {
    if let Err(error) = result
        && stats.errors.len() < ERRORS_MAX
    {
        stats.errors.push(format!("connection {connection}, round {}: {error}", stats.rounds));
    }
}

fn run_udp(to: SocketAddr, how_long: Duration) -> Result<EchoStats> {
    let socket = UdpSocket::bind(("0.0.0.0", 0))?;
    socket.set_read_timeout(Some(DATAGRAM_TIMEOUT))?;
    let mut stats = EchoStats { connections: 1, peers: vec![to], ..EchoStats::default() };
    let ends = Instant::now() + how_long;
    while Instant::now() < ends {
        let started = Instant::now();
        let number = stats.rounds.to_be_bytes();
        socket.send_to(&number, to)?;

        let mut answer = [0; 8];
        loop {
            match socket.recv_from(&mut answer) {
                Ok((_, from)) if from != to => {
                    stats.errors.push(format!("received a reply from {from}, expected {to}"))
                }
                Ok(_) if answer == number => break,
                // A late reply to a datagram that was already counted as lost.
                Ok(_) => continue,
                Err(_) => stats.lost += 1,
            }
            break;
        }

        stats.rounds += 1;
        stats.longest_ms = stats.longest_ms.max(u64::try_from(started.elapsed().as_millis())?);
        std::thread::sleep(ROUND_INTERVAL);
    }

    Ok(stats)
}
