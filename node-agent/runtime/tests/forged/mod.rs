//! Tests of CRIU image validation, using real dumps tampered with by a malicious source, and
//! containers from less restrictive nodes.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use dray_migration::criu::wire::{self, RawMessage};
use dray_runtime::{Bundle, RestoreHook, ShimEvent};
use nix::sys::stat::stat;

use crate::node::{HOST_ID_BASE, Node, TEST_TIMEOUT, eventually, sh};
use crate::{
    COUNTER, Checkpoint, copy, dump_container, prepare, restore_until, start_logging_script,
};

/// The expected error text, and a function that tampers with the image directory.
type Forgery = (&'static str, fn(&Path));

/// Returns the first image file whose name starts with `name`.
fn image(dir: &Path, name: &str) -> PathBuf {
    let all = fs::read_dir(dir).expect("images").flatten();
    all.filter(|file| file.file_name().to_string_lossy().starts_with(name))
        .map(|file| file.path())
        .min()
        .expect(name)
}

fn edit_entries(dir: &Path, name: &str, change: impl FnOnce(&mut Vec<RawMessage<'_>>)) {
    let path = image(dir, name);
    let bytes = fs::read(&path).expect("read");
    let (magic, body) = bytes.split_at(if name == "inventory" { 4 } else { 8 });
    let mut entries = wire::entries(body).collect::<Result<_, _>>().expect("entries");
    change(&mut entries);
    fs::write(path, [magic, &wire::encode_body(&entries)].concat()).expect("write");
}

/// Applies `change` to every message at `field_path`. The numbers come from CRIU's `.proto` files,
/// so that they also check those that Dray declares.
fn edit(dir: &Path, name: &str, field_path: &[u32], change: impl Fn(&mut RawMessage<'_>)) {
    edit_entries(dir, name, |entries| {
        entries.iter_mut().for_each(|entry| descend(entry, field_path, &change))
    });
}

fn descend(message: &mut RawMessage<'_>, field_path: &[u32], change: &dyn Fn(&mut RawMessage<'_>)) {
    let Some((field, rest)) = field_path.split_first() else { return change(message) };
    let edited = message.edit_each(*field, |inner| {
        descend(inner, rest, change);
        Ok(())
    });
    edited.expect("nested messages");
}

fn set(dir: &Path, name: &str, way: &[u32], number: u32) {
    let (field, way) = way.split_last().expect("a field");
    edit(dir, name, way, |message| message.set(*field, [number]));
}

fn edit_mount(dir: &Path, point: &str, change: impl Fn(&mut RawMessage<'_>)) {
    edit_entries(dir, "mountpoints", |all| {
        change(all.iter_mut().find(|one| one.required(7) == Ok(Path::new(point))).expect(point))
    });
}

fn rename_files(dir: &Path, path: &str) {
    edit(dir, "files", &[3], |file| file.set(6, [Path::new(path)]));
}

fn share_with_node(dir: &Path, namespace: u32) {
    set(dir, "inventory", &[3, namespace], 99);
    set(dir, "ids-1.", &[namespace], 99);
}

fn add_extent(maps: &mut RawMessage<'_>) {
    let mut all: Vec<RawMessage<'_>> = maps.repeated(1).flatten().collect();
    // Maps container ID 65536 to host root.
    all.push(RawMessage::parse(b"\x08\x80\x80\x04\x10\x00\x18\x01").expect("an extent"));
    maps.set(1, all);
}

fn add_memfd_with_taken_id(dir: &Path) {
    edit_entries(dir, "files", |all| {
        let named: RawMessage<'_> =
            all.iter().find_map(|file| file.required(3).ok()).expect("a named file");

        let mut memfd = RawMessage::default();
        memfd.set(1, [18_u32]);
        memfd.set(20, [named]);

        all.push(memfd);
    });
}

fn add_lock(dir: &Path) {
    use dray_migration::locks::{FileLock, HeldLock, LockAccess, LockKind};

    let mut manifest = dray_migration::manifest::DumpManifest::read(dir).expect("read");
    let lock = FileLock {
        kind: LockKind::Posix,
        access: LockAccess::Read,
        start: 0,
        last: Some(u64::MAX),
    };
    manifest.locks.push(HeldLock { process: 1, fd: 1, lock, needs_birth_time: false });

    manifest.write(dir).expect("write");
}

const FORGERIES: &[Forgery] = &[
    (".img is missing", |dir| fs::remove_file(image(dir, "userns")).expect("remove")),
    ("UID or GID map differs", |dir| edit(dir, "userns", &[], add_extent)),
    ("UID or GID map differs", |dir| {
        set(dir, "userns", &[2, 2], 0);
        set(dir, "userns", &[2, 3], u32::MAX);
    }),
    ("no user namespace of its own", |dir| share_with_node(dir, 10)),
    ("no network namespace of its own", |dir| share_with_node(dir, 6)),
    ("no mount namespace of its own", |dir| share_with_node(dir, 9)),
    ("process 2 is not in the container's mount namespace", |dir| set(dir, "ids-2.", &[9], 99)),
    ("options that Dray does not use", |dir| set(dir, "inventory", &[11], 0)),
    ("process 2 has capability 21", |dir| set(dir, "core-2.", &[5, 10, 12], 1 << 21)),
    ("UID or GID 65536", |dir| set(dir, "core-1.", &[5, 10, 3], 65536)),
    ("lacks the required no_new_privs", |dir| set(dir, "core-1.", &[5, 10, 18], 0)),
    ("open file limit 1000000", |dir| set(dir, "core-1.", &[3, 8, 1, 2], 1_000_000)),
    ("has no seccomp filter", |dir| set(dir, "core-2.", &[5, 11], 0)),
    ("process 1 uses rseq", |dir| {
        edit(dir, "core-1.", &[5], |thread| thread.set(15, [b"\x08\x20".as_slice()]))
    }),
    ("legacy format", |dir| set(dir, "core-1.", &[3, 11], 0)),
    ("seccomp filter chain refers to", |dir| set(dir, "seccomp", &[1, 2], 0)),
    ("unsupported CRIU image type", |dir| {
        fs::write(dir.join("iptables-9.img"), "").expect("write")
    }),
    ("unsupported CRIU image type", |dir| fs::write(dir.join("creds-1.img"), "").expect("write")),
    ("unknown field 15 in `inventory_entry`", |dir| set(dir, "inventory", &[15], 1)),
    ("unknown field 16 in `task_core_entry`", |dir| set(dir, "core-1.", &[3, 16], 1)),
    ("unknown field 20 in `creds_entry`", |dir| set(dir, "core-2.", &[5, 10, 20], 1)),
    ("unknown field 6 in `fown_entry`", |dir| set(dir, "files", &[3, 5, 6], 1)),
    ("unknown field", |dir| set(dir, "userns", &[3], 1)),
    ("unknown field 4 in `pipe_data_entry`", |dir| {
        // The field is in the second entry, behind three queued bytes.
        let image = b"MAGIC...\x02\0\0\0\x10\x03abc\x02\0\0\0\x20\x01";
        fs::write(dir.join("fifo-data.img"), image).expect("write");
    }),
    ("mount at \"/tmp\" is not configured", |dir| {
        edit_mount(dir, "/sys", |mount| mount.set(7, [b"/tmp".as_slice()]))
    }),
    ("\"/proc/sys\" lacks a required flag", |dir| {
        edit_mount(dir, "/proc/sys", |mount| mount.set(5, [0_u32]))
    }),
    ("\"/\" lacks a required flag", |dir| edit_mount(dir, "/", |mount| mount.set(5, [0_u32]))),
    ("\"/proc\" has options", |dir| edit_mount(dir, "/proc", |mount| mount.set(17, [4096_u32]))),
    ("\"/dev/mqueue\" does not match the one", |dir| {
        edit_mount(dir, "/dev/mqueue", |mount| mount.set(1, [1_u32]))
    }),
    ("\"/dev/shm\" does not match the one", |dir| {
        edit_mount(dir, "/dev/shm", |mount| mount.set(18, [b"mount-dev".as_slice()]))
    }),
    ("wrong parent", |dir| edit_mount(dir, "/proc/sys", |mount| mount.set(4, [1_u32]))),
    ("symlink", |dir| rename_files(dir, "/proc/self/fd/60")),
    ("root privileges", |dir| rename_files(dir, "/proc/1/mem")),
    ("not a normalized absolute path", |dir| rename_files(dir, "/../etc")),
    ("descriptor inherited from the node", |dir| rename_files(dir, "/shared-pids")),
    ("descriptor inherited from the node", |dir| rename_files(dir, "/dray-memfd[7]")),
    ("duplicate file ID", add_memfd_with_taken_id),
    ("file of CRIU type 15", |dir| set(dir, "files", &[1], 15)),
    ("raw socket", |dir| set(dir, "files", &[1], 10)),
    ("file lock with an invalid descriptor", add_lock),
];

/// Attempts a restore that must be rejected before CRIU receives its request, and returns the error
/// message.
fn refusal(node: &Node, from: &Bundle, checkpoint: &Checkpoint) -> String {
    let to = node.script("count-0@2", COUNTER);
    let container = prepare(node, from, &to, checkpoint);
    let mut events = container.events().expect("events");
    container.restore().expect("restore");

    let message = loop {
        match events.next_within(TEST_TIMEOUT).expect("in time").expect("the shim is running") {
            ShimEvent::RestoreFailed { message } => break message,
            ShimEvent::State { .. } => {}
            other => panic!("{other:?} instead of a refusal"),
        }
    };

    assert!(
        !checkpoint.dir.path().join("restore.log").exists(),
        "CRIU must not have started: {message}"
    );
    node.runtime.delete(&to.instance).expect("delete");

    message
}

/// Restores and resumes a container. Returns the container and the PID of its init.
fn resume(
    node: &Node,
    from: &Bundle,
    to: &Bundle,
    checkpoint: &Checkpoint,
) -> (dray_runtime::Container, i32) {
    let (container, _events) = restore_until(node, from, to, checkpoint, RestoreHook::PostRestore);
    container.reply_to_hook(RestoreHook::PostRestore, true).expect("reply to the hook");
    eventually("the container resumes", || node.log(to).len() > 6);
    let init = container.status().expect("status").init.expect("init").pid;
    (container, init)
}

#[test]
fn rejects_forged_images_before_criu_runs() {
    let a = Node::new();
    let b = Node::new();
    let (first, container) = start_logging_script(&a, &format!("sleep 1000 & {COUNTER}"));
    let checkpoint = dump_container(&container, &first);
    let images = checkpoint.images();
    let real = checkpoint.dir.path().join("real");
    copy(images.clone(), real.clone());

    for (expected, forge) in FORGERIES {
        eprintln!("expecting: {expected}");
        forge(&images);
        let message = refusal(&b, &first, &checkpoint);
        assert!(message.contains(expected), "{message}");
        fs::remove_dir_all(&images).expect("remove");
        copy(real.clone(), images.clone());
    }

    // CRIU would fail if it saw this controller, which has no name.
    edit(&images, "cgroup", &[], |cgroups| cgroups.set(2, [b"".as_slice()]));
    resume(&b, &first, &b.script("count-0@2", COUNTER), &checkpoint);
}

#[test]
fn restore_adds_target_restrictions() {
    // Without flags, unshare(2) does nothing.
    const UNSHARE_LOOP: &str =
        "while :; do busybox unshare true 2>/dev/null; echo $?; sleep 0.02; done";

    let a = Node::new();
    let b = Node::new();
    let mut from = a.bundle("count-0@1", &sh(UNSHARE_LOOP));
    let lax = serde_json::json!({
        "defaultAction": "SCMP_ACT_ALLOW",
        "syscalls": [{ "names": ["reboot", "rseq"], "action": "SCMP_ACT_ERRNO" }],
    });

    let linux = from.spec.linux_mut().as_mut().expect("linux");
    linux
        .set_seccomp(serde_json::from_value(lax).expect("a profile"))
        .set_masked_paths(None)
        .set_readonly_paths(None);

    let mut container = a.start(&from);
    eventually("the container calls unshare", || a.log(&from).len() > 1);
    assert_eq!(a.log(&from)[0], "0");

    for (node, name) in [(&b, "count-0@2"), (&a, "count-0@3")] {
        let to = node.script(name, UNSHARE_LOOP);
        let (restored, init) = resume(node, &from, &to, &dump_container(&container, &from));
        let read = |file: &str| fs::read_to_string(format!("/proc/{init}/{file}")).expect(file);
        assert_eq!(node.log(&to)[5], "1", "the syscall must be blocked after the restore");
        assert!(
            read("status").contains("Seccomp_filters:\t2\n"),
            "the target's filter must be added only once"
        );
        assert!(read("mountinfo").contains(" /sys /proc/sys ro"));
        assert_eq!(read("root/proc/interrupts"), "");
        from = to;

        container = restored;
    }
}

#[test]
fn deleted_file_under_symlink_is_not_created_on_host() {
    let a = Node::new();
    let b = Node::new();
    let open_to_all = b.dir.path().join("open");
    fs::create_dir(&open_to_all).expect("mkdir");
    fs::set_permissions(&open_to_all, Permissions::from_mode(0o777)).expect("chmod");

    let changed = || stat(&open_to_all).map(|dir| (dir.st_mtime, dir.st_mtime_nsec)).expect("stat");
    let before = changed();
    let script =
        format!("busybox mkdir /b; exec 9>/b/x; echo content >&9; busybox rm -r /b; {COUNTER}");
    let (first, container) = start_logging_script(&a, &script);
    let checkpoint = dump_container(&container, &first);
    symlink(&open_to_all, first.upper_dir().join("b")).expect("link");

    let message = refusal(&b, &first, &checkpoint);
    assert!(message.contains("\"/b/x\", which now resolves through a symlink"), "{message}");

    // A symlink created after validation resolves inside CRIU's own root.
    fs::remove_file(first.upper_dir().join("b")).expect("remove");
    let second = b.script("count-0@2", COUNTER);
    let (restored, mut events) =
        restore_until(&b, &first, &second, &checkpoint, RestoreHook::SetupNamespaces);
    let root = format!("/proc/{}/root", restored.status().expect("status").init.expect("init").pid);
    let overlay = format!("{root}{}/run/count-0@2/rootfs/root", b.dir.path().display());
    let overlay = fs::File::open(overlay).expect("the container's root");
    nix::unistd::setfsgid(HOST_ID_BASE.into());
    nix::unistd::setfsuid(HOST_ID_BASE.into());

    let linked = rustix::fs::symlinkat(&open_to_all, overlay, "b");
    nix::unistd::setfsuid(0.into());
    nix::unistd::setfsgid(0.into());
    linked.expect("link");

    let sees_accounts = Path::new(&root).join("etc/passwd").exists();
    let programs = rustix::fs::statvfs(format!("{root}/usr")).expect("/usr").f_flag;
    restored.reply_to_hook(RestoreHook::SetupNamespaces, true).expect("reply to the hook");
    events.next_within(TEST_TIMEOUT).expect("in time");
    assert_eq!(changed(), before, "a file was created on the host");

    assert!(!sees_accounts && programs.contains(rustix::fs::StatVfsMountFlags::RDONLY));
}
