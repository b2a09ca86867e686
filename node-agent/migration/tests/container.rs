//! Real dumps and restores of a real process tree. Needs root, CRIU, `bash`, `unshare`, `nsenter`
//! and `ip`.

#![expect(unreachable_pub, reason = "the fixture is a module of several test binaries")]
#![expect(dead_code, reason = "this binary doesn't use all of the fixture")]

mod fixture;

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::ffi::OsString;
use std::fs;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, Stdio, id};
use std::thread;
use std::time::Duration;

use dray_migration::criu::session::{CriuEvent, CriuSessionError, HookRefusal};
use dray_migration::dump::DumpError;
use dray_migration::inject::inject_syscalls;
use dray_migration::verify::{self, EarlyInspection, VerifyError};
use dray_migration::{
    DumpSpec, ExcludedMemory, Freezer, HeldDump, PostDumpAction, PreparedDump, Ranges, Span,
    preflight,
};
use fixture::{
    Container, TEST_TIMEOUT, children, criu, freezers, kill_by_pid, locking, wait_for, workload,
};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::pty::openpty;

/// Not a test: the entry point when this binary runs as the container's workload, or as a mock
/// agent that gets killed.
#[test]
fn workload() {
    workload::run_if_asked();
    if env::var(workload::ROLE).as_deref() == Ok("agent") {
        agent();
    }
}

/// Acts as an agent: runs the dump described in `DRAY_TEST_DUMP`, and keeps the dumped container
/// frozen forever.
fn agent() {
    let spec: DumpSpec =
        serde_json::from_str(&env::var("DRAY_TEST_DUMP").expect("a dump")).expect("a dump");
    let frozen =
        PreparedDump::start(&criu(), &spec, &[]).and_then(PreparedDump::freeze).expect("freeze");
    let _held = frozen.dump(&ExcludedMemory::new()).expect("dump");

    fs::write(spec.logs.join("held"), b"").expect("write the marker file");
    loop {
        thread::park();
    }
}

fn dump(container: &Container) -> HeldDump {
    container.freeze_for_dump().dump(&ExcludedMemory::new()).expect("dump")
}

fn dump_and_kill(container: &mut Container) {
    dump(container).finish(PostDumpAction::Kill).expect("kill");
    container.wait_until_gone();
}

/// Starts a small container for each cgroup freezer version that the host has.
fn container_per_freezer() -> impl Iterator<Item = Container> {
    freezers().into_iter().map(|top| Container::start_below(&top, 1))
}

/// Asserts that the container is frozen, thaws it, and asserts that it resumes with its memory and
/// connection intact.
fn assert_resumes(container: &Container) {
    container.rounds.assert_stopped();
    assert!(container.freezer().is_frozen().expect("a state"));
    container.freezer().thaw().expect("thaw");
    let first = container.rounds.next();
    assert_eq!(container.rounds.next(), first + 1);
}

#[test]
fn dumps_and_restores_container() {
    for top in freezers().iter() {
        dump_and_restore(Container::start_below(top, 16));
    }
}

fn dump_and_restore(mut container: Container) {
    for _ in 0..2 {
        let before = container.rounds.next();
        dump_and_kill(&mut container);
        let at_dump = container.rounds_on_disk();
        assert!(at_dump >= before);

        let restored = container.restore(&mut |_| Ok(())).unwrap_or_else(|error| panic!("{error}"));
        eprintln!("{restored:?}");
        assert!(container.rounds.next() >= at_dump);
        container.rounds.next();
        assert!(
            children(id()).contains(&restored.init.cast_unsigned()),
            "the restored init must be our child"
        );

        assert_cgroup_namespace(restored.init);
    }
}

/// Asserts that the container's cgroup has its full path on the host, but appears as `/` in its
/// cgroup namespace.
fn assert_cgroup_namespace(init: i32) {
    let path = format!("/proc/{init}/cgroup");
    let namespace = format!("--cgroup=/proc/{init}/ns/cgroup");
    let inside =
        Command::new("nsenter").args([&namespace, "cat", &path]).output().expect("nsenter").stdout;
    let inside = String::from_utf8(inside).expect("text");
    assert!(fs::read_to_string(&path).expect("cgroups").contains("/dray-checkpoint-"));
    assert!(inside.contains(":/\n") && !inside.contains("dray-checkpoint-"), "{inside}");
}

/// Lists the file locks of each process from `/proc/PID/fdinfo`, with descriptor, type, access and
/// range.
fn locks(container: &Container) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for pid in container.freezer().pids().expect("pids") {
        let base = PathBuf::from(format!("/proc/{pid}"));
        let status = fs::read_to_string(base.join("status")).expect("a status");
        let number = status.lines().find_map(|line| line.strip_prefix("NSpid:")).expect("NSpid");
        let number = number.split_ascii_whitespace().next_back().expect("a number").to_owned();
        for fd in fs::read_dir(base.join("fdinfo")).expect("descriptors").flatten() {
            let info = fs::read_to_string(fd.path()).unwrap_or_default();
            for lock in info.lines().filter(|line| line.starts_with("lock:")) {
                let fields: Vec<&str> = lock.split_ascii_whitespace().collect();
                let lock = [&fields[2..5], &fields[7..]].concat().join(" ");
                found.insert(format!("process {number}, {}: {lock}", fd.file_name().display()));
            }
        }
    }

    found
}

/// Includes locks on memory-mapped files, which CRIU loses on its own.
#[test]
fn file_locks_are_restored() {
    let mut container = Container::holding("locks", &|_| {});
    let before = locks(&container);
    eprintln!("{before:#?}");
    assert_eq!(before.len(), 9, "the workload must hold all test locks");

    for _ in 0..2 {
        dump_and_kill(&mut container);
        let mut held = BTreeSet::new();
        let restored = container.restore(&mut |_| Ok(())).unwrap_or_else(|error| panic!("{error}"));
        eprintln!("{restored:?}");
        container.rounds.next();
        held.extend(locks(&container));
        assert_eq!(held, before);
    }
}

/// CRIU's dump omits a lock that a child took through an inherited descriptor. Here another process
/// takes that lock before the restore.
#[test]
fn lost_lock_fails_the_restore() {
    let mut container = Container::holding("locks", &|_| {});
    dump_and_kill(&mut container);
    let at_dump = container.rounds_on_disk();
    let path = container.images().with_file_name("root/tmp/posix");
    let file = fs::File::options().write(true).open(path).expect("the locked file");
    let lock = locking::range(libc::F_WRLCK, 205, 1);
    fcntl(&file, FcntlArg::F_SETLK(&lock)).expect("a lock");

    let refused = container.restore(&mut |_| Ok(())).unwrap_err();
    let expected =
        "failed to reacquire a POSIX write lock of bytes 200 to 209 on /tmp/posix (descriptor 0)";
    assert!(refused.contains(expected), "{refused}");
    drop(file);
    assert_eq!(container.rounds_on_disk(), at_dump, "the container must not have run");
    container.restore(&mut |_| Ok(())).unwrap_or_else(|error| panic!("{error}"));

    container.rounds.next();
}

#[test]
fn kept_container_resumes_when_thawed() {
    for container in container_per_freezer() {
        for _ in 0..2 {
            dump(&container).finish(PostDumpAction::Keep).expect("keep");
            assert_resumes(&container);
        }
    }
}

#[test]
fn abandoned_dump_leaves_container_frozen() {
    let container = Container::start(1);
    drop(container.freeze_for_dump());
    assert_resumes(&container);

    drop(dump(&container));
    assert!(!children(id()).into_iter().any(is_criu));
    assert_resumes(&container);
}

#[test]
fn connections_survive_criu_crash() {
    container_per_freezer().for_each(kill_criu_after_dump);
}

fn kill_criu_after_dump(container: Container) {
    let held = dump(&container);
    let killed = children(id()).into_iter().filter(|pid| is_criu(*pid)).map(kill_by_pid).count();
    assert_eq!(killed, 1, "expected exactly one CRIU process");

    let error = held.finish(PostDumpAction::Keep).expect_err("CRIU is dead");
    assert_matches!(error, DumpError::Criu { cause: CriuSessionError::Exited { .. }, .. });
    assert_resumes(&container);
}

#[test]
fn container_stays_frozen_after_agent_crash() {
    container_per_freezer().for_each(kill_agent_after_dump);
}

fn kill_agent_after_dump(container: Container) {
    let spec = container.dump_spec();
    let mut agent = Command::new(env::current_exe().expect("the test binary's path"))
        .args(["workload", "--exact", "--nocapture"])
        .env(workload::ROLE, "agent")
        .env("DRAY_TEST_DUMP", serde_json::to_string(&spec).expect("text"))
        .spawn()
        .expect("an agent");

    wait_for("the dump to be held", || spec.logs.join("held").exists());
    let held_by: Vec<u32> = children(agent.id()).into_iter().filter(|pid| is_criu(*pid)).collect();
    assert_eq!(held_by.len(), 1, "expected exactly one CRIU process");
    kill_by_pid(agent.id());
    assert_eq!(agent.wait().expect("the agent's exit status").signal(), Some(9));
    wait_for("CRIU to exit", || !held_by.iter().any(|pid| is_criu(*pid)));

    assert_resumes(&container);
}

#[test]
fn rejected_restore_cleans_up_and_can_be_retried() {
    let mut container = Container::start(1);
    dump_and_kill(&mut container);
    let at_dump = container.rounds_on_disk();
    for stage in [CriuEvent::SetupNamespaces, CriuEvent::PostRestore] {
        let mut init = None;
        let refused = container.restore(&mut |notification| {
            init = notification.pid.or(init);
            if notification.event == stage {
                Err(HookRefusal::because("migration aborted"))
            } else {
                Ok(())
            }
        });
        assert!(refused.unwrap_err().contains("migration aborted"));
        container.init = init.unwrap();
        container.wait_until_gone();

        assert_eq!(container.rounds_on_disk(), at_dump, "the container must not have run");
    }

    container.restore(&mut |_| Ok(())).unwrap();
    container.rounds.next();
}

#[test]
fn criu_crash_during_restore_cleans_up() {
    let mut container = Container::start(1);
    dump_and_kill(&mut container);
    let at_dump = container.rounds_on_disk();
    let mut init = 0;

    let failed = container.restore(&mut |notification| {
        if notification.event == CriuEvent::PostRestore {
            init = notification.pid.expect("a pid");
            let criu = children(id()).into_iter().filter(|pid| is_criu(*pid)).map(kill_by_pid);
            assert_eq!(criu.count(), 1, "expected exactly one CRIU process");
        }
        Ok(())
    });
    assert!(failed.unwrap_err().contains("without responding"));
    container.init = init;
    container.wait_until_gone();
    assert_eq!(container.rounds_on_disk(), at_dump, "the container must not have run");
    container.restore(&mut |_| Ok(())).unwrap();

    container.rounds.next();
}

#[test]
fn freezer_freezes_thaws_and_kills() {
    for top in freezers() {
        let cgroup = fixture::make_cgroup(&top);
        let freezer = Freezer::at(&cgroup).unwrap();

        // Count output, not CPU time: a process is reported as frozen just before it leaves its
        // CPU.
        let output = tempfile::tempfile().unwrap();
        let mut counter = Command::new("sh");
        counter.args(["-c", "while :; do echo; done"]).stdout(output.try_clone().unwrap());

        let mut counter = counter.spawn().unwrap();
        fs::write(cgroup.join("cgroup.procs"), counter.id().to_string()).unwrap();
        let used = || output.metadata().unwrap().len();
        for _ in 0..20 {
            freezer.freeze(TEST_TIMEOUT).unwrap();
            let before = used();
            thread::sleep(Duration::from_millis(1));
            assert!(freezer.is_frozen().unwrap() && before == used(), "{}", top.display());
            freezer.thaw().unwrap();
            wait_for("the counter to run", || used() != before);
        }

        freezer.freeze(TEST_TIMEOUT).unwrap();
        freezer.kill_all().unwrap();
        assert_eq!(counter.wait().unwrap().signal(), Some(9));
        assert!(freezer.pids().unwrap().is_empty());
        fs::remove_dir(&cgroup).unwrap();

        assert!(
            freezer
                .freeze(TEST_TIMEOUT)
                .unwrap_err()
                .to_string()
                .contains(cgroup.to_str().unwrap())
        );
    }
}

#[test]
fn preflight_detects_exec_processes() {
    let container = Container::start(1);
    let mounts = [workload::DATA.into()];
    let inspect = || preflight::inspect(container.init, &container.freezer(), &mounts).unwrap();
    let clean = inspect();
    assert_eq!((clean.blockers.as_slice(), clean.counts.processes), (&[][..], 2));
    assert!(clean.resident_bytes > 2 << 20);

    let inside = format!("{}", container.init);
    let script = r#"echo 0 > "$1"/cgroup.procs; exec nsenter -t "$0" -p -n cat"#;
    let mut exec = Command::new("sh")
        .args(["-c", script, &inside])
        .arg(container.freezer().dir())
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    wait_for("a blocker", || {
        inspect().blockers.iter().any(|blocker| blocker.to_string().contains("exec"))
    });
    drop(exec.stdin.take());
    exec.wait().unwrap();

    wait_for("no blocker", || inspect().blockers.is_empty());
}

#[test]
fn restore_error_names_missing_mount() {
    let mut container = Container::start(1);
    dump_and_kill(&mut container);
    container.mounts_offered = false;
    let error = container.restore(&mut |_| Ok(())).unwrap_err();
    assert!(error.contains("/data"), "{error}");
}

/// Returns the writable private anonymous memory of all processes in the container.
fn all_anonymous_memory(container: &Container) -> ExcludedMemory {
    let pids = container.freezer().pids().expect("pids");
    pids.into_iter().map(|pid| (pid, anonymous(pid))).collect()
}

fn anonymous(pid: i32) -> Ranges {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("maps");
    let spans = maps.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let anonymous = fields[1].starts_with("rw-p")
            && matches!(fields.get(5), None | Some(&"[heap]" | &"[stack]"));
        let (start, end) = fields[0].split_once('-')?;
        let address = |text: &str| u64::from_str_radix(text, 16).expect("address");
        anonymous.then(|| Span { start: address(start), end: address(end) })
    });
    spans.collect()
}

/// Dumps the container without the `carried` ranges, keeps it frozen, and returns the duration of
/// the dump.
fn dump_excluding(container: &Container, carried: ExcludedMemory) -> Duration {
    let held = container.freeze_for_dump().dump(&carried).expect("dump");
    let phases = held.phases();
    held.finish(PostDumpAction::Keep).expect("keep");

    assert_eq!(phases.memory_excluded, !carried.is_empty());
    phases.dump
}

/// Reads the CRIU images whose file names start with `begin`.
fn images(container: &Container, prefix: &str) -> BTreeMap<OsString, Vec<u8>> {
    let entries = fs::read_dir(container.images()).expect("images").flatten();
    let wanted = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    wanted.map(|entry| (entry.file_name(), fs::read(entry.path()).expect("image"))).collect()
}

/// Returns how much of their private file mappings the processes have written to. That is mostly
/// relocations, so it grows with this test's binary.
fn modified_file_bytes(container: &Container) -> usize {
    let mut bytes = 0;
    for pid in container.freezer().pids().expect("pids") {
        let process = procfs::process::Process::new(pid).expect("a process");
        for mapping in process.smaps().expect("smaps") {
            if matches!(mapping.pathname, procfs::process::MMapPath::Path(_)) {
                bytes += mapping.extension.map["Anonymous"];
            }
        }
    }

    usize::try_from(bytes).expect("a size")
}

#[test]
fn images_omit_excluded_memory() {
    /// CRIU dumps a few pages of each process's vDSO.
    const VDSO_BYTES_MAX: usize = 64 << 10;

    for mib in env::var("DRAY_TEST_SIZES").as_deref().unwrap_or("16").split(' ') {
        let container = Container::start(mib.parse().expect("MiB"));
        let everything = all_anonymous_memory(&container);
        let mut mappings = Vec::new();
        for carried in
            [ExcludedMemory::new(), everything.clone(), ExcludedMemory::new(), everything]
        {
            let withheld = !carried.is_empty();
            let time = dump_excluding(&container, carried);
            let bytes: usize = images(&container, "pages-").values().map(Vec::len).sum();
            eprintln!("{mib} MiB, memory excluded {withheld}: {time:?}, {bytes} bytes");
            assert_eq!(withheld, bytes < modified_file_bytes(&container) + VDSO_BYTES_MAX);
            mappings.push(images(&container, "mm-"));
            container.freezer().thaw().expect("thaw");
            let round = container.rounds.next();
            assert!(container.rounds.next() > round);
        }

        // Excluding memory must not change the dumped mappings or their flags.
        assert!(mappings[0].len() == 2 && mappings.windows(2).all(|pair| pair[0] == pair[1]));
    }
}

/// CRIU fails to write its images before it reaches the point where memory is excluded from the
/// dump.
#[test]
fn dump_failure_before_memory_exclusion_cleans_up() {
    let container = Container::start(1);
    let frozen = container.freeze_for_dump();
    fs::remove_dir_all(container.images()).expect("remove");
    fs::create_dir(container.images()).expect("recreate the images directory");

    let error = frozen.dump(&all_anonymous_memory(&container)).expect_err("the dump must fail");
    assert_matches!(error, DumpError::Criu { cause: CriuSessionError::Failed { .. }, .. });
    assert!(!children(id()).into_iter().any(is_criu));
    assert_resumes(&container);
}

/// Whether `pid` is a CRIU dump or restore, judging by the process title that CRIU sets.
fn is_criu(pid: u32) -> bool {
    let title = fs::read_to_string(format!("/proc/{pid}/cmdline"));
    title.is_ok_and(|title| title.contains("dump --rpc") || title.contains("restore --rpc"))
}

/// CRIU makes a terminal nonblocking while it reads the queued data. The test does so in its place,
/// as soon as CRIU could.
#[test]
fn terminal_flags_are_recorded_before_the_dump_changes_them() {
    let container = Container::start(1);
    let terminal = openpty(None, None).expect("a terminal");
    inject_syscalls(container.init, |session| session.install_fd(terminal.slave.as_fd()))
        .expect("give the container the terminal");
    let spec = container.dump_spec();
    spec.freezer.freeze(TEST_TIMEOUT).expect("freeze");

    let snapshot = EarlyInspection::start(&spec).finish(&spec).expect("inspect");
    fcntl(&terminal.slave, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).expect("make it nonblocking");
    snapshot.finish(&spec.images).expect("write the snapshot");

    let shares_files = false;
    let compare = || verify::compare(spec.init, &spec.freezer, &spec.images, shares_files);
    assert_matches!(compare(), Err(VerifyError::Changed(what)) if what.contains("would be 04002"));
    fcntl(&terminal.slave, FcntlArg::F_SETFL(OFlag::empty())).expect("make it blocking");
    compare().expect("an unchanged container");
}
