//! A Redis client that increments one counter over one TCP connection.
//!
//! The client never reconnects. Every reply must be exactly one more than the last, so a lost,
//! duplicated or rolled-back increment is an error, as is a connection reset. Slow replies are
//! recorded to measure a migration's downtime.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};
use serde::{Deserialize, Serialize};

/// Replies faster than this are not recorded individually.
const SLOW_REPLY_THRESHOLD: Duration = Duration::from_millis(5);
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay between requests that measures downtime to the millisecond. A busy loop would take CPU
/// time from the system under test.
pub const REQUEST_INTERVAL: Duration = Duration::from_millis(1);

/// Configuration of a counter client.
#[derive(Debug, Clone)]
pub struct CounterConfig {
    /// The network namespace to connect from. Defaults to the caller's.
    pub netns: Option<PathBuf>,
    /// Address of the Redis server.
    pub address: SocketAddr,
    /// Redis key of the counter.
    pub key: String,
    /// Delay between requests.
    pub interval: Duration,
    /// Maximum run time, after which the client stops by itself.
    pub limit: Duration,
}

/// What a client has observed so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientStats {
    /// Number of correct replies.
    pub requests: u64,
    /// The counter's last value.
    pub last: u64,
    /// Errors seen. The counter client stops at its first error.
    pub errors: Vec<String>,
    /// Replies that took 5 ms or longer.
    pub stalls: Vec<SlowReply>,
}

/// A reply that took 5 ms or longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowReply {
    /// When the request was sent, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// Time until the reply arrived, in microseconds.
    pub took_us: u64,
}

impl ClientStats {
    /// Returns the latency of the slowest reply that overlaps a time range, or zero if none was
    /// recorded. All values are in microseconds, and the range is in Unix time.
    #[must_use]
    pub fn max_latency_us(&self, from_us: u64, until_us: u64) -> u64 {
        let overlapping =
            self.stalls.iter().filter(|s| s.at_us <= until_us && s.at_us + s.took_us >= from_us);
        overlapping.map(|stall| stall.took_us).max().unwrap_or(0)
    }
}

/// A counter client running on its own thread.
#[derive(Debug)]
pub struct CounterClient {
    stop: Arc<AtomicBool>,
    tally: Arc<Mutex<ClientStats>>,
    thread: Option<JoinHandle<()>>,
}

impl CounterClient {
    /// Connects and increments the counter until stopped. Returns after the first reply, or fails
    /// if none arrives within 20 s.
    pub fn start(job: CounterConfig) -> Result<CounterClient> {
        let stop = Arc::new(AtomicBool::new(false));
        let tally = Arc::new(Mutex::new(ClientStats::default()));
        let thread = {
            let stop = stop.clone();
            let tally = tally.clone();
            std::thread::Builder::new()
                .name("client".into())
                .spawn(move || count(&job, &stop, &tally))?
        };
        let counting = CounterClient { stop, tally, thread: Some(thread) };

        crate::wait::until(
            "the client's first reply",
            CONNECT_TIMEOUT + Duration::from_secs(1),
            || {
                let tally = counting.stats();
                ensure!(tally.errors.is_empty(), "{}", tally.errors.join("; "));
                Ok((tally.requests > 0).then_some(()))
            },
        )?;

        Ok(counting)
    }

    /// Returns a snapshot of the client's statistics.
    #[must_use]
    pub fn stats(&self) -> ClientStats {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits up to `limit` for replies to new requests. Fails if the client has seen an error.
    pub fn wait_for_progress(&self, limit: Duration) -> Result<()> {
        let before = self.stats().requests;
        crate::wait::until("the client to make progress", limit, || {
            let tally = self.stats();
            ensure!(tally.errors.is_empty(), "{}", tally.errors.join("; "));
            ensure!(!self.is_finished(), "client stopped because it reached its time limit");
            Ok((tally.requests > before + 1).then_some(()))
        })
    }

    /// Returns whether the client has stopped because of an error or its time limit.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Stops the client and returns its statistics, including errors.
    #[must_use]
    pub fn stop(mut self) -> ClientStats {
        self.join();
        self.stats()
    }

    fn join(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // A panic in the thread has already been printed, and stops further requests.
            let _ = thread.join();
        }
    }
}

impl Drop for CounterClient {
    fn drop(&mut self) {
        self.join();
    }
}

/// Body of the client thread. Records any error in the statistics.
fn count(job: &CounterConfig, stop: &AtomicBool, tally: &Mutex<ClientStats>) {
    if let Err(error) = connect_from(job.netns.as_deref(), job.address)
        .and_then(|stream| run_requests(job, stream, stop, tally))
    {
        let mut tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
        let last = tally.last;
        tally.errors.push(format!("after {last}: {error:#}"));
    }
}

/// Moves the calling thread into a network namespace.
pub fn enter_netns(netns: &Path) -> Result<()> {
    let file = File::open(netns)
        .with_context(|| format!("failed to open network namespace {}", netns.display()))?;
    setns(file, CloneFlags::CLONE_NEWNET)
        .with_context(|| format!("failed to enter network namespace {}", netns.display()))
}

/// Moves the calling thread into `netns` and connects. Retries for up to 20 s, because the server
/// may still be starting.
pub fn connect_from(netns: Option<&Path>, address: SocketAddr) -> Result<TcpStream> {
    netns.map_or(Ok(()), enter_netns)?;
    let stream =
        crate::wait::until(&format!("a connection to {address}"), CONNECT_TIMEOUT, || {
            Ok(Some(TcpStream::connect_timeout(&address, Duration::from_secs(1))?))
        })?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    stream.set_write_timeout(Some(REPLY_TIMEOUT))?;
    Ok(stream)
}

/// Sends `INCR` requests one at a time and checks each reply.
fn run_requests(
    job: &CounterConfig,
    mut stream: TcpStream,
    stop: &AtomicBool,
    tally: &Mutex<ClientStats>,
) -> Result<()> {
    let mut replies = BufReader::new(stream.try_clone()?);
    let request = format!("*2\r\n$4\r\nINCR\r\n${}\r\n{}\r\n", job.key.len(), job.key);
    let deadline = Instant::now() + job.limit;
    let mut last = None;
    while !stop.load(Ordering::Relaxed) && Instant::now() < deadline {
        let at_us = now_us();
        let started = Instant::now();
        stream.write_all(request.as_bytes()).context("failed to send a request")?;

        let value = read_integer(&mut replies)?;
        let took = started.elapsed();
        ensure!(
            last.is_none_or(|last| value == last + 1),
            "the counter went from {last:?} to {value}"
        );
        last = Some(value);
        record(tally, value, at_us, took);

        std::thread::sleep(job.interval);
    }

    Ok(())
}

fn record(tally: &Mutex<ClientStats>, value: u64, at_us: u64, took: Duration) {
    let mut tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
    tally.requests += 1;
    tally.last = value;
    if took >= SLOW_REPLY_THRESHOLD {
        tally.stalls.push(SlowReply { at_us, took_us: micros(took) });
    }
}

/// Reads a Redis integer reply (`:<number>\r\n`).
pub fn read_integer(replies: &mut impl BufRead) -> Result<u64> {
    let mut line = String::new();
    let length = replies.read_line(&mut line).context("failed to receive a reply")?;
    ensure!(length > 0, "the connection was closed");
    let number = line.strip_prefix(':').and_then(|rest| rest.trim_end().parse().ok());
    number.ok_or_else(|| anyhow!("expected an integer reply, got {line:?}"))
}

/// Returns the current time in microseconds since the Unix epoch.
#[must_use]
pub fn now_us() -> u64 {
    micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Starts a server that sends the given replies and then closes the connection.
    fn serve(replies: &'static [&'static str]) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut requests = BufReader::new(stream.try_clone().unwrap());
            for reply in replies {
                for _line in 0..5 {
                    requests.read_line(&mut String::new()).unwrap();
                }
                stream.write_all(reply.as_bytes()).unwrap();
            }
        });

        address
    }

    fn run(replies: &'static [&'static str]) -> ClientStats {
        let job = CounterConfig {
            netns: None,
            address: serve(replies),
            key: "n".into(),
            interval: REQUEST_INTERVAL,
            limit: Duration::from_secs(5),
        };

        let tally = Mutex::new(ClientStats::default());
        count(&job, &AtomicBool::new(false), &tally);
        tally.into_inner().unwrap()
    }

    #[test]
    fn non_consecutive_counter_is_error() {
        for (replies, requests, error) in [
            (&[":7\r\n", ":8\r\n"][..], 2, "after 8: the connection was closed"),
            (&[":7\r\n", ":7\r\n"], 1, "after 7: the counter went from Some(7) to 7"),
            (&[":7\r\n", ":9\r\n"], 1, "after 7: the counter went from Some(7) to 9"),
            (&["-LOADING\r\n"], 0, "after 0: expected an integer reply, got \"-LOADING\\r\\n\""),
        ] {
            let tally = run(replies);
            assert_eq!(
                (tally.requests, tally.errors.as_slice()),
                (requests, &[error.to_owned()][..])
            );
        }
    }

    #[test]
    fn slow_reply_counts_in_overlapping_ranges() {
        let stalls =
            vec![SlowReply { at_us: 100, took_us: 50 }, SlowReply { at_us: 300, took_us: 70 }];
        let tally = ClientStats { stalls, ..ClientStats::default() };
        for (from, until, longest) in
            [(0, 99, 0), (0, 100, 50), (150, 200, 50), (151, 299, 0), (0, 999, 70)]
        {
            assert_eq!(tally.max_latency_us(from, until), longest, "{from} to {until}");
        }
    }
}
