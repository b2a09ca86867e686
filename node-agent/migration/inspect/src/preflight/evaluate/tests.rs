use std::collections::BTreeMap;

use super::super::diag::AcceptQueue;
use super::super::facts::MemoryUsage;
use super::super::report::Name;
use super::*;

pub(in crate::preflight) fn sample(pid: i32) -> ProcessFacts {
    ProcessFacts {
        pid,
        name: Name { pid: pid - 100, command: "prog".into() },
        parent: 101,
        session: 1,
        tracer: 0,
        has_too_many_queued_signals: false,
        open_files_max: None,
        bits32: false,
        threads: 1,
        mapping_count: 0,
        memory: MemoryUsage::default(),
        huge_bytes: 0,
        namespaces: BTreeMap::from([("net".into(), 1), ("user".into(), 2)]),
        descriptors: Vec::new(),
        mappings: Vec::new(),
    }
}

fn open(link: &str) -> Descriptor {
    Descriptor { fd: 3, link: link.into(), mount: 7, file: (1, 1), ..Descriptor::default() }
}

/// Builds a container with one mount, an init process, and process 5 holding `descriptors`.
fn container(descriptors: Vec<Descriptor>) -> ContainerFacts {
    let root = Mount { id: 7, point: "/".into(), kind: "overlay".into(), device: "0:40".into() };
    ContainerFacts {
        init: sample(101),
        unsupported_root: None,
        address_space_sharers: BTreeSet::new(),
        half_open: BTreeSet::new(),
        closed_peer_inodes: BTreeSet::new(),
        processes: vec![sample(101), ProcessFacts { descriptors, ..sample(105) }],
        mounts: vec![root],
        multicast_groups: 0,
        cgroup_setting: None,
        unix_sockets: BTreeMap::new(),
        stalled_listeners: Vec::new(),
        locks: Vec::new(),
        lock_file_blockers: Vec::new(),
        memory_limit_blocker: None,
    }
}

#[track_caller]
fn check(facts: &ContainerFacts, expected: &[&str]) {
    let found: Vec<String> = find_blockers(facts, &[]).iter().map(ToString::to_string).collect();
    assert_eq!(found.len(), expected.len(), "{found:?}");
    assert!(
        found.iter().zip(expected).all(|(found, expected)| found.contains(expected)),
        "{found:?}, expected {expected:?}"
    );
}

#[track_caller]
fn check_descriptor(fd: Descriptor, expected: Option<&str>) {
    check(&container(vec![fd]), expected.as_slice());
}

#[test]
fn unsupported_descriptors_block() {
    for carried in ["/etc/hosts", "pipe:[1]", "anon_inode:[eventpoll]", "anon_inode:inotify"] {
        check_descriptor(open(carried), None);
    }

    for (refused, says) in [
        (
            "anon_inode:[io_uring]",
            "process 5 (prog) uses a kernel object of type io_uring (fd 3): disable",
        ),
        ("anon_inode:[perf_event]", "type perf_event"),
        ("anon_inode:bpf-prog", "type bpf-prog"),
        ("/secretmem (deleted)", "uses secret memory"),
        ("anon_inode:[userfaultfd]", "type userfaultfd"),
    ] {
        check_descriptor(open(refused), Some(says));
    }

    let semaphore = Descriptor { is_semaphore: true, ..open("anon_inode:[eventfd]") };
    check_descriptor(
        semaphore,
        Some("process 5 (prog) uses an eventfd created with EFD_SEMAPHORE (fd 3): have"),
    );

    let elsewhere = |link| Descriptor { mount: 3, ..open(link) };
    check_descriptor(elsewhere("/dev/pts/4"), Some("/dev/pts/4 open (fd 3), which is outside"));
    check_descriptor(elsewhere("/memfd:jit (deleted)"), None);
}

#[test]
fn unsupported_devices_block() {
    for (link, major, minor, says) in [
        ("/dev/null", 1, 3, None),
        ("/dev/pts/0", 136, 0, None),
        ("/dev/tty", 5, 0, None),
        ("/dev/net/tun", 10, 200, None),
        ("/dev/kvm", 10, 232, Some("the device /dev/kvm")),
        ("/dev/ttyS0", 4, 64, Some("the device /dev/ttyS0")),
    ] {
        let device = Some(Device { block: false, major, minor });
        check_descriptor(Descriptor { device, ..open(link) }, says);
    }

    let pressure = |flags| Descriptor { flags, ..open("/proc/pressure/memory") };
    check_descriptor(pressure(libc::O_RDONLY), None);
    check_descriptor(pressure(libc::O_RDWR), Some("pressure trigger"));
    let device = Some(Device { block: true, major: 8, minor: 0 });
    check_descriptor(Descriptor { device, ..open("/dev/sda") }, Some("the device /dev/sda"));
}

#[test]
fn unlinked_files_are_counted_once() {
    let gone = |link, bytes| Descriptor { deleted_bytes: Some(bytes), ..open(link) };
    let all =
        vec![open("/etc/hosts"), gone("/tmp/a (deleted)", 5), gone("/memfd:jit (deleted)", 70)];
    let ContainerFacts { mut processes, .. } = container(all);

    let mapping = Mapping {
        link: "/tmp/a (deleted)".into(),
        inode: 1,
        deleted_bytes: Some(5),
        storage: Storage::Other,
        device: None,
    };
    processes[0].mappings.push(mapping);
    processes[0].descriptors.push(gone("/tmp/b (deleted)", 300));

    for (link, storage) in
        [("/a", Storage::Tmpfs), ("/b", Storage::HugePages), ("/c", Storage::WritableLayer)]
    {
        processes[0].descriptors.push(Descriptor { storage, ..gone(link, 1 << 30) });
    }

    let expected = UnlinkedBytes {
        memory: 70 + (1 << 30),
        huge_pages: 1 << 30,
        writable_layer: 1 << 30,
        ghosts: 305,
    };
    assert_eq!(unlinked_bytes(&processes), expected);
}

#[test]
fn oversized_deleted_files_block() {
    let gone = |bytes| Descriptor { deleted_bytes: Some(bytes), ..open("/tmp/big (deleted)") };
    check_descriptor(gone(256 << 20), None);
    check_descriptor(Descriptor { storage: Storage::WritableLayer, ..gone(1 << 30) }, None);
    check_descriptor(
        gone((256 << 20) + 1),
        Some("the deleted file /tmp/big of 268435457 bytes, which exceeds"),
    );

    let mapping = |link: &str, deleted_bytes| Mapping {
        link: link.into(),
        inode: 1,
        deleted_bytes,
        storage: Storage::Other,
        device: None,
    };

    let mut facts = container(vec![gone(300 << 20)]);
    facts.processes[1].mappings = vec![
        mapping("/tmp/big (deleted)", Some(300 << 20)),
        mapping("/tmp/other (deleted)", Some(301 << 20)),
        mapping("/dev/zero (deleted)", Some(302 << 20)),
        mapping("anon_inode:[io_uring]", None),
    ];

    check(&facts, &["/tmp/big of", "/tmp/other of", "type io_uring mapped"]);
}

#[test]
fn unsupported_socket_types_block() {
    let socket = |family, kind, protocol, says| {
        let socket = Some(SocketFacts { family, kind, protocol, has_ulp: false });
        check_descriptor(Descriptor { socket, ..open("socket:[1]") }, says);
    };
    socket(libc::AF_INET6, libc::SOCK_STREAM, libc::IPPROTO_TCP, None);
    socket(libc::AF_INET, libc::SOCK_RAW, libc::IPPROTO_ICMP, None);
    socket(libc::AF_UNIX, libc::SOCK_STREAM, 0, None);
    socket(libc::AF_INET, libc::SOCK_DGRAM, libc::IPPROTO_ICMP, Some("a socket of"));
    socket(libc::AF_INET, libc::SOCK_STREAM, libc::IPPROTO_MPTCP, Some("GODEBUG=multipathtcp=0"));
    socket(libc::AF_INET, libc::SOCK_STREAM, libc::IPPROTO_SCTP, Some("a socket of"));
    socket(libc::AF_VSOCK, libc::SOCK_STREAM, 0, Some("a socket of"));

    let family = libc::AF_INET;
    let kind = libc::SOCK_STREAM;
    let protocol = libc::IPPROTO_TCP;
    let layered = Some(SocketFacts { family, kind, protocol, has_ulp: true });
    check_descriptor(Descriptor { socket: layered, ..open("socket:[1]") }, Some("kTLS"));
}

fn unix_socket(fd: i32, inode: u64) -> Descriptor {
    let socket = Some(SocketFacts {
        family: libc::AF_UNIX,
        kind: libc::SOCK_STREAM,
        protocol: 0,
        has_ulp: false,
    });
    Descriptor { fd, file: (9, inode), socket, ..open("socket:[..]") }
}

#[test]
fn external_unix_peers_block() {
    let to = |peer| UnixSocket { peer: Some(peer), ..UnixSocket::default() };
    let named = UnixSocket { name: Some("/run/outside.sock".into()), ..UnixSocket::default() };
    let listener = UnixSocket { waiting: vec![50], ..UnixSocket::default() };
    let inside = [(3, 30), (4, 40), (5, 50), (6, 55), (7, 60), (8, 65)];
    let mut facts = container(inside.iter().map(|(fd, inode)| unix_socket(*fd, *inode)).collect());

    // A socket pair, a client queued at a listener in the container, a socket with a named external
    // peer, and a client queued at an external listener.
    let all = [
        (30, to(40)),
        (40, to(30)),
        (50, to(0)),
        (55, listener),
        (60, to(70)),
        (70, named),
        (65, to(0)),
    ];
    facts.unix_sockets = BTreeMap::from(all);

    check(
        &facts,
        &[
            "(fd 7, /run/outside.sock) whose peer is outside",
            "(fd 8, unnamed) whose peer is outside",
        ],
    );
}

#[test]
fn unaccepted_connections_block() {
    let socket = Some(SocketFacts {
        family: libc::AF_INET,
        kind: libc::SOCK_STREAM,
        protocol: libc::IPPROTO_TCP,
        has_ulp: false,
    });
    let mut facts = container(vec![Descriptor { file: (9, 33), socket, ..open("socket:[33]") }]);

    let address = ([0, 0, 0, 0], 80).into();
    facts.stalled_listeners = vec![
        AcceptQueue { address, connections: 4, inode: 33 },
        // This listener's process has already exited.
        AcceptQueue { address, connections: 1, inode: 34 },
    ];

    check(&facts, &["process 5 (prog) is not accepting 4 pending connections on 0.0.0.0:80"]);
}

#[test]
fn external_file_locks_block() {
    let lock = |holder, inode| {
        let line = format!("1: FLOCK  ADVISORY  WRITE {holder} 08:00:{inode} 0 EOF");
        locks::LockEntry::parse(&line).expect("a lock")
    };

    // Process 4002 has exited, and the container's process inherited its lock.
    let inherited = lock(4002, 80);
    let file = inherited.file;
    let mut facts =
        container(vec![Descriptor { file, locks: vec![inherited], ..open("/data/db.lock") }]);
    facts.locks = vec![lock(105, 80), lock(4000, 81), lock(4001, 80), inherited];

    check(&facts, &["has /data/db.lock open, which is locked by host process 4001"]);
}

#[test]
fn write_leases_on_files_that_are_copied_block() {
    let lease = |access: &str, device: &str| {
        let line = format!("1: LEASE  ACTIVE    {access} 105 {device}:80 0 EOF");
        locks::LockEntry::parse(&line).expect("a lease")
    };
    let tmpfs = Mount { id: 8, point: "/run".into(), kind: "tmpfs".into(), device: "0:31".into() };

    for (entry, deleted_bytes, blocks) in [
        (lease("WRITE", "08:00"), None, false),
        (lease("WRITE", "08:00"), Some(1), true),
        (lease("WRITE", "00:1f"), None, true),
        (lease("READ", "00:1f"), Some(1), false),
    ] {
        let fd = Descriptor { deleted_bytes, locks: vec![entry], ..open("/file") };
        let mut facts = container(vec![fd]);
        facts.mounts.push(tmpfs.clone());
        facts.locks.push(entry);
        check(&facts, blocks.then_some("write lease (fd 3)").as_slice());

        facts.processes[1].descriptors.clear();
        facts.processes[1].mappings.push(Mapping {
            link: "/file".into(),
            inode: 80,
            deleted_bytes,
            storage: Storage::Other,
            device: None,
        });
        check(&facts, blocks.then_some("write lease mapped into memory").as_slice());
    }
}

#[test]
fn traced_exec_and_namespaced_processes_block() {
    let with = |process: ProcessFacts| ContainerFacts {
        processes: vec![sample(101), process],
        ..container(Vec::new())
    };
    check(&with(sample(105)), &[]);
    check(&with(ProcessFacts { tracer: 55, ..sample(105) }), &["traced by host process 55"]);
    check(&with(ProcessFacts { parent: 9, ..sample(105) }), &["from outside"]);
    check(&with(ProcessFacts { session: 0, ..sample(105) }), &["from outside"]);
    check(&with(ProcessFacts { parent: 9, ..sample(101) }), &[]);
    let namespaces = BTreeMap::from([("net".into(), 3), ("user".into(), 2)]);
    check(&with(ProcessFacts { namespaces, ..sample(105) }), &["its own net namespace"]);
}

#[test]
fn entering_command_is_not_taken_for_a_sandbox() {
    let namespaces = BTreeMap::from([("net".into(), 3), ("user".into(), 2)]);
    let entering = ProcessFacts { parent: 9, session: 0, namespaces, ..sample(105) };
    let facts = ContainerFacts { processes: vec![sample(101), entering], ..container(Vec::new()) };

    let blockers = without_blockers_of_execs(find_blockers(&facts, &[]), &facts);

    assert_eq!(blockers, [Blocker::Entered { process: sample(105).name }]);
}

#[test]
fn exec_command_is_the_only_blocker_in_its_session() {
    let profiler = |pid, parent, session| ProcessFacts {
        parent,
        session,
        descriptors: vec![open("anon_inode:[perf_event]")],
        ..sample(pid)
    };
    let command = profiler(105, 9, 5);
    let its_child = profiler(106, 105, 5);
    let daemon = profiler(107, 101, 7);
    let traced_init = ProcessFacts { tracer: 106, ..sample(101) };
    let processes = vec![traced_init, command, its_child, daemon];
    let facts = ContainerFacts { processes, ..container(Vec::new()) };

    let blockers = without_blockers_of_execs(find_blockers(&facts, &[]), &facts);

    assert_eq!(blockers.len(), 2, "{blockers:?}");
    assert_eq!(blockers[0], Blocker::Entered { process: sample(105).name });
    assert_eq!(blockers[1].culprit(), Some(&sample(107).name));
    assert_eq!(lasting_pids(&facts), [101, 107]);
}

#[test]
fn unprovided_mounts_block() {
    let mount = |id, point: &str, kind: &str, device: &str| Mount {
        id,
        point: point.into(),
        kind: kind.into(),
        device: device.into(),
    };

    let mounted = [
        mount(1, "/", "overlay", "0:40"),
        mount(2, "/proc", "proc", "0:41"),
        mount(3, "/data", "ext4", "8:1"),
        mount(4, "/data/again", "ext4", "8:1"),
        mount(5, "/mnt", "nfs4", "0:50"),
    ];
    let found = mount_blockers(&mounted, &[PathBuf::from("/data")]);
    assert_eq!(found, [Blocker::Mount { path: "/mnt".into(), kind: "nfs4".into() }]);

    assert_eq!(mount_blockers(&mounted, &[]).len(), 3);
}
