//! The control protocol of `dray-load`: one line per request, one line per response.
//!
//! ```text
//! check        ok, or bad: ERROR       verifies all state
//! writes       N                       pages written since startup, in all processes
//! accept       N                       accepts the backlog of port 7002, which is otherwise not served
//! talk ADDRESS ok                      starts a TCP echo stream with another dray-load
//! ```
//!
//! The server also implements Redis's `INCR`, so that the Redis test client can measure its
//! downtime.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail, ensure};

use crate::memory::Memory;
use crate::sockets::{EchoStream, TCP_ECHO_PORT, echo_lines};
use crate::workers::Worker;
use crate::{SelfCheck, locked};

/// The control port. Like Redis, it accepts both IPv4 and IPv6 clients.
const PORT: u16 = 6379;
/// Port whose connections stay in the listen backlog until an `accept` command.
const BACKLOG_PORT: u16 = 7002;
/// Number of lines that follow the first line of an `INCR` request.
const REST_OF_INCR: usize = 4;

/// The complete state of the workload.
pub(crate) struct Load {
    memory: Memory,
    checks: Mutex<Vec<Box<dyn SelfCheck>>>,
    workers: Mutex<Vec<Worker>>,
    counter: AtomicU64,
    backlog_listener: Mutex<Option<TcpListener>>,
    accepted: Mutex<Vec<TcpStream>>,
}

impl Load {
    pub(crate) fn new(
        memory: Memory,
        things: Vec<Box<dyn SelfCheck>>,
        workers: Vec<Worker>,
    ) -> Load {
        Load {
            memory,
            checks: Mutex::new(things),
            workers: Mutex::new(workers),
            counter: AtomicU64::new(0),
            backlog_listener: Mutex::new(None),
            accepted: Mutex::new(Vec::new()),
        }
    }

    fn handle_command(&self, line: &str) -> Result<String> {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("check", "") => {
                Ok(self.check().map_or_else(|error| format!("bad: {error:#}"), |()| "ok".into()))
            }
            ("writes", "") => self.writes().map(|writes| writes.to_string()),
            ("accept", "") => self.accept().map(|count| count.to_string()),
            ("talk", address) => self.talk(address.parse()?).map(|()| "ok".into()),
            (other, _) => bail!("unknown command: {other}"),
        }
    }

    fn check(&self) -> Result<()> {
        for thing in locked(&self.checks).iter_mut() {
            thing.check().with_context(|| thing.name())?;
        }

        for worker in locked(&self.workers).iter_mut() {
            let response = worker.request("check")?;
            ensure!(response == "ok", "worker check failed: {response}");
        }

        Ok(())
    }

    fn writes(&self) -> Result<u64> {
        let mut writes = self.memory.writes();
        for worker in locked(&self.workers).iter_mut() {
            writes += worker.request("writes")?.parse::<u64>()?;
        }
        Ok(writes)
    }

    fn accept(&self) -> Result<usize> {
        let unserved = locked(&self.backlog_listener);
        let listener = unserved.as_ref().context("not listening on the backlog port")?;
        let mut accepted = locked(&self.accepted);
        let before = accepted.len();
        loop {
            match listener.accept() {
                Ok((stream, _)) => accepted.push(stream),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return Ok(accepted.len() - before);
                }
                Err(error) => return Err(error).context("failed to accept a connection"),
            }
        }
    }

    fn talk(&self, peer: SocketAddr) -> Result<()> {
        locked(&self.checks).push(Box::new(EchoStream::start(peer)?));
        Ok(())
    }
}

/// Serves the control port forever.
pub(crate) fn listen(load: &Arc<Load>) -> Result<()> {
    let any = |port| {
        TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))
            .with_context(|| format!("failed to listen on port {port}"))
    };
    let unserved = any(BACKLOG_PORT)?;
    unserved.set_nonblocking(true)?;
    *locked(&load.backlog_listener) = Some(unserved);
    echo_lines(any(TCP_ECHO_PORT)?)?;

    for stream in any(PORT)?.incoming() {
        let load = load.clone();
        let stream = stream?;
        std::thread::spawn(move || {
            if let Err(error) = serve_connection(&load, stream) {
                eprintln!("{error:#}");
            }
        });
    }

    Ok(())
}

fn serve_connection(load: &Load, mut stream: TcpStream) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut lines = BufReader::new(stream.try_clone()?);
    let mut line = String::new();
    while lines.read_line(&mut line)? > 0 {
        let answer = if line.starts_with('*') {
            for _ in 0..REST_OF_INCR {
                lines.read_line(&mut line).map(drop)?;
            }
            format!(":{}\r\n", load.counter.fetch_add(1, Ordering::Relaxed) + 1)
        } else {
            let response = load
                .handle_command(line.trim_end())
                .unwrap_or_else(|error| format!("error: {error:#}"));
            response + "\n"
        };
        stream.write_all(answer.as_bytes())?;

        line.clear();
    }

    Ok(())
}

/// Serves commands on stdin. Worker processes use this, with their parent as the only client.
pub(crate) fn serve_stdin(load: &Load) -> Result<()> {
    for line in std::io::stdin().lines() {
        println!(
            "{}",
            load.handle_command(&line?).unwrap_or_else(|error| format!("error: {error:#}"))
        );
    }
    Ok(())
}
