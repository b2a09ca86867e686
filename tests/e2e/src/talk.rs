//! An echo server and client that exchange numbers over many connections at once. Both ends are trivial, so
//! any error points to the network.

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::{Deserialize, Serialize};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// Name of the `dray-talk` image.
pub const IMAGE: &str = "talk:1";

/// Timeout for a TCP reply, longer than any migration may take.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(60);
/// Time after which an unanswered datagram counts as lost.
const DATAGRAM_LIMIT: Duration = Duration::from_millis(500);
/// Delay between two rounds of requests.
const PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of errors to record.
const ERRORS_MAX: usize = 5;

/// The results of an echo client run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Said {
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
    let listener = TcpListener::bind(("0.0.0.0", port)).with_context(|| format!("failed to listen on TCP port {port}"))?;
    listener.set_nonblocking(true)?;
    let datagrams = UdpSocket::bind(("0.0.0.0", port)).with_context(|| format!("failed to bind UDP port {port}"))?;
    let mut streams: Vec<TcpStream> = Vec::new();
    let mut buffer = vec![0; 64 << 10];
    loop {
        let wanted = [listener.as_fd(), datagrams.as_fd()].into_iter().chain(streams.iter().map(AsFd::as_fd));
        let mut wanted: Vec<PollFd<'_>> = wanted.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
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
            ready_streams.next() != Some(&true) || send_back(stream, &mut buffer).is_ok()
        });
        if ready[0] {
            // Drain the accept queue, since many connections arrive at once.
            streams.extend(std::iter::from_fn(|| Some(listener.accept().ok()?.0)));
        }
    }
}

fn send_back(stream: &mut TcpStream, buffer: &mut [u8]) -> std::io::Result<()> {
    match stream.read(buffer)? {
        0 => Err(ErrorKind::UnexpectedEof.into()),
        length => stream.write_all(&buffer[..length]),
    }
}

/// How the echo client connects to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum How {
    /// Use this many persistent TCP connections.
    Connections(usize),
    /// Open a new TCP connection for each request.
    Anew,
    /// Use UDP.
    Datagrams,
}

/// Sends numbers to an echo server until `how_long` has passed or errors occur. Fails if a persistent
/// connection can't be opened.
pub fn call(to: &str, how: How, how_long: Duration) -> Result<Said> {
    let address =
        to.to_socket_addrs().with_context(|| format!("failed to resolve {to}"))?.next().context("name resolved to no address")?;
    match how {
        How::Connections(connections) => call_by_streams(address, connections, how_long),
        How::Anew => call_anew(address, how_long),
        How::Datagrams => call_by_datagrams(address, how_long),
    }
}

fn call_anew(to: SocketAddr, how_long: Duration) -> Result<Said> {
    let mut said = Said { peers: vec![to], ..Said::default() };
    let ends = Instant::now() + how_long;
    while Instant::now() < ends && said.errors.len() < ERRORS_MAX {
        let (began, at) = (Instant::now(), said.connections);
        let number = said.rounds.to_be_bytes();
        let mut answer = [0; 8];
        let answered = TcpStream::connect_timeout(&to, ANSWER_LIMIT).and_then(|mut stream| {
            stream.set_read_timeout(Some(ANSWER_LIMIT))?;
            stream.write_all(&number)?;
            stream.read_exact(&mut answer)
        });
        note(&mut said, at, answered);
        said.connections += 1;
        said.rounds += 1;
        said.longest_ms = said.longest_ms.max(u64::try_from(began.elapsed().as_millis())?);
        std::thread::sleep(PAUSE);
    }
    Ok(said)
}

fn call_by_streams(to: SocketAddr, connections: usize, how_long: Duration) -> Result<Said> {
    let open = |number| {
        let stream = TcpStream::connect_timeout(&to, ANSWER_LIMIT)
            .with_context(|| format!("failed to open connection {number} to {to}"))?;
        stream.set_read_timeout(Some(ANSWER_LIMIT))?;
        stream.set_nodelay(true)?;
        anyhow::Ok(stream)
    };
    let mut streams = (0..connections).map(open).collect::<Result<Vec<_>>>()?;
    let peers = streams.iter().filter_map(|stream| stream.peer_addr().ok());
    let mut said = Said { connections, peers: peers.collect(), ..Said::default() };
    said.peers.sort();
    said.peers.dedup();
    let ends = Instant::now() + how_long;
    while Instant::now() < ends && said.errors.is_empty() {
        let began = Instant::now();
        let number = said.rounds.to_be_bytes();
        for (at, stream) in streams.iter_mut().enumerate() {
            note(&mut said, at, stream.write_all(&number));
        }
        for (at, stream) in streams.iter_mut().enumerate() {
            let mut answer = [0; 8];
            let right = stream.read_exact(&mut answer).and_then(|()| match answer == number {
                true => Ok(()),
                false => Err(ErrorKind::InvalidData.into()),
            });
            note(&mut said, at, right);
        }
        said.rounds += 1;
        said.longest_ms = said.longest_ms.max(u64::try_from(began.elapsed().as_millis())?);
        std::thread::sleep(PAUSE);
    }
    Ok(said)
}

fn note(said: &mut Said, connection: usize, result: std::io::Result<()>) {
    if let Err(error) = result
        && said.errors.len() < ERRORS_MAX
    {
        said.errors.push(format!("connection {connection}, round {}: {error}", said.rounds));
    }
}

fn call_by_datagrams(to: SocketAddr, how_long: Duration) -> Result<Said> {
    let socket = UdpSocket::bind(("0.0.0.0", 0))?;
    socket.set_read_timeout(Some(DATAGRAM_LIMIT))?;
    let mut said = Said { connections: 1, peers: vec![to], ..Said::default() };
    let ends = Instant::now() + how_long;
    while Instant::now() < ends {
        let began = Instant::now();
        let number = said.rounds.to_be_bytes();
        socket.send_to(&number, to)?;
        let mut answer = [0; 8];
        loop {
            match socket.recv_from(&mut answer) {
                Ok((_, from)) if from != to => {
                    said.errors.push(format!("received a reply from {from}, expected {to}"))
                }
                Ok(_) if answer == number => break,
                // A late reply to a datagram that was already counted as lost.
                Ok(_) => continue,
                Err(_) => said.lost += 1,
            }
            break;
        }
        said.rounds += 1;
        said.longest_ms = said.longest_ms.max(u64::try_from(began.elapsed().as_millis())?);
        std::thread::sleep(PAUSE);
    }
    Ok(said)
}
