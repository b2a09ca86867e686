//! Processes that are hard to migrate (`blockers.py`) either migrate intact, or are rejected before
//! the freeze with a message that names the blocker.

use std::io::Read;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, with_cluster, with_criu, with_handover};
use dray_e2e::{short_or_full, wait};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::TWO_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Some cases first spawn thousands of processes, which takes long on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(150);

#[test]
fn local_connections_and_locks_survive_migration_and_crashes() -> Result<()> {
    with_criu("hard", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let cases = [
            "few_files",
            "loopback",
            "locks",
            "closed_peers",
            "spawns",
            "silent_client",
            "in_volume",
        ];
        let task = &start(cluster, "hard", &cases)?;

        for step in ["nothing", "connect", "speak"] {
            touch(cluster, task, step)?;
            cluster.migrate_and_wait(task, &cluster.source_and_target(task)?.1)?;
            wait_for_self_checks(cluster, task)?;
        }

        cluster.ctl(&["migrate", task, "--wait", "--engine=auto"])?;
        wait_for_self_checks(cluster, task)?;
        for point in [FaultPoint::SourceFrozen, FaultPoint::TargetRestoring] {
            let (source, target) = cluster.source_and_target(task)?;
            let node = if point.is_on_source() { &source } else { &target };
            let failpoint = cluster.failpoint(node, point, FaultAction::Pause)?;
            let migration = cluster.migrate(task, &target)?;
            failpoint.wait_reached()?;
            cluster.kill(node)?;
            drop(failpoint);
            cluster.up()?;
            println!("killed at {point:?}: {}", cluster.wait_for_migration(&migration)?.phase);
            wait_for_self_checks(cluster, task)
                .with_context(|| format!("after a crash at {point:?}"))?;
        }

        Ok(())
    })
}

#[test]
fn verification_accepts_common_applications() -> Result<()> {
    with_criu("usual", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let cases = [
            "jailed_listener",
            "hard_links",
            "dotnet_watch",
            "replaced_link",
            "socket_behind_link",
            "unused_fifo",
            "open_namespaces",
            "executable_open_as_path",
        ];
        let task = &start(cluster, "usual", &cases)?;
        for _there_and_back in 0..2 {
            cluster.migrate_and_wait(task, &cluster.source_and_target(task)?.1)?;
            wait_for_self_checks(cluster, task)?;
        }

        Ok(())
    })
}

#[test]
fn cluster_cpu_baseline_applies_unless_the_workload_has_its_own() -> Result<()> {
    with_cluster("baseline", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.configure("scheduler-1", "cpu_baseline = 'x86-64-v2'")?;
        let apply = |name: &str, baseline: Option<&str>, systemd: bool| {
            let container =
                json!({"image": "busybox:1", "command": ["sleep", "600"], "systemd": systemd});
            let template = json!({"cpuBaseline": baseline, "containers": [container]});
            let metadata = json!({"name": name});
            let spec = json!({"template": template});
            let manifest = json!({"apiVersion": "dray/v1", "kind": "Workload", "metadata": metadata, "spec": spec});
            cluster.apply(&manifest.to_string())
        };

        for (name, baseline, systemd) in
            [("default", None, false), ("own", Some("native"), false), ("system", None, true)]
        {
            wait::until_ok("the scheduler", WAIT_TIMEOUT, || apply(name, baseline, systemd))?;
            let read =
                || cluster.ctl(&["exec", &format!("{name}-0"), "--", "cat", "/proc/1/environ"]);
            let env = wait::until("the task", WAIT_TIMEOUT, || read().map(Some))?;
            ensure!(env.contains("-AVX2") == (name == "default"), "{name}: {env}");
        }

        let refusal = format!("{:?}", apply("both", Some("x86-64-v3"), true));
        ensure!(refusal.contains("can't be set with a `cpuBaseline`"), "{refusal}");
        Ok(())
    })
}

#[test]
fn sqlite_keeps_writing_and_locking_wherever_its_files_are() -> Result<()> {
    with_handover("sqlite", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let task = &start(cluster, "sqlite", &["databases"])?;
        for flags in [["--verify", "contents"], ["--mode", "postcopy"], ["--mode", "stopcopy"]] {
            let name = cluster.migrate_with(task, &cluster.source_and_target(task)?.1, &flags)?;
            let ended = cluster.wait_for_migration(&name)?;
            ensure!(ended.phase == "cleaned", "{flags:?}: {ended:?}");
            touch(cluster, task, "fill").with_context(|| format!("after {flags:?}"))?;
        }
        Ok(())
    })
}

#[test]
fn delegated_cgroups_migrate_unless_frozen() -> Result<()> {
    with_cluster("cgroups", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let task = &start(cluster, "cgroups", &["cgroups"])?;
        for _there_and_back in 0..short_or_full(1, 2) {
            cluster.migrate_and_wait(task, &cluster.source_and_target(task)?.1)?;
            wait_for_self_checks(cluster, task)?;
        }

        ensure!(
            cluster.ctl(&["exec", task, "--", "cat", "/proc/self/cgroup"])?.contains("0::/init"),
            "exec's cgroup"
        );
        touch(cluster, task, "freeze")?;

        let ended = cluster
            .wait_for_migration(&cluster.migrate(task, &cluster.source_and_target(task)?.1)?)?;
        ensure!(ended.failure.contains("has set /sys/fs/cgroup/idle/cgroup.freeze"), "{ended:?}");

        // The audit finds a cgroup that couldn't be removed.
        touch(cluster, task, "hide")?;
        cluster.ctl(&["delete", "workload", "cgroups"])?;
        cluster.audit()
    })
}

#[test]
fn inotify_watches_in_a_busy_volume_migrate() -> Result<()> {
    with_criu("watch", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let task = &start(cluster, "watch", &["busy_watch"])?;
        for _ in 0..short_or_full(2, 4) {
            cluster.migrate_and_wait(task, &cluster.source_and_target(task)?.1)?;
        }
        wait_for_self_checks(cluster, task)
    })
}

#[test]
fn large_shared_memory_is_precopied_and_counts_against_the_limit() -> Result<()> {
    with_criu("memfds", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let task = &start(cluster, "memfds", &["memfds", "deleted_files"])?;
        let variants = [
            ["--verify", "contents"],
            ["--mode", "postcopy"],
            ["--mode", "stopcopy"],
            ["--mode", "auto"],
        ];
        for flags in variants.into_iter().take(short_or_full(1, variants.len())) {
            let name = cluster.migrate_with(task, &cluster.source_and_target(task)?.1, &flags)?;
            let ended = cluster.wait_for_migration(&name)?;
            ensure!(ended.phase == "cleaned", "{flags:?}: {ended:?}");

            // CRIU's images have at most the memfd that keeps shrinking.
            ensure!(
                ended.sent.checkpoint < 8 << 20 || flags[1] == "stopcopy",
                "{flags:?}: {ended:?}"
            );
            wait_for_self_checks(cluster, task).with_context(|| format!("after {flags:?}"))?;

            let stat = cluster.cgroup_files(task, "memory", &["memory.stat"])?.concat();
            let charged =
                stat.lines().find_map(|line| line.strip_prefix("shmem ")?.parse::<u64>().ok());
            ensure!(charged >= Some(40 << 20), "{flags:?}: {stat}");
        }

        Ok(())
    })
}

#[test]
#[ignore = "changes the machine's number of huge pages; part of `make campaigns`"]
fn campaign_huge_pages_are_precopied() -> Result<()> {
    const POOL: &str = "/proc/sys/vm/nr_hugepages";

    let before = std::fs::read_to_string(POOL)?;
    std::fs::write(POOL, (before.trim().parse::<u32>()? + 80).to_string())?;
    let result = with_criu("huge", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let task = &start(cluster, "huge", &["huge_pages"])?;
        for flags in [
            ["--verify", "contents"],
            ["--mode", "postcopy"],
            ["--mode", "stopcopy"],
            ["--mode", "auto"],
        ] {
            let name = cluster.migrate_with(task, &cluster.source_and_target(task)?.1, &flags)?;
            let ended = cluster.wait_for_migration(&name)?;
            ensure!(ended.phase == "cleaned", "{flags:?}: {ended:?}");
            ensure!(
                ended.sent.checkpoint < 4 << 20 || flags[1] == "stopcopy",
                "{flags:?}: {ended:?}"
            );
            wait_for_self_checks(cluster, task).with_context(|| format!("after {flags:?}"))?;
        }

        Ok(())
    });
    std::fs::write(POOL, before)?;

    result
}

#[test]
fn drain_knows_blockers_and_waits_for_transient_ones() -> Result<()> {
    with_cluster("known", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let task = &start(cluster, "known", &["queue_until_closed", "no_files"])?;
        let (source, target) = cluster.source_and_target(task)?;
        wait_for_row(cluster, &["no", "POSIX", "/queue"])?;

        let mut exec = spawn_exec(cluster, task)?;
        let drain = ["drain", &source, "--timeout", "100s"];
        let refused = cluster.ctl_refused(&drain, b"")?;
        ensure!(refused.contains("POSIX message queue"), "{refused}");
        ensure!(
            cluster.migrations()?.is_empty(),
            "the drain tried to migrate a task with a known blocker"
        );
        touch(cluster, task, "close")?;

        let ended =
            wait::until("the exec command to be ended", 2 * WAIT_TIMEOUT, || Ok(exec.try_wait()?))?;
        let said = String::from_utf8(exec.wait_with_output()?.stderr)?;
        ensure!(!ended.success() && said.contains("its task is migrating"), "{said}");
        ensure!(!said.contains("connection lost"), "{said}");
        ensure!(
            cluster.task(task)?.node == source,
            "the task was frozen despite a process without descriptors"
        );

        // Like sshd's process for a login, it goes away by itself.
        let is_limited = |pid: &i32| {
            std::fs::read_to_string(format!("/proc/{pid}/status"))
                .is_ok_and(|text| text.contains(&format!("\t{pid}\t2\n")))
        };

        let pid = cluster
            .processes_of(task)?
            .into_values()
            .flatten()
            .find(is_limited)
            .context("no process 2")?;
        kill(Pid::from_raw(pid), Signal::SIGKILL)?;
        cluster.ctl(&drain)?;
        ensure!(cluster.task(task)?.node == target, "{:?}", cluster.migrations()?);
        ensure!(cluster.migrations()?.len() == 1, "the drain needed several attempts");
        ensure!(
            cluster.events()?.iter().any(|event| event.reason == "MigrationWaiting"),
            "no event"
        );

        wait_for_row(cluster, &["yes"])
    })
}

#[test]
fn job_left_behind_by_a_terminal_migrates() -> Result<()> {
    with_cluster("job", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let task = &start(cluster, "job", &[])?;
        let script = "trap '' HUP; exec 3<&0; sleep 999 <&3 >/dev/null 2>&1 &";
        let terminal = nix::pty::openpty(None, None)?;
        let exec = cluster
            .command(&["exec", "-it", task, "--", "sh", "-c", script])?
            .stdin(terminal.slave)
            .output()?;
        ensure!(exec.status.success(), "{exec:?}");
        cluster.migrate_and_wait(task, &cluster.source_and_target(task)?.1)?;
        ensure!(
            cluster.processes_of(task)?.into_values().flatten().count() == 2,
            "the job is gone"
        );

        Ok(())
    })
}

#[test]
fn long_freeze_is_refused_or_aborted() -> Result<()> {
    with_criu("long", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let task = &start(cluster, "long", &["zombies", "sleepers"])?;
        let (source, target) = cluster.source_and_target(task)?;
        let attempt = |flags: &[&str]| {
            cluster.wait_for_migration(&cluster.migrate_with(task, &target, flags)?)
        };
        let refused = attempt(&["--downtime-budget", "100ms"])?;
        ensure!(
            refused.failure.contains("mostly for its 3000 zombies") && refused.bytes == 0,
            "{refused:?}"
        );
        touch(cluster, task, "reap")?;

        // CRIU is stopped at its start, and the task runs again although the restore never ends.
        for point in [FaultPoint::SourceDumping, FaultPoint::TargetRestoring] {
            let node = if point.is_on_source() { &source } else { &target };
            let failpoint = cluster.failpoint(node, point, FaultAction::Pause)?;
            let name = cluster.migrate_with(
                task,
                &target,
                &["--downtime-budget", "1s", "--max-downtime", "2s"],
            )?;
            let aborted = cluster.wait_for_migration(&name)?;
            ensure!(
                aborted.failure.contains("exceeded the maxDowntime of 2s"),
                "{point:?}: {aborted:?}"
            );

            if point.is_on_source() {
                drop(failpoint);
            }

            wait_for_self_checks(cluster, task)?;
        }

        cluster.migrate_and_wait(task, &target).map(drop)
    })
}

/// Waits until the only task's row in `get tasks -o wide` has all of these words.
fn wait_for_row(cluster: &Cluster, words: &[&str]) -> Result<()> {
    wait::until_ok("the periodic preflight check", WAIT_TIMEOUT, || {
        let table = cluster.ctl(&["get", "tasks", "-o", "wide"])?;
        ensure!(
            words.iter().all(|word| table.split([' ', ':', ',', '\n']).any(|one| one == *word)),
            "{table}"
        );
        Ok(())
    })
}

/// Starts an `exec` command that runs until `/tmp/end` appears.
fn spawn_exec(cluster: &Cluster, task: &str) -> Result<Child> {
    let mut command = cluster.command(&["exec", task, "--", "sh", "-c"])?;
    let mut exec = command
        .arg("echo; until [ -e /tmp/end ]; do sleep 1; done")
        .stdout(Stdio::piped())
        .spawn()?;
    exec.stdout.as_mut().context("no pipe")?.read_exact(&mut [0])?;
    Ok(exec)
}

/// Functions in `blockers.py`, each with the blocker that the dry run must report.
const BLOCKERS: [(&str, &str); 13] = [
    ("no_files", "its limit of 0 open files"),
    ("long_silence", "an idle client on port 7070"),
    ("tracer", "traced by process 1 (python3) in the same container"),
    ("closed_sender", "a local TCP peer that has closed"),
    ("packet_pipe", "a pipe created with O_DIRECT"),
    ("mapped_socket", "has a TCP socket mapped"),
    ("shared_memory", "shares its address space"),
    ("netlink", "a netlink socket with unread messages"),
    ("terminal", "the terminal /dev/pts/1001"),
    ("message_queue", "the POSIX message queue /queue"),
    ("signals", "has pending signals, and its user has more than"),
    ("deleted_watch", "process 1 (python3) has an inotify watch on the deleted file /tmp/watched"),
    ("watch_in_volume", "has an inotify watch on the deleted file /data/watched"),
];

#[test]
fn blockers_are_reported_before_freeze() -> Result<()> {
    with_criu("named", TWO_NODES, |cluster| {
        cluster.import("python")?;
        check_dry_run_reports(cluster, "all", &BLOCKERS)?;
        check_dry_run_reports(
            cluster,
            "jail",
            &[("deleted_root", "has changed its root directory to /tmp/jail (deleted)")],
        )?;

        check_dry_run_reports(
            cluster,
            "headless",
            &[("exited_main_thread", "its main thread exited")],
        )?;

        let task = &start(cluster, "late", &["late_pipe"])?;
        let mut exec =
            check_late_blocker(cluster, task, "from outside the container (exec)", || {
                spawn_exec(cluster, task)
            })?;
        touch(cluster, task, "end")?;
        ensure!(exec.wait()?.success(), "the exec command didn't survive the aborted migration");
        check_late_blocker(cluster, task, "a pipe created with O_DIRECT", || {
            touch(cluster, task, "pipe")
        })
    })
}

#[test]
fn lock_file_with_a_start_time_blocks_migration_until_released() -> Result<()> {
    with_cluster("stale", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let task = &start(cluster, "stale", &["lock_files"])?;
        let (source, target) = cluster.source_and_target(task)?;

        // After this point, a pre-restore inspects the task only in the freeze.
        let copied = cluster.failpoint(&source, FaultPoint::SourceConverged, FaultAction::Pause)?;
        let migration = cluster.migrate_with(task, &target, &["--engine=prerestore"])?;
        copied.wait_reached()?;
        touch(cluster, task, "lock")?;
        drop(copied);
        let ended = cluster.wait_for_migration(&migration)?;
        ensure!(ended.failure.contains("holds the lock file /data/soft.lock"), "{ended:?}");

        cluster.ctl(&["exec", task, "--", "rm", "/tmp/lock"])?;
        wait_for_self_checks(cluster, task)?;
        cluster.migrate_and_wait(task, &target)?;

        // The task's time namespace has an offset now.
        touch(cluster, task, "lock")?;
        let output = cluster.ctl_output(&["migrate", task, "--dry-run"], b"")?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(text.contains("/data/soft.lock") && text.contains("/tmp/psutil.pid"), "{text}");
        Ok(())
    })
}

#[test]
fn closed_lock_files_block_migration_and_their_search_is_not_noticed() -> Result<()> {
    with_cluster("closed-lock", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let task = &start(cluster, "closed", &["closed_lock_files", "watch_for_reads"])?;
        let (_source, target) = cluster.source_and_target(task)?;
        cluster.ctl(&["migrate", task, "--dry-run"])?;

        touch(cluster, task, "lock")?;
        let output = cluster.ctl_output(&["migrate", task, "--dry-run"], b"")?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        for path in ["/tmp/app.pid", "/dev/shm/LOCK", "/data/db.filelock/claims/held"] {
            ensure!(text.contains(&format!("holds the lock file {path}")), "{text}");
        }
        ensure!(!text.contains("leased.lock"), "{text}");

        let migration = cluster.migrate_with(task, &target, &[])?;
        let ended = cluster.wait_for_migration(&migration)?;
        ensure!(ended.failure.contains("holds the lock file"), "{ended:?}");
        wait_for_self_checks(cluster, task)
    })
}

#[test]
fn state_that_criu_mishandles_aborts_migration() -> Result<()> {
    with_criu("kept", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let cases = [
            ("named_sender", "datagram"),
            ("socket_behind_users_link", "a non-root user's symlink"),
            ("urgent_byte", "urgent"),
            ("pending_stop", "a pending stop signal"),
            ("forged_vdso", "has a modified vDSO"),
            ("thread_of_32_bits", "in 32-bit mode"),
        ];
        for (case, expected) in cases.into_iter().take(short_or_full(2, cases.len())) {
            let task = &start(cluster, &case.replace('_', "-"), &[case])?;
            let ended = cluster
                .wait_for_migration(&cluster.migrate(task, &cluster.source_and_target(task)?.1)?)?;
            ensure!(ended.failure.contains(expected), "{case}: {ended:?}");
            wait_for_self_checks(cluster, task)?;
        }

        Ok(())
    })
}

#[test]
fn pre_restore_waits_for_vfork_and_refuses_a_modified_vdso() -> Result<()> {
    with_cluster("pre-vfork", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let task = &start(cluster, "spawns", &["spawns", "forged_vdso"])?;

        // Only a freeze that has stopped all threads finds the vDSO.
        let refusal = cluster.wait_for_output(
            &["migrate", task, "--wait", "--engine=prerestore"],
            "a modified vDSO",
        )?;
        let migrations = format!("{:?}", cluster.migrations()?);
        ensure!(!migrations.contains("didn't stop"), "{refusal}: {migrations}");
        wait_for_self_checks(cluster, task)
    })
}

fn check_dry_run_reports(cluster: &Cluster, name: &str, cases: &[(&str, &str)]) -> Result<()> {
    let task = start(cluster, name, &cases.iter().map(|(case, _)| *case).collect::<Vec<_>>())?;
    let output = cluster.ctl_output(&["migrate", &task, "--dry-run"], b"")?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let missing: Vec<_> = cases.iter().filter(|(_, expected)| !text.contains(expected)).collect();
    ensure!(
        missing.is_empty() && !text.contains("is outside the container"),
        "{missing:?}: {text}"
    );
    Ok(())
}

/// Calls `make` to create a blocker after pre-copy has converged, and checks that the migration
/// aborts without freezing the task.
fn check_late_blocker<T>(
    cluster: &Cluster,
    task: &str,
    expected: &str,
    create_blocker: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let (source, target) = cluster.source_and_target(task)?;
    let copied = cluster.failpoint(&source, FaultPoint::SourceConverged, FaultAction::Pause)?;
    let thawing = cluster.failpoint(&source, FaultPoint::SourceThawing, FaultAction::Pause)?;
    let migration = cluster.migrate(task, &target)?;
    copied.wait_reached()?;

    let made = create_blocker()?;
    drop(copied);
    let failure = cluster.wait_for_migration(&migration)?.failure;
    ensure!(failure.contains(expected) && !thawing.is_reached(), "{failure}");

    wait_for_self_checks(cluster, task).map(|()| made)
}

/// Creates a file in the task's `/tmp`, and waits until the script has seen it.
fn touch(cluster: &Cluster, task: &str, name: &str) -> Result<()> {
    cluster.ctl(&["exec", task, "--", "sh", "-c", &format!(": >/tmp/{name}")])?;
    wait_for_self_checks(cluster, task)
}

/// Starts a task that runs the `blockers.py` functions named in `cases`, and returns the task's
/// name.
fn start(cluster: &Cluster, name: &str, cases: &[&str]) -> Result<String> {
    let container = json!({
        "name": "main", "image": "python:3.11", "user": "0",
        "command": ["/usr/bin/python3", "-c", include_str!("blockers.py")], "args": cases,
        "systemd": cases.contains(&"cgroups"),
        "volumes": [{"name": "data", "mountPath": "/data", "size": "16Mi"}],
    });

    let spec = json!({
        "migration": {"downtimeBudget": "5s", "allowFileRenumbering": true},
        "template": {"terminationGracePeriod": "0s", "restart": {"mode": "never"}, "containers": [container]},
    });
    let manifest = json!({"apiVersion": "dray/v1", "kind": "Workload", "metadata": {"name": name}, "spec": spec});
    cluster.apply(&manifest.to_string())?;
    let task = format!("{name}-0");
    wait::until(&format!("{task} to start"), START_TIMEOUT, || {
        last_round(cluster, &task).map(Some)
    })?;
    wait_for_self_checks(cluster, &task).map(|()| task)
}

/// Waits for five more rounds of the script's self-checks, which read more from a connection than
/// its buffers hold.
fn wait_for_self_checks(cluster: &Cluster, task: &str) -> Result<()> {
    let mut first = None;
    wait::until(&format!("{task} to make progress"), WAIT_TIMEOUT, || {
        let round = last_round(cluster, task)?;
        Ok((round >= *first.get_or_insert(round) + 5).then_some(()))
    })
}

fn last_round(cluster: &Cluster, task: &str) -> Result<u32> {
    let log = cluster.ctl(&["logs", task, "--tail", "12"])?;
    log.lines().last().and_then(|line| line.parse().ok()).context(log)
}
