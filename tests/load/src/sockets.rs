//! Socket state under test: Unix, TCP and UDP sockets with data in flight.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::{SelfCheck, locked};

/// Port of the UDP echo server.
const UDP_ECHO_PORT: u16 = 7001;
/// Port of the TCP echo server.
pub(crate) const TCP_ECHO_PORT: u16 = 7003;
/// An echo stream that makes no progress for this long fails its check.
const ECHO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// Unix socket pairs, each with an unread number in flight.
pub(crate) struct UnixSocketPairs {
    stream: (UnixStream, UnixStream),
    datagram: (UnixDatagram, UnixDatagram),
    named: (UnixDatagram, UnixDatagram),
    round: u64,
}

impl UnixSocketPairs {
    pub(crate) fn create() -> Result<UnixSocketPairs> {
        let path = "/tmp/datagrams";
        let bound = UnixDatagram::bind(path).context(path)?;
        let sender = UnixDatagram::unbound()?;
        sender.connect(path)?;

        let stream = UnixStream::pair()?;
        let datagram = UnixDatagram::pair()?;
        let mut pairs = UnixSocketPairs { stream, datagram, named: (sender, bound), round: 0 };
        pairs.send()?;

        Ok(pairs)
    }

    fn send(&mut self) -> Result<()> {
        self.round += 1;
        let number = self.round.to_le_bytes();
        self.stream.0.write_all(&number)?;
        self.datagram.0.send(&number)?;
        self.named.0.send(&number)?;
        Ok(())
    }
}

impl SelfCheck for UnixSocketPairs {
    fn name(&self) -> &'static str {
        "Unix sockets"
    }

    fn check(&mut self) -> Result<()> {
        let mut numbers = [[0; 8]; 3];
        self.stream.1.read_exact(&mut numbers[0])?;
        self.datagram.1.recv(&mut numbers[1])?;
        self.named.1.recv(&mut numbers[2])?;
        let numbers = numbers.map(u64::from_le_bytes);
        ensure!(numbers == [self.round; 3], "received {numbers:?}, expected {}", self.round);
        self.send()
    }
}

/// A TCP connection that endlessly sends numbered lines and checks their echoes.
pub(crate) struct EchoStream(Arc<Mutex<Progress>>);

struct Progress {
    lines: u64,
    at: Instant,
    error: Option<String>,
}

impl EchoStream {
    pub(crate) fn start(peer: SocketAddr) -> Result<EchoStream> {
        let stream =
            TcpStream::connect(peer).with_context(|| format!("failed to connect to {peer}"))?;
        let progress = Arc::new(Mutex::new(Progress { lines: 0, at: Instant::now(), error: None }));
        let conversation = EchoStream(progress.clone());

        std::thread::Builder::new().name("conversation".into()).spawn(move || {
            if let Err(error) = run_echo_client(stream, &progress) {
                locked(&progress).error = Some(format!("{error:#}"));
            }
        })?;

        Ok(conversation)
    }
}

fn run_echo_client(mut stream: TcpStream, progress: &Mutex<Progress>) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut answers = BufReader::new(stream.try_clone()?);
    let mut line = String::new();
    for number in 0_u64.. {
        writeln!(stream, "{number}").context("failed to send a line")?;
        line.clear();
        ensure!(
            answers.read_line(&mut line).context("failed to receive a line")? > 0,
            "connection closed after {number} lines"
        );
        ensure!(line.trim_end() == number.to_string(), "received {line:?}, expected {number}");

        let mut progress = locked(progress);
        progress.lines = number + 1;
        progress.at = Instant::now();
        drop(progress);

        std::thread::sleep(Duration::from_millis(2));
    }

    Ok(())
}

impl SelfCheck for EchoStream {
    fn name(&self) -> &'static str {
        "TCP echo stream"
    }

    fn check(&mut self) -> Result<()> {
        let progress = locked(&self.0);
        if let Some(error) = &progress.error {
            anyhow::bail!("{error}");
        }

        let silence = progress.at.elapsed();
        ensure!(
            silence < ECHO_PROGRESS_TIMEOUT,
            "no progress for {silence:?} after {} lines",
            progress.lines
        );

        Ok(())
    }
}

/// Starts a TCP echo server on the IPv6 loopback and returns its address.
pub(crate) fn echo_on_loopback() -> Result<SocketAddr> {
    let listener =
        TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).context("failed to listen on ::1")?;
    let address = listener.local_addr()?;
    echo_lines(listener)?;
    Ok(address)
}

/// Starts a TCP echo server with one thread per connection.
pub(crate) fn echo_lines(listener: TcpListener) -> Result<()> {
    std::thread::Builder::new().name("echo".into()).spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                // Errors are reported by the client.
                let _ = stream.set_nodelay(true);
                let _ = std::io::copy(&mut &stream, &mut &stream);
            });
        }
    })?;
    Ok(())
}

/// Starts a UDP echo server for IPv4 and IPv6.
pub(crate) fn echo_datagrams() -> Result<()> {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, UDP_ECHO_PORT))
        .context("failed to bind the UDP echo port")?;
    std::thread::Builder::new().name("datagrams".into()).spawn(move || {
        let mut buffer = [0; 2048];
        // Ignore receive errors: they report that an earlier datagram was undeliverable.
        loop {
            if let Ok((length, from)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(&buffer[..length], from);
            }
        }
    })?;

    Ok(())
}
