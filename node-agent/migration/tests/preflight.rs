//! Checks that preflight's blockers agree with CRIU: a real container holds each resource, and is
//! then dumped. Needs root, CRIU, `bash`, `unshare`, `nsenter` and `ip`.

#![expect(unreachable_pub, reason = "the fixture is a module of several test binaries")]
#![expect(dead_code, reason = "this binary doesn't use all of the fixture")]

mod fixture;

use std::fs::{self, File};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::thread;

use dray_migration::inject::{self, InjectError};
use dray_migration::preflight::inspect;
use dray_migration::{ExcludedMemory, PostDumpAction, PreparedDump};
use fixture::{Container, criu, workload};
use nix::mount::{MsFlags, mount, umount};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};

/// Not a test: the entry point when this binary runs as the container's workload.
#[test]
fn workload() {
    workload::run_if_asked();
}

/// Starts a container that holds the resource `what`. Returns preflight's blockers and the result
/// of a dump.
fn inspect_and_dump(what: &str, prepare: &dyn Fn(&Path)) -> (Vec<String>, Result<(), String>) {
    let container = Container::holding(what, prepare);
    let report =
        inspect(container.init, &container.freezer(), &[workload::DATA.into()]).expect("a report");
    let blockers = report.blockers.iter().map(ToString::to_string).collect();
    let dumped = PreparedDump::start(&criu(), &container.dump_spec(), &[]).and_then(|prepared| {
        prepared.freeze()?.dump(&ExcludedMemory::new())?.finish(PostDumpAction::Keep)
    });
    (blockers, dumped.map_err(|error| fixture::chain(&error)))
}

/// Asserts that preflight reports the resource `what` as the only blocker, and that the dump fails.
#[track_caller]
fn assert_blocked(what: &str, expected: &str, prepare: &dyn Fn(&Path)) {
    let (blockers, dumped) = inspect_and_dump(what, prepare);
    assert!(
        blockers.len() == 1 && blockers[0].contains(expected),
        "{what}: {blockers:?}, expected {expected:?}"
    );
    assert!(dumped.is_err(), "{what}: preflight reported {blockers:?}, but the dump succeeded");
}

fn nothing(_data: &Path) {}

/// Asserts that preflight reports no blocker for the resource `what`, and that the container
/// survives a dump and restore.
fn assert_migratable(what: &str) {
    let mut container = Container::holding(what, &nothing);
    let report =
        inspect(container.init, &container.freezer(), &[workload::DATA.into()]).expect("a report");
    assert_eq!(report.blockers, [], "{what}");
    assert_survives_restore(what, &mut container);
}

/// Asserts that the container keeps running after a dump and restore.
fn assert_survives_restore(what: &str, container: &mut Container) {
    dump_and_restore(what, container).unwrap_or_else(|error| panic!("{what}: {error}"));
    container.rounds.next();
}

fn dump_and_restore(what: &str, container: &mut Container) -> Result<(), String> {
    let held = container.freeze_for_dump().dump(&ExcludedMemory::new()).expect(what);
    held.finish(PostDumpAction::Kill).expect(what);
    container.wait_until_gone();
    container.restore(&mut |_| Ok(())).map(drop)
}

#[test]
fn supported_resources_are_not_blockers() {
    ["inotify", "fanotify", "unix", "unix-half", "seqpacket"]
        .into_iter()
        .for_each(assert_migratable);
    ["deleted", "mount-namespace", "bits32", "locks"].into_iter().for_each(assert_migratable);
}

#[test]
fn unsupported_kernel_objects_are_blockers() {
    for (what, expected) in [("io_uring", "type io_uring"), ("userfaultfd", "type userfaultfd")] {
        assert_blocked(what, expected, &nothing);
    }

    if mptcp_enabled() {
        assert_blocked("mptcp", "protocol 262", &nothing);
    }
    if perf_events_allowed() {
        assert_blocked("perf", "type perf_event", &nothing);
    }
}

#[test]
fn eventfd_semaphore_is_a_blocker() {
    let what = "semaphore";
    let mut container = Container::holding(what, &nothing);
    let named = |container: &Container| {
        let report = inspect(container.init, &container.freezer(), &[workload::DATA.into()])
            .expect("a report");
        report.blockers.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let blockers = named(&container);
    assert!(
        blockers.len() == 1 && blockers[0].contains("an eventfd created with EFD_SEMAPHORE"),
        "{blockers:?}"
    );

    // CRIU dumps the eventfd without complaint, but restores it without semaphore mode.
    let undone = dump_and_restore(what, &mut container).expect_err("verification should fail");
    assert!(undone.contains("eventfd-semaphore was 1 and would be lost"), "{undone}");
}

#[test]
fn unaccepted_unix_client_does_not_become_root() {
    let what = "unix-backlog";
    let undone = dump_and_restore(what, &mut Container::holding(what, &nothing))
        .expect_err("verification should fail");
    assert!(undone.contains("a client that waits to be accepted"), "{undone}");
}

/// Whether MPTCP is on. Some kernels turn it off, and don't let a container turn it on.
fn mptcp_enabled() -> bool {
    fs::read_to_string("/proc/sys/net/mptcp/enabled").is_ok_and(|enabled| enabled.trim() == "1")
}

/// Whether unprivileged processes may open perf events. Debian's kernels forbid it
/// (`sysctl kernel.perf_event_paranoid`).
fn perf_events_allowed() -> bool {
    let paranoid = fs::read_to_string("/proc/sys/kernel/perf_event_paranoid").unwrap_or_default();
    paranoid.trim().parse().is_ok_and(|level: i32| level <= 2)
}

#[test]
fn unsupported_files_devices_and_mounts_are_blockers() {
    let fuse = |data: &Path| {
        let path = data.join("fuse");
        mknod(&path, SFlag::S_IFCHR, Mode::from_bits_truncate(0o666), makedev(10, 229)).unwrap();
    };
    assert_blocked("device", "the device /data/fuse", &fuse);
    assert_blocked("detached", "outside the container", &nothing);
    assert_blocked("ramfs", "the mount at /tmp/ram has unsupported type ramfs", &nothing);
}

/// The limit is Dray's, and bounds the freeze. It applies only where the file can't be pre-copied.
#[test]
fn huge_deleted_file_is_a_blocker_unless_it_is_in_memory() {
    let ramfs = |data: &Path| {
        umount(data).unwrap();
        mount(Some("ramfs"), data, Some("ramfs"), MsFlags::empty(), Some("mode=777")).unwrap();
    };

    let blockers = |prepare: &dyn Fn(&Path)| {
        let container = Container::holding("huge", prepare);
        let report =
            inspect(container.init, &container.freezer(), &[workload::DATA.into()]).unwrap();
        report.blockers.iter().map(ToString::to_string).collect::<String>()
    };
    assert!(blockers(&ramfs).contains("the deleted file /data/big of 269484032 bytes"));

    assert_eq!(blockers(&nothing), "");
}

#[test]
fn unsupported_processes_are_blockers() {
    assert_blocked("uts-namespace", "its own uts namespace", &nothing);
    let container = Container::start(1);
    let init = container.init;
    let freezer = container.freezer();
    let inspected = inject::inject_syscalls(init, |_| {
        let report = inspect(init, &freezer, &[workload::DATA.into()]);
        Ok::<_, InjectError>(report.unwrap().blockers)
    });
    let message = inspected.unwrap().iter().map(ToString::to_string).collect::<String>();
    assert!(
        message.starts_with("process 1 (") && message.contains("is being traced by host process"),
        "{message}"
    );
}

#[test]
fn unsupported_connections_are_blockers() {
    assert_blocked("backlog", "is not accepting 2 pending connections on 127.0.0.1:7070", &nothing);
    let listens = |data: &Path| {
        let path = data.join("outside.sock");
        let listener = UnixListener::bind(&path).unwrap();
        fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
        listener
    };
    assert_blocked("peer", "unnamed) whose peer is outside", &|data| {
        std::mem::forget(listens(data));
    });
    assert_blocked("peer", "/data/outside.sock) whose peer is outside", &|data| {
        let listener = listens(data);
        thread::spawn(move || listener.incoming().for_each(std::mem::forget));
    });
}

#[test]
fn locks_held_by_the_host_are_blockers() {
    let locked = |data: &Path| {
        let file = File::create(data.join("locked")).unwrap();
        file.lock().unwrap();
        std::mem::forget(file);
    };
    let (blockers, _) = inspect_and_dump("locked", &locked);
    let expected =
        format!("has /data/locked open, which is locked by host process {}", std::process::id());
    assert!(
        blockers.len() == 1 && blockers[0].contains(&expected),
        "{blockers:?}, expected {expected:?}"
    );
}
