//! Single-VM tests: the kernel-facing crates' assumptions hold on this kernel, and pre-copy works
//! with soft-dirty bits, the only dirty-page tracking before Linux 6.7.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cluster::{LONG_TIMEOUT, SHORT_TIMEOUT};
use crate::guest::Guest;
use crate::machine::Kernel;
use crate::payload::{MOUNT, TestBinary};
use crate::steps::{TestStep, VmTestEnv};

/// Name of the step that checks the VM's release, kernel, init system and cgroup version.
pub(crate) const ENVIRONMENT_STEP: &str =
    "the VM runs Debian's stock kernel, systemd and cgroup v2 only";

/// Name of the step that runs the crates' tests. Every part of the tier has a share of them.
pub const CRATES_STEP: &str = "the kernel crates' own tests pass on this kernel";

/// The steps of the single-VM tier, in order.
pub const STEPS: [TestStep; 8] = [
    TestStep { name: ENVIRONMENT_STEP, run: check_environment },
    TestStep { name: "clusterctl doctor finds all runtime requirements", run: check_host_setup },
    TestStep { name: CRATES_STEP, run: kernel_tests },
    TestStep {
        name: "pre-copy with soft-dirty bits migrates 16 MiB and 256 MiB",
        run: migrates_with_soft_dirty,
    },
    TestStep {
        name: "kernel WireGuard encrypts traffic between nodes, and the firewall works",
        run: encrypts_and_filters,
    },
    TestStep { name: "volumes migrate, and cgroup v2 limits their I/O", run: limits_io },
    TestStep {
        name: "state that only this kernel's structs show is carried",
        run: carries_hidden_state,
    },
    TestStep {
        name: "replicas, the page cache and large shared memory migrate",
        run: migrates_large_state,
    },
];

/// Timeout for one test binary.
const TEST_BINARY_TIMEOUT: Duration = Duration::from_secs(1200);
/// Timeout for a step's end-to-end tests, by the VM's clock. That clock counts instructions, so
/// while a test is polling, each VM second takes ten or more host seconds.
const E2E_TIMEOUT: Duration = Duration::from_secs(1080);
/// The test binary that starts a cluster inside the VM, with nodes in network namespaces.
const CLUSTER_TESTS: &str = "e2e-e2e";

pub(crate) fn check_environment(lab: &mut VmTestEnv) -> Result<String> {
    let guest = lab.cluster.guest(1)?;
    let release = guest.run("uname -r", SHORT_TIMEOUT)?;
    ensure!(
        release.trim() == Kernel::Stable.version(&lab.images)?,
        "machine runs unexpected kernel {release}"
    );

    let debian = lab.debian.version();
    let found = guest.run(". /etc/os-release && echo $VERSION_ID", SHORT_TIMEOUT)?;
    ensure!(found.trim() == debian.to_string(), "expected Debian {debian}, found {found}");

    let layout = guest.run(
        "stat -f -c %T /sys/fs/cgroup; cat /proc/1/comm; grep -c cgroup /proc/mounts",
        SHORT_TIMEOUT,
    )?;
    ensure!(
        layout == "cgroup2fs\nsystemd\n1\n",
        "expected systemd and a single cgroup v2 mount, found: {layout}"
    );

    Ok(format!("Debian {debian}, Linux {}", release.trim()))
}

fn check_host_setup(lab: &mut VmTestEnv) -> Result<String> {
    lab.cluster.prepare_all()?;
    let script = format!(
        "set -e; mkdir -p /opt/dray; cp -a {MOUNT}/criu /opt/dray/criu; sysctl -p {MOUNT}/deploy/systemd/dray-sysctl.conf
        PATH=$PATH:{MOUNT}/bin clusterctl doctor"
    );
    let output = lab.cluster.guest(1)?.run(&script, LONG_TIMEOUT)?;
    link_helper_binaries(lab)?;
    Ok(output.lines().find(|line| line.starts_with("criu")).unwrap_or_default().to_owned())
}

/// Links helper binaries at the paths where cargo built them, which is where the tests expect them.
fn link_helper_binaries(lab: &VmTestEnv) -> Result<()> {
    let guest = lab.cluster.guest(1)?;
    for program in lab.tests.iter().filter(|test| test.is_helper) {
        let dir = dir_of(program).display();
        let path = program.path.display();
        guest.run(
            &format!("mkdir -p {dir} && ln -sf {MOUNT}/tests/{} {path}", program.name),
            SHORT_TIMEOUT,
        )?;
    }
    Ok(())
}

fn kernel_tests(lab: &mut VmTestEnv) -> Result<String> {
    let guest = lab.cluster.guest(1)?;
    let mut commands = Vec::new();
    for test in lab.tests.iter().filter(|test| !test.is_helper && test.name != CLUSTER_TESTS) {
        commands.extend(test_commands(lab, &test.name)?);
    }
    // Cargo lists the binaries in the order in which their builds have ended.
    commands.sort();

    let mut passed = 0;
    let mut skipped = 0;
    let mut failures = Vec::new();
    for (_, tests) in commands.into_iter().enumerate().filter(|(at, _)| lab.part.includes(*at)) {
        // QEMU is slow, so run tests serially and skip performance tests. Also skip the docs test:
        // the VM has no `docs/`.
        let command = format!(
            "{MOUNT}/tests/{tests} --test-threads 1 --show-output --skip performance:: --skip \
             compatibility_doc"
        );
        let output = guest.try_run(&as_service(&command), TEST_BINARY_TIMEOUT)?;
        let ok = output.text.lines().filter(|line| line.ends_with("... ok")).count();
        passed += ok;
        println!("vm:         {tests}: {ok} tests");
        for line in output.text.lines().filter(|line| line.starts_with("skipped: ")) {
            skipped += 1;
            println!("vm:             {line}");
        }

        if output.status != 0 {
            println!("{}", output.text);
            failures.push(tests);
        }
    }

    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(format!("{} tests, and {skipped} skipped", passed.saturating_sub(skipped)))
}

/// Returns the commands that run all tests of a binary. Slow binaries get one command per test, to
/// stay within the timeout.
fn test_commands(lab: &VmTestEnv, binary: &str) -> Result<Vec<String>> {
    if !["runtime-migrate", "migration-pager", "volume-volume"].contains(&binary) {
        return Ok(vec![binary.to_owned()]);
    }
    let listed =
        lab.cluster.guest(1)?.run(&format!("{MOUNT}/tests/{binary} --list"), SHORT_TIMEOUT)?;
    let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
    Ok(names.map(|name| format!("{binary} --exact {name}")).collect())
}

fn migrates_with_soft_dirty(lab: &mut VmTestEnv) -> Result<String> {
    let output = end_to_end(lab, "DRAY_FULL_TESTS=1", "engine::")?;
    let moves: Vec<&str> =
        output.lines().filter_map(|line| Some(&line[line.find("engine softDirty: ")?..])).collect();
    ensure!(moves.len() == 2, "expected two migrations with soft-dirty tracking:\n{output}");
    Ok(moves.join("; "))
}

fn encrypts_and_filters(lab: &mut VmTestEnv) -> Result<String> {
    let output = end_to_end(lab, "", "encryption:: network::a_policy")?;
    ensure!(output.contains("encrypted by the kernel"), "kernel WireGuard was not used:\n{output}");
    Ok(String::new())
}

fn limits_io(lab: &mut VmTestEnv) -> Result<String> {
    let output = end_to_end(lab, "", "io_limits::")?;
    ensure!(output.contains("1 passed"), "the I/O limits test didn't run:\n{output}");
    Ok(String::new())
}

fn carries_hidden_state(lab: &mut VmTestEnv) -> Result<String> {
    pass_each(
        lab,
        &["pre_restore::kernel_objects", "hidden_state::poll_and_sleep", "hidden_state::semaphore"],
    )
}

fn migrates_large_state(lab: &mut VmTestEnv) -> Result<String> {
    pass_each(
        lab,
        &["copies::replica_is_neither", "copies::target_caches", "pre_restore::no_write_to_shared"],
    )
}

/// Runs end-to-end tests one by one, so that each has the whole timeout.
fn pass_each(lab: &VmTestEnv, tests: &[&str]) -> Result<String> {
    for test in tests {
        let output = end_to_end(lab, "", test)?;
        ensure!(output.contains("1 passed"), "{test} didn't run:\n{output}");
        println!("vm:         {test}");
    }
    Ok(String::new())
}

/// Runs end-to-end tests with all daemons in one VM, and returns their output.
fn end_to_end(lab: &VmTestEnv, variables: &str, tests: &str) -> Result<String> {
    let guest = lab.cluster.guest(1)?;
    let test = lab
        .tests
        .iter()
        .find(|test| test.name == CLUSTER_TESTS)
        .context("end-to-end test binary not found")?;
    mirror_build_layout(&guest, test, &lab.repository)?;

    // Write to a file, because leftover processes of a test would keep a pipe open.
    let script = format!(
        "{variables} timeout {} {} {tests} --nocapture --test-threads 1 >/tmp/said 2>&1; code=$?; \
         cat /tmp/said; exit $code",
        E2E_TIMEOUT.as_secs(),
        test.path.display()
    );
    guest.run(&as_service(&format!("bash -c '{script}'")), TEST_BINARY_TIMEOUT)
}

/// Recreates cargo's directory layout in the VM, because the test binary looks for the other
/// binaries there.
fn mirror_build_layout(guest: &Guest, test: &TestBinary, repository: &Path) -> Result<()> {
    let out = dir_of(test).display();
    let repository = repository.display();
    let script = format!(
        "set -e; mkdir -p {out} {repository}/tests/e2e; ln -sf {MOUNT}/bin/* {out}/../../../..
        ln -sfn {MOUNT}/images {repository}/target/images; cp {MOUNT}/tests/{} {}",
        test.name,
        test.path.display()
    );
    guest.run(&script, SHORT_TIMEOUT).map(drop)
}

fn dir_of(test: &TestBinary) -> &Path {
    test.path.parent().unwrap_or(Path::new("/"))
}

/// Wraps a command in `systemd-run`, so that it runs in the same environment as a node agent.
fn as_service(command: &str) -> String {
    let limit = TEST_BINARY_TIMEOUT.as_secs() - 10;
    format!(
        "systemd-run -q --wait --collect --pipe -p Delegate=yes -p LimitNOFILE=20000 -p \
         RuntimeMaxSec={limit} {command}"
    )
}
