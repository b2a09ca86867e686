//! What is to be seen on one machine alone: that this kernel is what the kernel-facing crates take it for, and that
//! memory moves by soft-dirty bits, there being nothing better before Linux 6.7.

use crate::cluster::{PATIENT, SOON};
use crate::guest::Guest;
use crate::machine::Kernel;
use crate::payload::{MOUNT, Test};
use crate::steps::{Lab, Step};
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::time::Duration;

/// The machines' kind.
pub(crate) const KIND: &str = "Debian's own kernel, systemd, nothing but cgroup v2";

/// All of them.
pub const STEPS: [Step; 6] = [
    Step { name: KIND, run: is_another_machine },
    Step { name: "deploy/setup-host.sh finds all that running needs", run: is_set_up },
    Step { name: "the kernel crates' own tests pass on this kernel", run: kernel_tests },
    Step { name: "memory moves by soft-dirty bits, in rounds, 16 MiB and 256 MiB", run: moves_by_soft_dirty },
    Step { name: "the kernel's WireGuard encrypts between nodes, and its packet filter works", run: filters },
    Step { name: "volumes migrate, and cgroup v2 limits their I/O", run: limits_io },
];

/// How long one program of tests may take.
const TESTS: Duration = Duration::from_secs(1200);
/// How long the end-to-end tests of a step may take, by the machine's clock. That clock counts instructions: while a test asks
/// for something again and again, ten or more of our seconds pass for each of the machine's.
const END_TO_END: Duration = Duration::from_secs(1080);
/// The program that brings up a cluster inside the machine, its nodes in network namespaces.
const CLUSTER_TESTS: &str = "e2e-e2e";

pub(crate) fn is_another_machine(lab: &mut Lab) -> Result<String> {
    let guest = lab.cluster.guest(1)?;
    let release = guest.run("uname -r", SOON)?;
    ensure!(release.trim() == Kernel::Stable.version(&lab.images)?, "it runs {release}");
    let layout =
        guest.run("stat -f -c %T /sys/fs/cgroup; cat /proc/1/comm; grep -c cgroup /proc/mounts", SOON)?;
    ensure!(layout == "cgroup2fs\nsystemd\n1\n", "it has {layout}");
    Ok(format!("Linux {}", release.trim()))
}

fn is_set_up(lab: &mut Lab) -> Result<String> {
    lab.cluster.prepare_all()?;
    let said = lab.cluster.guest(1)?.run(&format!("{MOUNT}/deploy/setup-host.sh --runtime"), PATIENT)?;
    link_programs(lab)?;
    Ok(said.lines().find(|line| line.starts_with("criu")).unwrap_or_default().to_owned())
}

/// Tests know the path where cargo built what they start.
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
            // One after the other, and not those of cost: QEMU is slow. The machine has no `docs/`.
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

/// The commands that run all tests of a program. Those that handle much memory take too long for one.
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
    ensure!(moves.len() == 2, "not two moves by soft-dirty bits:\n{said}");
    Ok(moves.join("; "))
}

fn filters(lab: &mut Lab) -> Result<String> {
    let said = end_to_end(lab, "encryption:: network::a_policy")?;
    ensure!(said.contains("encrypted by the kernel"), "the kernel has no WireGuard:\n{said}");
    Ok(String::new())
}

fn limits_io(lab: &mut Lab) -> Result<String> {
    let said = end_to_end(lab, "io_limits::")?;
    ensure!(said.contains("1 passed"), "the test didn't run:\n{said}");
    Ok(String::new())
}

/// Runs end-to-end tests, with all daemons on this one machine. Returns what they say.
fn end_to_end(lab: &Lab, tests: &str) -> Result<String> {
    let guest = lab.cluster.guest(1)?;
    let test = lab.tests.iter().find(|test| test.name == CLUSTER_TESTS).context("no end-to-end tests")?;
    place_as_built(&guest, test, &lab.repository)?;
    // What a test has started and left behind would keep a pipe open.
    let script = format!(
        "timeout {} {} {tests} --nocapture --test-threads 1 >/tmp/said 2>&1; code=$?; cat /tmp/said; exit $code",
        END_TO_END.as_secs(),
        test.path.display()
    );
    guest.run(&as_service(&format!("bash -c '{script}'")), TESTS)
}

/// The test program looks for the others where cargo put them.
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

/// Runs a command as systemd would run an agent.
fn as_service(command: &str) -> String {
    let limit = TESTS.as_secs() - 10;
    format!(
        "systemd-run -q --wait --collect --pipe -p Delegate=yes -p LimitNOFILE=20000 -p RuntimeMaxSec={limit} \
         {command}"
    )
}
