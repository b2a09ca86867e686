//! The kernel's own objects, each in exactly the state it was left in; and memory that changes faster than it is sent.

use anyhow::{Result, ensure};
use dray_e2e::stage::{PLAIN, Program, perform};

const WAIT: &str = "while [ ! -e /tmp/stop ]; do sleep 0.2; done";

/// A program of ours.
fn own<'a>(name: &'a str, image: &'a str, command: &'a [&'a str], memory: &'a str) -> Program<'a> {
    Program { name, image, command, args: &[], memory, client: "busybox", ..PLAIN }
}

/// What it can hold and what moves.
const MOVES: [&str; 17] = [
    "monotonic",
    "boottime",
    "posix-timer",
    "itimer",
    "timerfd",
    "timerfd-once",
    "signalfd",
    "pending",
    "eventfd",
    "epoll",
    "inotify",
    "pipe",
    "socketpair",
    "memfd",
    "sysv-sem",
    "sysv-shm",
    "sysv-msg",
];

#[test]
fn timers_queues_signals_and_ipc() -> Result<()> {
    let program = own("state", "dray-state", &["/bin/dray-state"], "64Mi");
    perform(Program { args: &MOVES, ..program }, |stage| {
        stage.goes_on()?;
        stage.moved_under(WAIT)?;
        let line = stage.goes_on()?;
        println!("{line}");
        ensure!(line.ends_with("bad 0 {}"), "{line}");
        Ok(())
    })
}

/// It isn't moved for the object it holds, and goes on where it is.
fn stays(object: &str, says: &str) -> Result<()> {
    let program = own(object, "dray-state", &["/bin/dray-state"], "64Mi");
    perform(Program { args: &[object], ..program }, |stage| {
        stage.goes_on()?;
        let refused = stage.refused()?;
        ensure!(refused.contains(says), "{refused}");
        let line = stage.goes_on()?;
        ensure!(line.ends_with("bad 0 {}"), "{line}");
        Ok(())
    })
}

#[test]
fn a_posix_message_queue_stays_and_says_so() -> Result<()> {
    stays("mqueue", "the POSIX message queue /state")
}

#[test]
fn an_eventfd_that_is_a_semaphore_stays_and_says_so() -> Result<()> {
    stays("semaphore-fd", "an eventfd made with EFD_SEMAPHORE")
}

/// All of 96 MiB is written over and over, as fast as a processor can.
const DIRTY: Program<'_> = Program {
    name: "dirty",
    image: "dray-load",
    command: &["/bin/dray-load"],
    args: &["--mib=96", "--threads=2"],
    memory: "256Mi",
    client: "busybox",
    ..PLAIN
};

#[test]
fn memory_that_changes_faster_than_it_is_sent() -> Result<()> {
    perform(DIRTY, |stage| {
        let ask = format!("echo check | nc {} 6379 | head -n 1", stage.ip()?);
        stage.answers(&format!("{ask} | grep -x ok"))?;
        let said = stage.moved_under(&format!(
            "while [ ! -e /tmp/stop ]; do [ \"$({ask})\" = ok ] || exit 1; n=$((n + 1)); done; echo $n checks"
        ))?;
        println!("{said}");
        let after = stage.run(&ask)?;
        ensure!(after.trim() == "ok", "{after}");
        Ok(())
    })
}
