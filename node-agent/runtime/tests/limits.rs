//! Tests that resource limits are enforced, measured by kernel accounting rather than wall-clock
//! time.

mod node;

use dray_runtime::{CgroupLimits, CgroupUsage, Controller, CpuClass, CpuQuota, SpecOverrides};
use node::{Node, eventually, sh, wait_exit};

fn limited(script: &str, limits: CgroupLimits) -> SpecOverrides {
    SpecOverrides { limits, ..sh(script) }
}

#[test]
fn oom_kill_is_reported() {
    let node = Node::new();
    let limits = CgroupLimits { memory_bytes: Some(16 << 20), ..CgroupLimits::default() };
    // dd allocates one buffer of the block size.
    let overrides = limited("exec dd if=/dev/zero of=/dev/null bs=64M count=1", limits);
    let (exit, log) = node.run(&node.bundle("hog@1", &overrides));
    assert_eq!((exit.code, exit.signal, exit.oom), (137, Some(9), true), "{log:#?}");
    assert!(!exit.node_oom);

    let bundle =
        node.bundle("enough@1", &limited("dd if=/dev/zero of=/dev/null bs=1M count=1", limits));
    let (exit, _) = node.run(&bundle);
    assert_eq!((exit.code, exit.oom), (0, false));
}

#[test]
fn node_oom_is_reported_although_peak_usage_is_near_the_limit() {
    let node = Node::new();
    let memory =
        |mib: u64| CgroupLimits { memory_bytes: Some(mib << 20), ..CgroupLimits::default() };
    node.cgroups.cgroup().apply_limits(&memory(31)).expect("limit the node");

    let overrides = limited("exec dd if=/dev/zero of=/dev/null bs=64M count=1", memory(32));
    let (exit, log) = node.run(&node.bundle("hog@1", &overrides));
    assert_eq!((exit.oom, exit.node_oom), (true, true), "{log:#?}");
}

#[test]
fn child_oom_kill_is_reported() {
    let node = Node::new();
    let limits = CgroupLimits { memory_bytes: Some(16 << 20), ..CgroupLimits::default() };
    let overrides = limited("dd if=/dev/zero of=/dev/null bs=64M count=1; exit 3", limits);
    let (exit, _) = node.run(&node.bundle("child@1", &overrides));
    assert_eq!((exit.code, exit.signal, exit.oom), (3, None, true));
}

#[test]
fn pids_limit_is_enforced() {
    let node = Node::new();
    let limits = CgroupLimits { pids: Some(5), ..CgroupLimits::default() };
    let overrides = limited("for i in 1 2 3 4 5 6 7 8; do sleep 100 & done", limits);
    let (exit, log) = node.run(&node.bundle("fork@1", &overrides));
    assert_eq!(exit.code, 2, "{log:#?}");
    assert_eq!(log, ["sh: can't fork: Resource temporarily unavailable"]);
}

#[test]
fn cpu_quota_is_enforced() {
    let node = Node::new();
    let limits = CgroupLimits {
        cpu_quota_us: Some(20_000),
        cpu_shares: Some(512),
        ..CgroupLimits::default()
    };
    let bundle = node.bundle("spin@1", &limited("while :; do :; done", limits));
    let container = node.start(&bundle);

    let usage = || bundle.cgroup.usage().expect("usage");
    eventually("the container has been throttled for 300 ms", || usage().throttled_us > 300_000);
    let used_us = usage().cpu_us;
    let cpu = bundle
        .cgroup
        .hierarchies
        .iter()
        .find(|h| h.controllers.contains(&Controller::Cpu))
        .expect("cpu");
    let stat = std::fs::read_to_string(cpu.dir.join("cpu.stat")).expect("cpu.stat");
    let periods = stat.lines().find_map(|line| line.strip_prefix("nr_periods ")).expect("periods");
    let periods: u64 = periods.parse().expect("a number");

    // One period may be in progress, and the CPU scheduler grants time in 5 ms slices per CPU.
    assert!(used_us <= (periods + 2) * 20_000 + 10_000, "{used_us} us in {periods} periods");
    container.kill_all().expect("kill");
    wait_exit(&container);
}

#[test]
fn usage_is_accounted_and_limits_can_be_changed() {
    let node = Node::new();
    let bundle = node.script(
        "use@1",
        "dd if=/dev/zero of=/dev/shm/file bs=1M count=8 2>/dev/null; while :; do sleep 1; done",
    );
    let container = node.start(&bundle);
    let usage = || bundle.cgroup.usage().expect("usage");
    eventually("the container uses memory", || usage().memory_bytes > 8 << 20);
    eventually("two processes", || usage().pids == 2);
    assert!(usage().working_set_bytes > 8 << 20, "a tmpfs can't be reclaimed");
    assert!(usage().cpu_us > 0);
    bundle
        .cgroup
        .apply_limits(&CgroupLimits { memory_bytes: Some(64 << 20), ..CgroupLimits::default() })
        .expect("raise");
    bundle
        .cgroup
        .apply_limits(&CgroupLimits { memory_bytes: Some(32 << 20), ..CgroupLimits::default() })
        .expect("lower");
    bundle
        .cgroup
        .apply_limits(&CgroupLimits { memory_bytes: Some(128 << 20), ..CgroupLimits::default() })
        .expect("raise");
    container.kill_all().expect("kill");

    wait_exit(&container);
}

/// A migration makes the node's other containers idle, also one that is being created or resized.
#[test]
fn limits_can_be_set_in_the_idle_class() {
    let node = Node::new();
    let bundle = node.script("idle@1", "while :; do sleep 1; done");
    let _container = node.start(&bundle);
    bundle.cgroup.set_cpu_class(CpuClass::Idle).expect("idle");
    let limits = CgroupLimits { cpu_shares: Some(512), ..CgroupLimits::default() };
    bundle.cgroup.apply_limits(&limits).expect("apply");
    bundle.cgroup.replace_limits(&limits).expect("replace");
}

#[test]
fn io_and_pressure_are_accounted() {
    let node = Node::new();
    // More busy processes than CPUs cause CPU pressure. Direct I/O is accounted immediately.
    let script = "busybox dd if=/dev/zero of=/file bs=64k count=32 oflag=direct 2>&1; \
                  for i in 1 2 3 4 5 6 7 8; do (while :; do :; done) & done; wait";
    let bundle = node.script("waits@1", script);
    let container = node.start(&bundle);
    let usage = || bundle.cgroup.usage().expect("usage");
    eventually("CPU pressure is reported", || usage().pressure.expect("accounted").cpu_us > 10_000);

    // Cgroup v1 has no I/O accounting.
    eventually("the container has written", || {
        usage().io.is_none_or(|io| io.written_bytes >= 2 << 20)
    });
    container.kill_all().expect("kill");
    wait_exit(&container);
    node.runtime.delete(&bundle.instance).expect("delete");

    assert_eq!(usage(), CgroupUsage::default(), "a deleted cgroup must report no usage");
}

#[test]
fn nofile_is_capped_at_host_limit() {
    let node = Node::new();
    let ceiling = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE)
        .expect("limit")
        .1;
    let (_, log) = node.run(&node.script("files@1", "ulimit -n; ulimit -Hn"));
    let usual = ceiling.min(65_536).to_string();
    assert_eq!(log, [usual.clone(), usual]);

    let files = 1_000_000_000;
    let rlimit = serde_json::json!({ "type": "RLIMIT_NOFILE", "soft": files, "hard": files });
    let rlimits = vec![serde_json::from_value(rlimit).expect("a limit")];
    let overrides = SpecOverrides { rlimits, ..sh("ulimit -n") };
    let (exit, log) = node.run(&node.bundle("many@1", &overrides));
    assert_eq!((exit.code, log), (0, vec![ceiling.min(1_000_000_000).to_string()]));
}

#[test]
fn shim_raises_nofile_to_hard_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};

    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("limit");
    setrlimit(Resource::RLIMIT_NOFILE, 512, hard).expect("lower our own");
    let node = Node::new();
    let container = node.start(&node.script("shim@1", "sleep 100"));
    let shim = container.status().expect("status").shim.pid;
    let limits = std::fs::read_to_string(format!("/proc/{shim}/limits")).expect("limits");
    let files =
        limits.lines().find_map(|line| line.strip_prefix("Max open files")).expect("a limit");
    let files: Vec<&str> = files.split_ascii_whitespace().take(2).collect();
    assert_eq!(files, [hard.to_string(), hard.to_string()]);
    container.kill_all().expect("kill");

    wait_exit(&container);
}

#[test]
fn oom_score_is_not_inherited() {
    let node = Node::new();
    std::fs::write("/proc/self/oom_score_adj", "100").expect("raise our own");
    let script = "cat /proc/self/oom_score_adj";
    let overrides = SpecOverrides { oom_score_adj: Some(500), ..sh(script) };
    assert_eq!(node.run(&node.bundle("killed-first@1", &overrides)).1, ["500"]);
}

#[test]
fn cpu_quota_can_change_while_running() {
    let node = Node::new();
    let bundle =
        node.bundle("throttled@1", &limited("while :; do :; done", CgroupLimits::default()));
    let container = node.start(&bundle);
    let before = bundle.cgroup.cpu_quota().expect("quota");
    assert_eq!(before.quota_us, None);
    bundle.cgroup.set_cpu_quota(CpuQuota::from_millis(100)).expect("lower it");
    let too_small = CpuQuota { quota_us: Some(1), period_us: 50_000 };
    bundle.cgroup.set_cpu_quota(too_small).expect_err("the kernel's minimum is 1 ms");
    assert_eq!(bundle.cgroup.cpu_quota().expect("quota").cpu_millis(), Some(100));
    eventually("the container is throttled", || {
        bundle.cgroup.usage().expect("usage").throttled_us > 100_000
    });
    bundle.cgroup.set_cpu_quota(before).expect("restore the quota");
    assert_eq!(bundle.cgroup.cpu_quota().expect("quota"), before);
    container.kill_all().expect("kill");

    wait_exit(&container);
}
