//! A self-checking workload for migration tests that holds kernel objects (timers, signals, IPC) and always
//! knows their expected state.
//!
//! It checks and changes every object ten times per second. Each output line includes all failures so far, so
//! tests only need to read the last line.

mod clocks;
mod ipc;
mod queues;
mod signals;
mod sys;

use anyhow::{Context, Result, bail};
use clap::Parser;
use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(100);

/// Hold timers, queues, signals and shared memory, and check their exact state ten times per second
#[derive(Debug, Parser)]
struct Arguments {
    /// Kernel objects to hold (default: all)
    objects: Vec<String>,
}

/// A kernel object that can verify its own state.
trait Object {
    /// Verifies the object's state, and changes it for the next check.
    fn check(&mut self) -> Result<()>;

    /// Returns an optional statistic to print.
    fn figure(&self) -> Option<String> {
        None
    }
}

/// Names of all supported kernel objects.
const ALL: [&str; 19] = [
    "monotonic",
    "boottime",
    "posix-timer",
    "itimer",
    "timerfd",
    "timerfd-once",
    "signalfd",
    "pending",
    "eventfd",
    "semaphore-fd",
    "epoll",
    "inotify",
    "pipe",
    "socketpair",
    "memfd",
    "sysv-sem",
    "sysv-shm",
    "sysv-msg",
    "mqueue",
];

fn make(name: &str) -> Result<Box<dyn Object>> {
    Ok(match name {
        "monotonic" => Box::new(clocks::Clock::begin(libc::CLOCK_MONOTONIC)?),
        "boottime" => Box::new(clocks::Clock::begin(libc::CLOCK_BOOTTIME)?),
        "posix-timer" => Box::new(clocks::Remaining::posix()?),
        "itimer" => Box::new(clocks::Remaining::interval()?),
        "timerfd" => Box::new(clocks::Beats::begin()?),
        "timerfd-once" => Box::new(clocks::Remaining::descriptor()?),
        "signalfd" => Box::new(signals::Queued::begin()?),
        "pending" => Box::new(signals::Pending::begin()?),
        "eventfd" => Box::new(queues::Counter::begin(0)?),
        "semaphore-fd" => Box::new(queues::Counter::begin(libc::EFD_SEMAPHORE)?),
        "epoll" => Box::new(queues::Polled::begin()?),
        "inotify" => Box::new(queues::Watch::begin()?),
        "pipe" => Box::new(queues::Full::begin()?),
        "socketpair" => Box::new(queues::Passed::begin()?),
        "memfd" => Box::new(ipc::Sealed::begin()?),
        "sysv-sem" => Box::new(ipc::Semaphores::begin()?),
        "sysv-shm" => Box::new(ipc::Segment::begin()?),
        "sysv-msg" => Box::new(ipc::Messages::begin()?),
        "mqueue" => Box::new(ipc::Posix::begin()?),
        other => bail!("unknown object {other}; must be one of {}", ALL.join(", ")),
    })
}

fn main() -> Result<()> {
    let Arguments { objects } = Arguments::parse();
    let names = if objects.is_empty() { ALL.map(String::from).to_vec() } else { objects };
    let mut held: Vec<(String, Box<dyn Object>)> = Vec::new();
    for name in names {
        let object = make(&name).with_context(|| name.clone())?;
        held.push((name, object));
    }
    let mut wrong: BTreeMap<String, String> = BTreeMap::new();
    for tick in 1_u64.. {
        for (name, object) in &mut held {
            if let Err(error) = object.check() {
                wrong.entry(name.clone()).or_insert_with(|| format!("tick {tick}: {error:#}"));
            }
        }
        let figures: Vec<String> =
            held.iter().filter_map(|(name, o)| Some(format!("{name}: {}", o.figure()?))).collect();
        println!("tick {tick}; {}; bad {} {wrong:?}", figures.join(", "), wrong.len());
        thread::sleep(TICK);
    }
    Ok(())
}
