//! A server before a real registry that misbehaves on demand. It wants tokens as Docker Hub does, and also serves as a proxy.

use super::{Registry, inside};
use anyhow::{Context, Result};
use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Faults hit only answers with more bytes than this, which are layers.
const LAYER_BYTES_MIN: usize = 20_000;

/// What happens to one request for a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The answer is 503.
    Fail,
    /// The answer is 429, with a `Retry-After` of so many seconds.
    Limit(u32),
    /// One byte of the layer is wrong.
    Lie,
    /// The connection ends after half of the answer.
    Cut,
    /// Half of the answer is sent, and then nothing until the client gives up.
    Stall,
    /// The layer is sent from its beginning, whatever range was asked for.
    IgnoreRange,
}

/// The running server. It ends when this is dropped.
#[derive(Debug)]
pub struct Front {
    /// Where the server listens.
    pub address: SocketAddr,
    listener: TcpListener,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    registry: SocketAddr,
    faults: Mutex<VecDeque<Fault>>,
    offsets: Mutex<Vec<usize>>,
}

impl Front {
    /// Starts to serve before a plain registry.
    ///
    /// # Errors
    /// When the port is taken.
    pub fn before(registry: &Registry) -> Result<Front> {
        let address = SocketAddr::new(registry.address.ip(), 5001);
        let shared = Arc::new(Shared {
            registry: registry.address,
            faults: Mutex::default(),
            offsets: Mutex::default(),
        });
        inside(&registry.netns, || {
            let listener = TcpListener::bind(address)?;
            let front = Front { address, listener: listener.try_clone()?, shared: shared.clone() };
            std::thread::spawn(move || {
                while let Ok((client, _)) = listener.accept() {
                    let shared = shared.clone();
                    std::thread::spawn(move || shared.serve(&client));
                }
            });
            Ok(front)
        })
    }

    /// Sets what happens to the next requests for layers, and forgets the earlier requests.
    pub fn plan(&self, faults: &[Fault]) {
        *lock(&self.shared.faults) = faults.iter().copied().collect();
        lock(&self.shared.offsets).clear();
    }

    /// For each request for a layer, the first byte that it has asked for.
    #[must_use]
    pub fn offsets(&self) -> Vec<usize> {
        lock(&self.shared.offsets).clone()
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        // This ends `accept`, and fails only if that has ended already.
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
    }
}

impl Shared {
    fn serve(&self, mut client: &TcpStream) -> Result<()> {
        let lines = BufReader::new(client).lines().map_while(Result::ok);
        let mut head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        if head.first().context("no request")?.contains("/token?") {
            return answer(client, "200 OK", r#"{"token":"granted"}"#);
        }
        if !head.iter().any(|line| line.ends_with("Bearer granted")) {
            let realm = format!("http://{}/token", client.local_addr()?);
            return answer(
                client,
                &format!("401 Unauthorized\r\nWWW-Authenticate: Bearer realm=\"{realm}\""),
                "",
            );
        }
        let mut whole = self.forward(&head)?;
        let half = whole.len() / 2;
        match (whole.len() > LAYER_BYTES_MIN).then(|| self.next_fault(&head)).flatten() {
            None => {}
            Some(Fault::Fail) => return answer(client, "503 Service Unavailable", ""),
            Some(Fault::Limit(seconds)) => {
                let words = r#"{"errors":[{"code":"TOOMANYREQUESTS","message":"you have pulled too much"}]}"#;
                return answer(client, &format!("429 Too Many Requests\r\nRetry-After: {seconds}"), words);
            }
            Some(Fault::Lie) => whole[half] ^= 1,
            Some(Fault::Cut) => whole.truncate(half),
            Some(Fault::Stall) => {
                client.write_all(&whole[..half])?;
                return Ok(client.read_to_end(&mut Vec::new()).map(drop)?);
            }
            Some(Fault::IgnoreRange) => {
                head.retain(|line| !line.starts_with("range:"));
                whole = self.forward(&head)?;
            }
        }
        Ok(client.write_all(&whole)?)
    }

    fn next_fault(&self, head: &[String]) -> Option<Fault> {
        let offset =
            head.iter().find_map(|line| line.strip_prefix("range: bytes=")?.strip_suffix('-')?.parse().ok());
        lock(&self.offsets).push(offset.unwrap_or_default());
        lock(&self.faults).pop_front()
    }

    fn forward(&self, head: &[String]) -> Result<Vec<u8>> {
        let (mut registry, mut whole) = (TcpStream::connect(self.registry)?, Vec::new());
        write!(registry, "{}\r\nConnection: close\r\n\r\n", head.join("\r\n"))?;
        registry.read_to_end(&mut whole)?;
        Ok(whole)
    }
}

fn answer(mut client: &TcpStream, status_and_headers: &str, body: &str) -> Result<()> {
    let length = body.len();
    Ok(write!(
        client,
        "HTTP/1.1 {status_and_headers}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )?)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
