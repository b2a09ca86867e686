//! Migration preserves the exact state of kernel objects (timers, signals, queues, IPC), and handles memory
//! that is dirtied faster than it can be sent.

use anyhow::{Result, ensure};
use dray_e2e::stage::{PLAIN, Program, perform};

const WAIT: &str = "while [ ! -e /tmp/stop ]; do sleep 0.2; done";

/// Describes one of Dray's own test binaries, with a busybox client.
fn own<'a>(name: &'a str, image: &'a str, command: &'a [&'a str], memory: &'a str) -> Program<'a> {
    Program { name, image, command, args: &[], memory, client: "busybox", ..PLAIN }
}

/// The kernel objects that `dray-state` can hold and that migration supports.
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

/// Checks that a task holding `object` is refused migration with a message containing `says`, and keeps
/// running unharmed.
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

/// A load that rewrites 96 MiB continuously, as fast as the CPU allows.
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
