//! Tests of container isolation: capabilities, seccomp, mounts, devices and limits.

mod node;

use std::os::unix::fs::symlink;
use std::path::PathBuf;

use dray_runtime::{CreateError, Refusal, RequestError, SpecOverrides, build_spec, scratch_tmpfs};
use node::{HOST_ID_BASE, Node, sh};

#[test]
fn privileges_are_dropped() {
    let node = Node::new();
    let script = "grep -E '^(Cap|NoNewPrivs|Seccomp:)' /proc/self/status";
    let (_, log) = node.run(&node.script("root@1", script));
    let expected = [
        "CapInh:\t0000000000000000",
        "CapPrm:\t00000000800405fb",
        "CapEff:\t00000000800405fb",
        "CapBnd:\t00000000800405fb",
        "CapAmb:\t0000000000000000",
        "NoNewPrivs:\t1",
        "Seccomp:\t2",
    ];
    assert_eq!(log, expected);

    let mut bundle = node.script("web@1", script);
    bundle.user = Some("web".into());
    let (_, log) = node.run(&bundle);
    assert_eq!(
        log[1..4],
        ["CapPrm:\t0000000000000000", "CapEff:\t0000000000000000", "CapBnd:\t00000000800405fb"]
    );
}

#[test]
fn capabilities_can_be_added_and_dropped() {
    let node = Node::new();
    let overrides = SpecOverrides {
        drop_capabilities: vec!["all".into()],
        add_capabilities: vec!["NET_ADMIN".into(), "cap_kill".into()],
        ..sh("grep CapEff /proc/self/status")
    };
    let (_, log) = node.run(&node.bundle("caps@1", &overrides));
    assert_eq!(log, ["CapEff:\t0000000000001020"]);
}

#[test]
fn seccomp_blocks_forbidden_syscalls() {
    let node = Node::new();
    // The container has the required capabilities, so only seccomp can block these syscalls.
    let overrides = |unconfined| SpecOverrides {
        add_capabilities: vec!["SYS_ADMIN".into(), "SYS_TIME".into()],
        unconfined,
        ..sh("exec 2>&1; mount -t tmpfs x /tmp && echo mounted; unshare -m true && echo unshared; \
             true")
    };

    for name in ["unshare", "mount"] {
        let _there = symlink("busybox", node.image().join("bin").join(name));
    }

    let (_, log) = node.run(&node.bundle("filtered@1", &overrides(false)));
    assert_eq!(
        log,
        [
            "mount: permission denied (are you root?)",
            "unshare: unshare(0x20000): Operation not permitted",
        ]
    );
    let (_, log) = node.run(&node.bundle("free@1", &overrides(true)));
    assert_eq!(log, ["mounted", "unshared"], "the syscalls must succeed without seccomp");
}

#[test]
fn kernel_paths_are_masked_or_read_only() {
    let node = Node::new();
    let script = include_str!("scripts/kernel_paths.sh");
    let (_, log) = node.run(&node.script("hidden@1", script));

    let expected = [
        "0",
        "0",
        "sh: can't create /proc/sys/kernel/panic: Read-only file system",
        "sh: can't create /proc/irq/default_smp_affinity: Read-only file system",
        "mkdir: can't create directory '/sys/x': Read-only file system",
    ];
    assert_eq!(log[..5], expected);

    assert!(
        log[5].ends_with("pids.max: Read-only file system"),
        "pids.max must be read-only: {}",
        log[5]
    );

    assert_eq!(log.len(), 6, "only the container's own cgroup may be visible: {log:?}");
}

#[test]
fn read_only_root_keeps_tmpfs_writable() {
    let node = Node::new();
    let overrides = SpecOverrides {
        read_only_root: true,
        ..sh("exec 2>&1; echo x > /file; echo y > /dev/shm/file && cat /dev/shm/file")
    };
    let (_, log) = node.run(&node.bundle("ro@1", &overrides));
    assert_eq!(log, ["sh: can't create /file: Read-only file system", "y"]);
}

#[test]
fn bind_mounts_support_idmap_and_read_only() {
    let node = Node::new();
    let data = node.dir.path().join("data");
    std::fs::create_dir(&data).expect("mkdir");
    std::fs::write(data.join("file"), "hello\n").expect("write");

    let mount = |destination: &str, options: &[&str]| {
        let value = serde_json::json!({
            "destination": destination, "type": "bind", "source": data, "options": options,
        });
        serde_json::from_value(value).expect("a mount")
    };

    let overrides = SpecOverrides {
        mounts: vec![mount("/data", &["rbind", "idmap"]), mount("/ro", &["rbind", "ro", "idmap"])],
        ..sh(
            "exec 2>&1; cat /data/file; echo x > /ro/file; echo new > /data/new; ls -ln /data/file",
        )
    };
    let (exit, log) = node.run(&node.bundle("bind@1", &overrides));
    assert_eq!(exit.code, 0, "{log:#?}");
    assert_eq!(log[..2], ["hello", "sh: can't create /ro/file: Read-only file system"]);
    assert!(log[2].contains(" 0        0 "), "mapped to the container's root: {}", log[2]);

    let new = std::fs::metadata(data.join("new")).expect("written through");
    assert_eq!(
        std::os::unix::fs::MetadataExt::uid(&new),
        0,
        "new files must be mapped back to host root"
    );
}

#[test]
fn image_symlinks_cannot_escape_root() {
    let check = |name: &str, prepare: &dyn Fn(&Node), expected: Option<&str>| {
        let node = Node::new();
        prepare(&node);
        let created = node.runtime.create(&node.script(name, "echo fine"));
        match (created, expected) {
            (Ok(_), None) => {}
            (
                Err(CreateError::Request(RequestError::Refused(Refusal::Program {
                    message, ..
                }))),
                Some(expected),
            ) => {
                assert_eq!(message, expected);
            }
            (other, _) => panic!("{name}: {other:?}"),
        }

        let outside = node.dir.path().join("outside");
        assert_eq!(
            std::fs::read_dir(outside).map_or(0, Iterator::count),
            0,
            "{name}: a file was created outside the root"
        );
    };

    let link = |from: &'static str, to: &'static str| {
        move |node: &Node| {
            std::fs::create_dir_all(node.dir.path().join("outside")).expect("mkdir");
            symlink(to, node.image().join(from)).expect("link");
        }
    };

    let refused = |path: &str| {
        format!(
            "cannot safely mount on {path}: the path is or traverses a symbolic link in the image"
        )
    };
    check("proc@1", &link("proc", "/etc"), Some(&refused("/proc")));
    check("dev@1", &link("dev", "../../../../tmp"), Some(&refused("/dev")));
    check("sys@1", &link("sys", "/proc"), Some(&refused("/sys")));

    check("plain@1", &link("srv", "../outside"), None);
}

/// The shim and the exec helper hold host directories open. A working directory under
/// `/proc/self/fd` must not reach them before the exec.
#[test]
fn working_directory_cannot_escape_to_host() {
    let node = Node::new();
    symlink("/proc/self/fd", node.image().join("open")).expect("link");
    for number in 3..40 {
        let overrides =
            SpecOverrides { cwd: Some(format!("/open/{number}").into()), ..sh("pwd; ls ..") };
        let bundle = node.bundle(&format!("cwd-{number}@1"), &overrides);
        let container = node.runtime.create(&bundle).expect("create");
        match container.start() {
            Err(RequestError::Refused(Refusal::Program { code: 125, .. })) => {}
            other => {
                node::wait_exit(&container);
                panic!("/open/{number}: {other:?}, and it sees {:?}", node.log(&bundle));
            }
        }
    }
}

#[test]
fn only_default_devices_are_available() {
    let node = Node::new();
    let script = "exec 2>&1; ls /dev; echo x > /dev/null; dd if=/dev/zero bs=4 count=1 \
                  2>/dev/null | wc -c; mknod /dev/sda b 8 0; mknod /tmp/null c 1 3";
    for name in ["mknod", "wc"] {
        symlink("busybox", node.image().join("bin").join(name)).expect("link");
    }

    let overrides = SpecOverrides { add_capabilities: vec!["MKNOD".into()], ..sh(script) };
    let (_, log) = node.run(&node.bundle("dev@1", &overrides));
    assert_eq!(
        log,
        [
            "fd",
            "full",
            "mqueue",
            "null",
            "ptmx",
            "pts",
            "random",
            "shm",
            "stderr",
            "stdin",
            "stdout",
            "tty",
            "urandom",
            "zero",
            "4",
            "mknod: /dev/sda: Operation not permitted",
            "mknod: /tmp/null: Operation not permitted",
        ]
    );
}

#[test]
fn host_sees_mapped_owner_ids() {
    let node = Node::new();
    let bundle = node.script("owner@1", "echo x > /file; while :; do sleep 1; done");
    let container = node.start(&bundle);
    let init = container.init().expect("query the shim").expect("runs").pid();
    node::eventually("the file is written", || {
        PathBuf::from(format!("/proc/{init}/root/file")).exists()
    });

    let owner = |path: String| {
        std::os::unix::fs::MetadataExt::uid(&std::fs::metadata(path).expect("there"))
    };
    assert_eq!(
        owner(format!("/proc/{init}/root/file")),
        HOST_ID_BASE,
        "host owner of the container's file"
    );

    assert_eq!(
        owner(format!("/proc/{init}")),
        HOST_ID_BASE,
        "host owner of the container's process"
    );
}

#[test]
fn rejects_mounts_on_reserved_paths() {
    let node = Node::new();
    let at = |path: &str| SpecOverrides {
        mounts: vec![scratch_tmpfs(path.as_ref(), None)],
        ..sh("true")
    };

    for (number, target) in ["/proc/sys", "/sys/kernel", "/dev", "/"].into_iter().enumerate() {
        assert!(build_spec(&Default::default(), &at(target)).is_err(), "{target}");
        symlink(target, node.image().join(number.to_string())).expect("link");
        let created =
            node.runtime.create(&node.bundle(&format!("m{number}@1"), &at(&format!("/{number}"))));
        assert!(format!("{created:?}").contains("cannot safely mount"), "{target}: {created:?}");
    }
}

#[test]
fn device_cgroup_blocks_unlisted_devices() {
    let node = Node::new();
    let mut bundle =
        node.script("stray@1", "exec 2>&1; for d in zero ptmx char block; do true </dev/$d; done");

    // No driver uses these device numbers, so an open that the cgroup allows fails with a different
    // error.
    let devices = serde_json::json!([
        {"path": "/dev/char", "type": "c", "major": 1, "minor": 200},
        {"path": "/dev/block", "type": "b", "major": 136, "minor": 200},
    ]);

    bundle
        .spec
        .linux_mut()
        .as_mut()
        .expect("linux")
        .set_devices(serde_json::from_value(devices).expect("devices"));

    let refused = ["char", "block"]
        .map(|name| format!("sh: can't open /dev/{name}: Operation not permitted"));
    assert_eq!(node.run(&bundle).1, refused);

    node.cgroups.cgroup().confine_devices().expect("confining devices is idempotent");
}

#[test]
fn core_limit_is_not_inherited() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Core).maximum;
    setrlimit(Resource::Core, Rlimit { current: maximum, maximum }).expect("raise the limit");
    let node = Node::new();
    assert_eq!(node.run(&node.script("core@1", "ulimit -c")).1, ["0"]);
}

#[test]
fn aggregate_limits_apply_to_unlimited_containers() {
    let node = Node::new();
    node.cgroups.cgroup().set_aggregate_limits(32 << 20, 8).expect("limit");
    let (_, log) =
        node.run(&node.script("forks@1", "for n in 1 2 3 4 5 6 7 8 9; do sleep 99 & done"));
    assert!(log.concat().contains("can't fork"), "{log:?}");

    // With swap, memory above the limit is swapped out instead of causing an OOM kill.
    let has_swap =
        std::fs::read_to_string("/proc/swaps").is_ok_and(|list| list.lines().count() > 1);
    let (exit, _) =
        node.run(&node.script("grows@1", "dd if=/dev/zero of=/dev/null bs=64M count=1"));
    assert!(exit.oom || has_swap, "{exit:?}");
}
