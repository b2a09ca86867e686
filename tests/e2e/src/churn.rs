//! Connection churn: clients that repeatedly connect, send one line, read the echo and disconnect.
//!
//! A migration catches their connections in every state: half-open, in the accept queue, with data
//! in flight, or closing. No client may see an error.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::client::enter_netns;

/// Timeout for each connect, read and write.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between two connections of one client.
const CONNECT_INTERVAL: Duration = Duration::from_millis(2);

/// A set of clients that keep opening short-lived connections, one thread each.
#[derive(Debug)]
pub struct ConnectionChurn {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    calls: AtomicU64,
    errors: Mutex<Vec<String>>,
}

impl ConnectionChurn {
    /// Starts `clients` clients that connect to `address` from a network namespace.
    pub fn start(netns: &Path, address: SocketAddr, clients: usize) -> Result<ConnectionChurn> {
        let shared = Arc::new(Shared::default());
        let mut threads = Vec::new();
        for number in 0..clients {
            let netns = netns.to_owned();
            let shared = shared.clone();
            let client = move || run_client(&netns, address, number, &shared);
            threads.push(std::thread::Builder::new().name("dialling".into()).spawn(client)?);
        }
        Ok(ConnectionChurn { shared, threads })
    }

    /// Returns the number of successful connections so far.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.shared.calls.load(Ordering::Relaxed)
    }

    /// Stops the clients and returns their errors.
    #[must_use]
    pub fn stop(self) -> Vec<String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            // A panic in the thread has already been printed.
            let _ = thread.join();
        }
        self.shared.errors.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn run_client(netns: &Path, address: SocketAddr, client: usize, shared: &Shared) {
    let fail = |error: anyhow::Error| {
        shared.errors.lock().unwrap_or_else(PoisonError::into_inner).push(format!("{error:#}"));
    };
    if let Err(error) = enter_netns(netns) {
        return fail(error);
    }

    for number in 0_u64.. {
        if shared.stop.load(Ordering::Relaxed) {
            return;
        }

        match echo_once(address, &format!("{client}.{number}")) {
            Ok(()) => {
                shared.calls.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => fail(error.context(format!("client {client}, connection {number}"))),
        }

        std::thread::sleep(CONNECT_INTERVAL);
    }
}

fn echo_once(address: SocketAddr, text: &str) -> Result<()> {
    let mut stream =
        TcpStream::connect_timeout(&address, IO_TIMEOUT).context("failed to connect")?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    writeln!(stream, "{text}").context("failed to send a line")?;

    let mut line = String::new();
    let read =
        BufReader::new(&stream).read_line(&mut line).context("failed to receive the echo")?;
    ensure!(read > 0 && line.trim_end() == text, "received {line:?}, expected {text:?}");

    Ok(())
}
