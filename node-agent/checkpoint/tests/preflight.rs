//! Checks that preflight's blockers agree with CRIU: a real container holds each resource, and is then
//! dumped. Needs root, CRIU, `bash`, `unshare`, `nsenter` and `ip`.

#![expect(unreachable_pub, reason = "the fixture is a module of several test binaries")]
#![expect(dead_code, reason = "this binary doesn't use all of the fixture")]

mod fixture;

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::thread;

use container_checkpoint::inject::{self, InjectError};
use container_checkpoint::preflight::inspect;
use container_checkpoint::{Carried, DumpHooks, Fate, dump};
use fixture::{Container, criu, workload};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};

/// Not a test: the entry point when this binary runs as the container's workload.
#[test]
fn workload() {
    workload::run_if_asked();
}

/// Starts a container that holds the resource `what`. Returns preflight's blockers and the result of a dump.
fn try_it(what: &str, prepare: &dyn Fn(&Path)) -> (Vec<String>, Result<(), String>) {
    let container = Container::holding(what, prepare);
    let report = inspect(container.init, &container.freezer(), &[workload::DATA.into()]).expect("a report");
    let blockers = report.blockers.iter().map(ToString::to_string).collect();
    let hooks =
        DumpHooks { ready: &mut || Ok(()), frozen: &mut || Ok(Carried::new()), held: &mut |_| Fate::Keep };
    let dumped = dump(&criu(), &container.dump_spec(), hooks);
    (blockers, dumped.map(drop).map_err(|error| fixture::chain(&error)))
}

/// Asserts that preflight reports the resource `what` as the only blocker, and that the dump fails.
#[track_caller]
fn check(what: &str, says: &str, prepare: &dyn Fn(&Path)) {
    let (blockers, dumped) = try_it(what, prepare);
    assert!(blockers.len() == 1 && blockers[0].contains(says), "{what}: {blockers:?}, expected {says:?}");
    assert!(dumped.is_err(), "{what}: preflight reported {blockers:?}, but the dump succeeded");
}

fn nothing(_data: &Path) {}

/// Asserts that preflight reports no blocker for the resource `what`, and that the container survives a dump
/// and restore.
fn check_carried(what: &str) {
    let mut container = Container::holding(what, &nothing);
    let report = inspect(container.init, &container.freezer(), &[workload::DATA.into()]).expect("a report");
    assert_eq!(report.blockers, [], "{what}");
    move_on(what, &mut container);
}

/// Asserts that the container keeps running after a dump and restore.
fn move_on(what: &str, container: &mut Container) {
    try_move(what, container).unwrap_or_else(|error| panic!("{what}: {error}"));
    container.rounds.next();
}

fn try_move(what: &str, container: &mut Container) -> Result<(), String> {
    let hooks =
        DumpHooks { ready: &mut || Ok(()), frozen: &mut || Ok(Carried::new()), held: &mut |_| Fate::Kill };
    let dumped = dump(&criu(), &container.dump_spec(), hooks);
    dumped.unwrap_or_else(|error| panic!("{what}: {}", fixture::chain(&error)));
    container.wait_until_gone();
    container.restore(&mut |_| Ok(())).map(drop)
}

#[test]
fn what_can_be_carried_is_no_blocker() {
    ["inotify", "fanotify", "unix", "unix-half", "seqpacket"].into_iter().for_each(check_carried);
    ["deleted", "mount-namespace", "bits32", "locks"].into_iter().for_each(check_carried);
}

#[test]
fn kernel_objects() {
    for (what, says) in
        [("io_uring", "type io_uring"), ("userfaultfd", "type userfaultfd"), ("mptcp", "protocol 262")]
    {
        check(what, says, &nothing);
    }
    if may_count_events() {
        check("perf", "type perf_event", &nothing);
    }
}

#[test]
fn what_would_be_another_thing_after_a_restore() {
    if !says_what_is_a_semaphore() {
        return;
    }
    let what = "semaphore";
    let mut container = Container::holding(what, &nothing);
    let named = |container: &Container| {
        let report =
            inspect(container.init, &container.freezer(), &[workload::DATA.into()]).expect("a report");
        report.blockers.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let blockers = named(&container);
    assert!(
        blockers.len() == 1 && blockers[0].contains("an eventfd made with EFD_SEMAPHORE"),
        "{blockers:?}"
    );
    // CRIU dumps the eventfd without complaint, but restores it without semaphore mode.
    let undone = try_move(what, &mut container).expect_err("verification should fail");
    assert!(undone.contains("eventfd-semaphore was 1 and would be lost"), "{undone}");
}

#[test]
fn a_unix_client_that_waits_does_not_become_root() {
    let what = "unix-backlog";
    let undone = try_move(what, &mut Container::holding(what, &nothing)).expect_err("verification should fail");
    assert!(undone.contains("a client that waits to be accepted"), "{undone}");
}

/// Whether fdinfo shows an eventfd's semaphore mode, which it does since Linux 6.5 (`fs/eventfd.c`).
fn says_what_is_a_semaphore() -> bool {
    let semaphore = fixture::holding::semaphore().expect("an eventfd");
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", semaphore.as_raw_fd())).expect("fdinfo");
    info.contains("eventfd-semaphore")
}

/// Whether unprivileged processes may open perf events. Debian's kernels forbid it
/// (`sysctl kernel.perf_event_paranoid`).
fn may_count_events() -> bool {
    let paranoid = fs::read_to_string("/proc/sys/kernel/perf_event_paranoid").unwrap_or_default();
    paranoid.trim().parse().is_ok_and(|level: i32| level <= 2)
}

#[test]
fn files_devices_and_mounts() {
    let fuse = |data: &Path| {
        let path = data.join("fuse");
        mknod(&path, SFlag::S_IFCHR, Mode::from_bits_truncate(0o666), makedev(10, 229)).unwrap();
    };
    check("device", "the device /data/fuse", &fuse);
    check("detached", "outside of the container", &nothing);
    check("huge", "the deleted file /tmp/big of 269484032 bytes", &nothing);
    check("ramfs", "/tmp/ram is a mount of type ramfs", &nothing);
}

#[test]
fn processes() {
    check("uts-namespace", "a uts namespace of its own", &nothing);
    let container = Container::start(1);
    let (init, freezer) = (container.init, container.freezer());
    let inspected = inject::visit(init, |_| {
        let report = inspect(init, &freezer, &[workload::DATA.into()]);
        Ok::<_, InjectError>(report.unwrap().blockers)
    });
    let said = inspected.unwrap().iter().map(ToString::to_string).collect::<String>();
    assert!(said.starts_with("process 1 (") && said.contains("is being traced by process"), "{said}");
}

#[test]
fn connections() {
    check("backlog", "doesn't accept the 2 connections that wait at 127.0.0.1:7070", &nothing);
    let listens = |data: &Path| {
        let path = data.join("outside.sock");
        let listener = UnixListener::bind(&path).unwrap();
        fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
        listener
    };
    check("peer", "without an address) whose other end is outside", &|data| {
        std::mem::forget(listens(data));
    });
    check("peer", "/data/outside.sock) whose other end is outside", &|data| {
        let listener = listens(data);
        thread::spawn(move || listener.incoming().for_each(std::mem::forget));
    });
}

#[test]
fn locks_held_outside() {
    let locked = |data: &Path| {
        let file = File::create(data.join("locked")).unwrap();
        file.lock().unwrap();
        std::mem::forget(file);
    };
    let (blockers, _) = try_it("locked", &locked);
    let says = format!("has /data/locked open, which process {} of the node has locked", std::process::id());
    assert!(blockers.len() == 1 && blockers[0].contains(&says), "{blockers:?}, expected {says:?}");
}
