//! Single-VM tests: the kernel-facing crates' assumptions hold on this kernel, and pre-copy works with
//! soft-dirty bits, the only dirty-page tracking before Linux 6.7.

use crate::cluster::{PATIENT, SOON};
use crate::guest::Guest;
use crate::machine::Kernel;
use crate::payload::{MOUNT, Test};
use crate::steps::{Lab, Step};
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::time::Duration;

/// Name of the step that checks the VM's kernel, init system and cgroup version.
pub(crate) const KIND: &str = "the VM runs Debian's stock kernel, systemd and cgroup v2 only";

/// The steps of the single-VM tier, in order.
pub const STEPS: [Step; 6] = [
    Step { name: KIND, run: is_another_machine },
    Step { name: "deploy/setup-host.sh finds all runtime requirements", run: is_set_up },
    Step { name: "the kernel crates' own tests pass on this kernel", run: kernel_tests },
    Step { name: "pre-copy with soft-dirty bits migrates 16 MiB and 256 MiB", run: moves_by_soft_dirty },
    Step { name: "kernel WireGuard encrypts traffic between nodes, and the firewall works", run: filters },
    Step { name: "volumes migrate, and cgroup v2 limits their I/O", run: limits_io },
];

/// Timeout for one test binary.
const TESTS: Duration = Duration::from_secs(1200);
/// Timeout for a step's end-to-end tests, by the VM's clock. That clock counts instructions, so while a test
/// is polling, each VM second takes ten or more host seconds.
const END_TO_END: Duration = Duration::from_secs(1080);
/// The test binary that starts a cluster inside the VM, with nodes in network namespaces.
const CLUSTER_TESTS: &str = "e2e-e2e";

pub(crate) fn is_another_machine(lab: &mut Lab) -> Result<String> {
    let guest = lab.cluster.guest(1)?;
    let release = guest.run("uname -r", SOON)?;
    ensure!(release.trim() == Kernel::Stable.version(&lab.images)?, "machine runs unexpected kernel {release}");
    let layout =
        guest.run("stat -f -c %T /sys/fs/cgroup; cat /proc/1/comm; grep -c cgroup /proc/mounts", SOON)?;
    ensure!(layout == "cgroup2fs\nsystemd\n1\n", "expected systemd and a single cgroup v2 mount, found: {layout}");
    Ok(format!("Linux {}", release.trim()))
}

fn is_set_up(lab: &mut Lab) -> Result<String> {
    lab.cluster.prepare_all()?;
    let said = lab.cluster.guest(1)?.run(&format!("{MOUNT}/deploy/setup-host.sh --runtime"), PATIENT)?;
    link_programs(lab)?;
    Ok(said.lines().find(|line| line.starts_with("criu")).unwrap_or_default().to_owned())
}

/// Links helper binaries at the paths where cargo built them, which is where the tests expect them.
fn link_programs(lab: &Lab) -> Result<()> {
    let guest = lab.cluster.guest(1)?;
    for program in lab.tests.iter().filter(|test| test.is_program) {
        let (dir, path) = (dir_of(program).display(), program.path.display());
        guest.run(&format!("mkdir -p {dir} && ln -sf {MOUNT}/tests/{} {path}", program.name), SOON)?;
    }
    Ok(())
}

fn kernel_tests(lab: &mut Lab) -> Result<String> {
    let guest = lab.cluster.guest(1)?;
    let (mut passed, mut failures) = (0, Vec::new());
    for test in lab.tests.iter().filter(|test| !test.is_program && test.name != CLUSTER_TESTS) {
        for part in parts(lab, &test.name)? {
            // QEMU is slow, so run tests serially and skip performance tests. Also skip the docs test: the VM
            // has no `docs/`.
            let command =
                format!("{MOUNT}/tests/{part} --test-threads 1 --skip figures:: --skip the_documentation");
            let answer = guest.try_run(&as_service(&command), TESTS)?;
            let ok = answer.text.lines().filter(|line| line.ends_with("... ok")).count();
            passed += ok;
            println!("vm:         {part}: {ok} tests");
            if !answer.succeeded {
                println!("{}", answer.text);
                failures.push(part);
            }
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(format!("{passed} tests"))
}

/// Returns the commands that run all tests of a binary. Memory-heavy binaries get one command per test, to
/// stay within the timeout.
fn parts(lab: &Lab, program: &str) -> Result<Vec<String>> {
    if !["runtime-migrate", "checkpoint-pager"].contains(&program) {
        return Ok(vec![program.to_owned()]);
    }
    let listed = lab.cluster.guest(1)?.run(&format!("{MOUNT}/tests/{program} --list"), SOON)?;
    let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
    Ok(names.map(|name| format!("{program} --exact {name}")).collect())
}

fn moves_by_soft_dirty(lab: &mut Lab) -> Result<String> {
    let said = end_to_end(lab, "engine::")?;
    let moves: Vec<&str> =
        said.lines().filter_map(|line| Some(&line[line.find("engine softDirty: ")?..])).collect();
    ensure!(moves.len() == 2, "expected two migrations with soft-dirty tracking:\n{said}");
    Ok(moves.join("; "))
}

fn filters(lab: &mut Lab) -> Result<String> {
    let said = end_to_end(lab, "encryption:: network::a_policy")?;
    ensure!(said.contains("encrypted by the kernel"), "kernel WireGuard was not used:\n{said}");
    Ok(String::new())
}

fn limits_io(lab: &mut Lab) -> Result<String> {
    let said = end_to_end(lab, "io_limits::")?;
    ensure!(said.contains("1 passed"), "the I/O limits test didn't run:\n{said}");
    Ok(String::new())
}

/// Runs end-to-end tests with all daemons in one VM, and returns their output.
fn end_to_end(lab: &Lab, tests: &str) -> Result<String> {
    let guest = lab.cluster.guest(1)?;
    let test = lab.tests.iter().find(|test| test.name == CLUSTER_TESTS).context("end-to-end test binary not found")?;
    place_as_built(&guest, test, &lab.repository)?;
    // Write to a file, because leftover processes of a test would keep a pipe open.
    let script = format!(
        "timeout {} {} {tests} --nocapture --test-threads 1 >/tmp/said 2>&1; code=$?; cat /tmp/said; exit $code",
        END_TO_END.as_secs(),
        test.path.display()
    );
    guest.run(&as_service(&format!("bash -c '{script}'")), TESTS)
}

/// Recreates cargo's directory layout in the VM, because the test binary looks for the other binaries there.
fn place_as_built(guest: &Guest, test: &Test, repository: &Path) -> Result<()> {
    let (deps, repository) = (dir_of(test).display(), repository.display());
    let script = format!(
        "set -e; mkdir -p {deps} {repository}/tests/e2e; ln -sf {MOUNT}/bin/* {deps}/..
        ln -sfn {MOUNT}/images {repository}/target/images; cp {MOUNT}/tests/{} {}",
        test.name,
        test.path.display()
    );
    guest.run(&script, SOON).map(drop)
}

fn dir_of(test: &Test) -> &Path {
    test.path.parent().unwrap_or(Path::new("/"))
}

/// Wraps a command in `systemd-run`, so that it runs in the same environment as a node agent.
fn as_service(command: &str) -> String {
    let limit = TESTS.as_secs() - 10;
    format!(
        "systemd-run -q --wait --collect --pipe -p Delegate=yes -p LimitNOFILE=20000 -p RuntimeMaxSec={limit} \
         {command}"
    )
}
