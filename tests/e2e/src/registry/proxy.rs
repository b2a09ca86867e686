//! A fault-injecting proxy in front of a real registry. It requires bearer tokens like Docker Hub,
//! and can also act as an HTTP proxy.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result};

use super::{Registry, in_netns};

/// Faults apply only to responses larger than this, which are layers.
const LAYER_BYTES_MIN: usize = 20_000;

/// A fault to inject into one layer request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryFault {
    /// Respond with 503.
    Fail,
    /// Respond with 429 and a `Retry-After` of this many seconds.
    RateLimit(u32),
    /// Corrupt one byte of the layer.
    Corrupt,
    /// Close the connection after half of the response.
    Truncate,
    /// Send half of the response, then hang until the client disconnects.
    Stall,
    /// Ignore the `Range` header and send the whole layer.
    IgnoreRange,
}

/// A running fault-injecting registry proxy, stopped on drop.
#[derive(Debug)]
pub struct RegistryProxy {
    /// The proxy's listen address.
    pub address: SocketAddr,
    listener: TcpListener,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    registry: SocketAddr,
    faults: Mutex<VecDeque<RegistryFault>>,
    offsets: Mutex<Vec<usize>>,
}

impl RegistryProxy {
    /// Starts a proxy on port 5001 in front of a plain registry.
    pub fn start(registry: &Registry) -> Result<RegistryProxy> {
        let address = SocketAddr::new(registry.address.ip(), 5001);
        let shared = Arc::new(Shared {
            registry: registry.address,
            faults: Mutex::default(),
            offsets: Mutex::default(),
        });

        in_netns(&registry.netns, || {
            let listener = TcpListener::bind(address)?;
            let front =
                RegistryProxy { address, listener: listener.try_clone()?, shared: shared.clone() };
            std::thread::spawn(move || {
                while let Ok((client, _)) = listener.accept() {
                    let shared = shared.clone();
                    std::thread::spawn(move || shared.serve(&client));
                }
            });
            Ok(front)
        })
    }

    /// Queues the faults for the next layer requests, and clears the recorded offsets.
    pub fn set_faults(&self, faults: &[RegistryFault]) {
        *lock(&self.shared.faults) = faults.iter().copied().collect();
        lock(&self.shared.offsets).clear();
    }

    /// Returns the starting byte offset of each layer request.
    #[must_use]
    pub fn offsets(&self) -> Vec<usize> {
        lock(&self.shared.offsets).clone()
    }
}

impl Drop for RegistryProxy {
    fn drop(&mut self) {
        // Shutting down unblocks `accept`. It fails only if the listener is already shut down.
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
    }
}

impl Shared {
    fn serve(&self, mut client: &TcpStream) -> Result<()> {
        let lines = BufReader::new(client).lines().map_while(Result::ok);
        let mut head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        if head.first().context("empty HTTP request")?.contains("/token?") {
            return respond(client, "200 OK", r#"{"token":"granted"}"#);
        }

        if !head.iter().any(|line| line.ends_with("Bearer granted")) {
            let realm = format!("http://{}/token", client.local_addr()?);
            return respond(
                client,
                &format!("401 Unauthorized\r\nWWW-Authenticate: Bearer realm=\"{realm}\""),
                "",
            );
        }

        let mut whole = self.forward(&head)?;
        let half = whole.len() / 2;
        match (whole.len() > LAYER_BYTES_MIN).then(|| self.next_fault(&head)).flatten() {
            None => {}
            Some(RegistryFault::Fail) => return respond(client, "503 Service Unavailable", ""),
            Some(RegistryFault::RateLimit(seconds)) => {
                let body = r#"{"errors":[{"code":"TOOMANYREQUESTS","message":"you have pulled too much"}]}"#;
                return respond(
                    client,
                    &format!("429 Too Many Requests\r\nRetry-After: {seconds}"),
                    body,
                );
            }
            Some(RegistryFault::Corrupt) => whole[half] ^= 1,
            Some(RegistryFault::Truncate) => whole.truncate(half),
            Some(RegistryFault::Stall) => {
                client.write_all(&whole[..half])?;
                return Ok(client.read_to_end(&mut Vec::new()).map(drop)?);
            }
            Some(RegistryFault::IgnoreRange) => {
                head.retain(|line| !line.starts_with("range:"));
                whole = self.forward(&head)?;
            }
        }

        Ok(client.write_all(&whole)?)
    }

    fn next_fault(&self, head: &[String]) -> Option<RegistryFault> {
        let offset = head
            .iter()
            .find_map(|line| line.strip_prefix("range: bytes=")?.strip_suffix('-')?.parse().ok());
        lock(&self.offsets).push(offset.unwrap_or_default());
        lock(&self.faults).pop_front()
    }

    fn forward(&self, head: &[String]) -> Result<Vec<u8>> {
        let mut registry = TcpStream::connect(self.registry)?;
        let mut whole = Vec::new();
        write!(registry, "{}\r\nConnection: close\r\n\r\n", head.join("\r\n"))?;
        registry.read_to_end(&mut whole)?;
        Ok(whole)
    }
}

fn respond(mut client: &TcpStream, status_and_headers: &str, body: &str) -> Result<()> {
    let length = body.len();
    Ok(write!(
        client,
        "HTTP/1.1 {status_and_headers}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )?)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
