//! Starts a test subject process, and discards its memory while it waits.

#![allow(dead_code, reason = "each test binary uses a different subset")]

use std::env;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use dray_migration::PageStore;
use dray_migration::inject::{InjectError, inject_syscalls};
use dray_migration::pager::{Pager, PagerReport};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::{memory, scenarios};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A test subject that has prepared its memory, and waits for the signal to run its scenario.
pub(crate) struct Subject {
    pub(crate) child: Child,
    stdin: ChildStdin,
    /// PIDs of all of the subject's processes.
    pub(crate) pids: Vec<i32>,
}

impl Subject {
    pub(crate) fn start(scenario: &str) -> Self {
        let mut child = Command::new(env::current_exe().expect("the test binary's path"))
            .args(["subject_main", "--exact", "--nocapture"])
            .env(scenarios::SCENARIO, scenario)
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .expect("spawn the test subject");
        let stdin = child.stdin.take().expect("piped");

        let mut stderr = BufReader::new(child.stderr.take().expect("piped"));
        let mut line = String::new();
        while !line.starts_with("waiting") {
            line.clear();
            assert!(
                stderr.read_line(&mut line).expect("a line") > 0,
                "the test subject exited before it was ready"
            );
        }

        let pids =
            line.split_ascii_whitespace().skip(1).map(|pid| pid.parse().expect("a pid")).collect();

        // Any further output is error messages, so forward it.
        thread::spawn(move || {
            stderr.lines().map_while(Result::ok).for_each(|line| eprintln!("subject: {line}"))
        });

        let subject = Self { child, stdin, pids };
        for pid in subject.pids.iter() {
            wait_until_asleep(*pid);
        }

        subject
    }

    /// Copies all private memory of the subject's processes into a page store, and discards it with
    /// `MADV_DONTNEED`.
    pub(crate) fn take_memory(&self) -> PageStore {
        let mut store = PageStore::create(Path::new("/tmp"), 48 << 20).expect("a store");
        for pid in &self.pids {
            let process = pid.cast_unsigned();
            let mappings = memory::take(*pid, process, &mut store);
            let discarded = inject_syscalls(*pid, |visit| {
                for span in mappings.iter() {
                    let advice = libc::MADV_DONTNEED.unsigned_abs();
                    visit.syscall(
                        libc::SYS_madvise,
                        [span.start, span.bytes(), advice.into(), 0, 0, 0],
                    )?;
                }
                Ok::<_, InjectError>(())
            });

            discarded.expect("discard the memory");
        }

        store
    }

    pub(crate) fn go(&mut self) {
        self.stdin.write_all(b"g").expect("go");
    }

    pub(crate) fn assert_success(&mut self) {
        let ended = wait_for("the test subject to exit", || self.child.try_wait().expect("wait"));
        assert!(ended.success(), "{ended}");
    }
}

impl Drop for Subject {
    fn drop(&mut self) {
        let _tried = self.child.kill();
        let _tried = self.child.wait();
    }
}

/// Lowers `RLIMIT_NOFILE` so that a pager runs out of descriptors. Relies on each test running in
/// its own process.
pub(crate) fn limit_descriptors(count: u64) {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("the limit");
    setrlimit(Resource::RLIMIT_NOFILE, count, hard).expect("lower the limit");
}

pub(crate) fn next(pager: &mut Pager) -> PagerReport {
    wait_for("a report", || pager.report())
}

#[track_caller]
pub(crate) fn wait_for<T>(what: &str, mut get: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        if let Some(got) = get() {
            return got;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(1));
    }
}

/// Waits until all threads of `pid` are sleeping.
fn wait_until_asleep(pid: i32) {
    let asleep = |task: fs::DirEntry| {
        let stat = fs::read_to_string(task.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('S'))
    };
    let mut idle_checks = 0;

    wait_for("the test subject to sleep", || {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("tasks");
        let all = tasks.flatten().all(asleep);
        idle_checks = if all { idle_checks + 1 } else { 0 };
        (idle_checks > 3).then_some(())
    });
}
