//! Migration preserves the exact state of kernel objects (timers, signals, queues, IPC), and
//! handles memory that is dirtied faster than it can be sent.

use anyhow::{Result, ensure};
use dray_e2e::app_fixture::{AppSpec, DEFAULT_APP, with_app};

const IDLE_CLIENT_SCRIPT: &str = "while [ ! -e /tmp/stop ]; do sleep 0.2; done";

/// Describes one of Dray's own test binaries, with a busybox client.
fn test_binary<'a>(
    name: &'a str,
    image: &'a str,
    command: &'a [&'a str],
    memory: &'a str,
) -> AppSpec<'a> {
    AppSpec { name, image, command, args: &[], memory, client: "busybox", ..DEFAULT_APP }
}

/// The kernel objects that `dray-state` can hold and that migration supports.
const MIGRATABLE_OBJECTS: [&str; 17] = [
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
    let program = test_binary("state", "dray-state", &["/bin/dray-state"], "64Mi");
    with_app(AppSpec { args: &MIGRATABLE_OBJECTS, ..program }, |stage| {
        stage.wait_for_progress()?;
        stage.migrate_under_load(IDLE_CLIENT_SCRIPT)?;
        let line = stage.wait_for_progress()?;
        println!("{line}");
        ensure!(line.ends_with("bad 0 {}"), "{line}");
        Ok(())
    })
}

/// Checks that a task holding `object` is refused migration with a message containing `says`, and
/// keeps running unharmed.
fn check_blocks_migration(object: &str, expected: &str) -> Result<()> {
    let program = test_binary(object, "dray-state", &["/bin/dray-state"], "64Mi");
    with_app(AppSpec { args: &[object], ..program }, |stage| {
        stage.wait_for_progress()?;
        let refused = stage.expect_abort()?;
        ensure!(refused.contains(expected), "{refused}");
        let line = stage.wait_for_progress()?;
        ensure!(line.ends_with("bad 0 {}"), "{line}");
        Ok(())
    })
}

#[test]
fn posix_message_queue_blocks_migration() -> Result<()> {
    check_blocks_migration("mqueue", "the POSIX message queue /state")
}

#[test]
fn semaphore_eventfd_blocks_migration() -> Result<()> {
    check_blocks_migration("semaphore-fd", "an eventfd created with EFD_SEMAPHORE")
}

/// A load that rewrites 96 MiB continuously, as fast as the CPU allows.
const DIRTY: AppSpec<'_> = AppSpec {
    name: "dirty",
    image: "dray-load",
    command: &["/bin/dray-load"],
    args: &["--mib=96", "--threads=2"],
    memory: "256Mi",
    client: "busybox",
    ..DEFAULT_APP
};

#[test]
fn dirty_rate_above_transfer_rate() -> Result<()> {
    with_app(DIRTY, |stage| {
        let check_command = format!("echo check | nc {} 6379 | head -n 1", stage.ip()?);
        stage.run_until_ok(&format!("{check_command} | grep -x ok"))?;
        let output = stage.migrate_under_load(&format!(
            "while [ ! -e /tmp/stop ]; do [ \"$({check_command})\" = ok ] || exit 1; n=$((n + \
             1)); done; echo $n checks"
        ))?;
        println!("{output}");

        let after = stage.run(&check_command)?;
        ensure!(after.trim() == "ok", "{after}");
        Ok(())
    })
}
