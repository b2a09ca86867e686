//! The clients of the load-balancing demo, calibrated so that one service fits a node and two
//! don't, whatever the machine's speed.
//!
//! The calibration sees only CPU time. It must never react to latency or to migrations, or the
//! clients would cause the relief that the demo credits to the balancer.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dray_e2e::client::read_integer;
use rustix::time::{ClockId, clock_gettime};

pub(crate) const SERVICES: [&str; 3] = ["cart", "search", "profile"];
/// Time at which the load rises, in seconds.
pub(crate) const RISE_S: f32 = 20.0;
/// Factor by which the request rate rises.
pub(crate) const RISE_FACTOR: u32 = 5;
/// The CPU time that a request costs its service.
pub(crate) const REQUEST_CPU: Duration = Duration::from_millis(3);
/// The share of a node that a busy service needs: over half, and well below the balancer's 80 %.
const BUSY_PERCENT: u32 = 58;
/// Number of requests between two corrections of their size: about a second before the load rises.
const BATCH_REQUESTS: u32 = 20;
/// A first guess at the script iterations that take [`REQUEST_CPU`].
const INITIAL_LOOPS: u64 = 200_000;

/// The size of the nodes, and the request rate that goes with it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sizing {
    pub(crate) node_cpu_millis: u32,
    /// Each client's request interval after the load has risen.
    busy_period: Duration,
}

impl Sizing {
    /// Gives each node a quarter of the available CPU, which leaves over half to the daemons and
    /// clients. A smaller node than the minimum couldn't hold the services' reservations.
    pub(crate) fn for_machine(available_cpu_millis: u32) -> Sizing {
        let node_cpu_millis = (available_cpu_millis / 4).clamp(200, 400);
        let service_cpu_millis = node_cpu_millis * BUSY_PERCENT / 100;
        Sizing { node_cpu_millis, busy_period: REQUEST_CPU * 1000 / service_cpu_millis }
    }

    /// Returns the rate of all clients together after the load has risen.
    pub(crate) fn busy_requests_per_s(self) -> f32 {
        SERVICES.len() as f32 / self.busy_period.as_secs_f32()
    }
}

/// Measures the CPU that one busy thread per service gets on this machine now, in millicores.
pub(crate) fn measure_available_cpu_millis() -> Result<u32> {
    const SPIN_TIME: Duration = Duration::from_millis(500);

    let before = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime))?;
    let started = Instant::now();
    scope(|scope| {
        for _ in SERVICES {
            scope.spawn(|| while started.elapsed() < SPIN_TIME {});
        }
    });

    let used = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime))? - before;
    Ok(u32::try_from(used.as_micros() * 1000 / started.elapsed().as_micros())?)
}

/// What all clients share.
pub(crate) struct Traffic {
    pub(crate) sizing: Sizing,
    pub(crate) started: Instant,
    pub(crate) is_stopped: AtomicBool,
    /// Receives each request's send time in seconds, and its latency in milliseconds.
    pub(crate) latencies: Sender<(f32, f32)>,
}

impl Traffic {
    /// Sends requests at a fixed rate until the traffic is stopped.
    pub(crate) fn run_client(&self, stream: &TcpStream) -> Result<()> {
        let busy_period = self.sizing.busy_period;
        let mut loops = INITIAL_LOOPS;
        let mut cpu_before = service_cpu_time(stream)?;
        let mut sent: u64 = 0;
        let mut due = self.started;

        while !self.is_stopped.load(Ordering::Relaxed) {
            let at_s = self.started.elapsed().as_secs_f32();
            let (count, took) = request(stream, loops)?;
            sent += 1;
            ensure!(count == sent, "after {sent} increments, the counter is {count}");
            self.latencies.send((at_s, took.as_secs_f32() * 1000.0))?;

            // A shared or throttled CPU changes its speed, so one measurement isn't enough.
            if sent.is_multiple_of(u64::from(BATCH_REQUESTS)) {
                let cpu_now = service_cpu_time(stream)?;
                loops = corrected_loops(loops, cpu_before, cpu_now);
                cpu_before = cpu_now;
            }

            // A client that has fallen behind catches up, but only by a few requests.
            let period = if at_s < RISE_S { RISE_FACTOR * busy_period } else { busy_period };
            due = (due + period).max(Instant::now() - 10 * busy_period);
            sleep(due.saturating_duration_since(Instant::now()));
        }

        Ok(())
    }
}

/// Returns the script iterations that take [`REQUEST_CPU`], given the service's CPU time before and
/// after a batch of requests with `loops` iterations each.
fn corrected_loops(loops: u64, cpu_before: Duration, cpu_after: Duration) -> u64 {
    // A migration may reset the process's CPU time.
    let Some(used) = cpu_after.checked_sub(cpu_before) else { return loops };

    // The bounds keep one odd batch from changing the load much.
    let wanted = REQUEST_CPU * BATCH_REQUESTS;
    let used = used.clamp(wanted / 2, wanted * 2);
    let corrected = u128::from(loops) * wanted.as_micros() / used.as_micros();
    u64::try_from(corrected).unwrap_or(loops).max(1000)
}

/// Sends one request that makes Redis burn CPU and increment a counter. Returns the counter and the
/// latency.
fn request(mut stream: &TcpStream, loops: u64) -> Result<(u64, Duration)> {
    // Redis caches every script, so the size is an argument.
    const SCRIPT: &str =
        "local x=0 for i=1,tonumber(ARGV[1]) do x=x+i end return redis.call('incr','n')";

    let started = Instant::now();
    stream.write_all(format!("EVAL \"{SCRIPT}\" 0 {loops}\r\n").as_bytes())?;
    Ok((read_integer(&mut BufReader::new(stream))?, started.elapsed()))
}

/// Asks Redis how much CPU time it has used.
fn service_cpu_time(mut stream: &TcpStream) -> Result<Duration> {
    stream.write_all(b"INFO cpu\r\n")?;
    read_cpu_time(&mut BufReader::new(stream)).context("failed to read Redis's CPU time")
}

fn read_cpu_time(reply: &mut impl BufRead) -> Result<Duration> {
    let mut header = String::new();
    reply.read_line(&mut header)?;
    let length = header.strip_prefix('$').with_context(|| format!("got {header:?}"))?;
    let mut info = String::new();
    Read::take(reply, length.trim_end().parse::<u64>()? + 2).read_to_string(&mut info)?;

    let mut seconds = 0.0;
    for key in ["used_cpu_sys:", "used_cpu_user:"] {
        let value = info.lines().find_map(|line| line.strip_prefix(key));
        seconds += value.with_context(|| format!("no {key} in {info:?}"))?.parse::<f64>()?;
    }

    Ok(Duration::try_from_secs_f64(seconds)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_service_fits_a_node_and_two_do_not() {
        for (available, node) in [(3000, 400), (2000, 400), (1000, 250), (300, 200)] {
            let sizing = Sizing::for_machine(available);
            let service = REQUEST_CPU.as_micros() * 1000 / sizing.busy_period.as_micros();

            assert_eq!(sizing.node_cpu_millis, node);
            assert!((51..70).contains(&(service * 100 / u128::from(node))), "{sizing:?}");
        }
    }

    #[test]
    fn request_cost_follows_a_changing_cpu_speed() {
        let mut loops = INITIAL_LOOPS;
        for loop_ns in [3, 10, 17, 100] {
            let cost = |loops: u64| Duration::from_nanos(200_000 + loops * loop_ns);
            for _ in 0..6 {
                loops = corrected_loops(loops, Duration::ZERO, cost(loops) * BATCH_REQUESTS);
            }

            assert!(cost(loops).abs_diff(REQUEST_CPU) < REQUEST_CPU / 50, "{loop_ns}: {loops}");
        }
    }

    #[test]
    fn reset_cpu_time_corrects_nothing() {
        assert_eq!(corrected_loops(5000, Duration::from_secs(9), Duration::ZERO), 5000);
    }

    #[test]
    fn cpu_time_is_system_plus_user() {
        let info = "# CPU\r\nused_cpu_sys:0.25\r\nused_cpu_user:1.5\r\nused_cpu_sys_children:9\r\n";
        let reply = format!("${}\r\n{info}\r\n", info.len());
        let mut unread = reply.as_bytes();

        assert_eq!(read_cpu_time(&mut unread).unwrap(), Duration::from_millis(1750));
        assert!(unread.is_empty());
    }
}
