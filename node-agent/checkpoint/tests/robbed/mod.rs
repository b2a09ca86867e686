//! Starts a test subject process, and discards its memory while it waits.

#![allow(dead_code, reason = "each test binary uses a different subset")]

use std::env;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use container_checkpoint::Store;
use container_checkpoint::inject::{InjectError, visit};
use container_checkpoint::pager::{Pager, Report};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::{memory, victim};

const PATIENCE: Duration = Duration::from_secs(60);

/// A test subject that has prepared its memory, and waits for the signal to run its scenario.
pub(crate) struct Victim {
    pub(crate) child: Child,
    stdin: ChildStdin,
    /// PIDs of all of the subject's processes.
    pub(crate) pids: Vec<i32>,
}

impl Victim {
    pub(crate) fn start(scenario: &str) -> Self {
        let mut child = Command::new(env::current_exe().expect("the test binary's path"))
            .args(["subject_main", "--exact", "--nocapture"])
            .env(victim::SCENARIO, scenario)
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .expect("spawn the test subject");
        let stdin = child.stdin.take().expect("piped");
        let mut said = BufReader::new(child.stderr.take().expect("piped"));
        let mut line = String::new();
        while !line.starts_with("waiting") {
            line.clear();
            assert!(said.read_line(&mut line).expect("a line") > 0, "the test subject exited before it was ready");
        }
        let pids = line.split_ascii_whitespace().skip(1).map(|pid| pid.parse().expect("a pid")).collect();
        // Any further output is error messages, so forward it.
        thread::spawn(move || {
            said.lines().map_while(Result::ok).for_each(|line| eprintln!("subject: {line}"))
        });
        let victim = Self { child, stdin, pids };
        victim.pids.iter().for_each(|pid| wait_until_asleep(*pid));
        victim
    }

    /// Copies all private memory of the subject's processes into a page store, and discards it with
    /// `MADV_DONTNEED`.
    pub(crate) fn rob(&self) -> Store {
        let mut store = Store::create(Path::new("/tmp"), 48 << 20).expect("a store");
        for pid in &self.pids {
            let process = pid.cast_unsigned();
            let mappings = memory::take(*pid, process, &mut store);
            let robbed = visit(*pid, |visit| {
                for span in mappings.iter() {
                    let advice = libc::MADV_DONTNEED.unsigned_abs();
                    visit.call(libc::SYS_madvise, [span.start, span.bytes(), advice.into(), 0, 0, 0])?;
                }
                Ok::<_, InjectError>(())
            });
            robbed.expect("discard the memory");
        }
        store
    }

    pub(crate) fn go(&mut self) {
        self.stdin.write_all(b"g").expect("go");
    }

    pub(crate) fn ends_well(&mut self) {
        let ended = wait_for("the test subject to exit", || self.child.try_wait().expect("wait"));
        assert!(ended.success(), "{ended}");
    }
}

impl Drop for Victim {
    fn drop(&mut self) {
        let _tried = self.child.kill();
        let _tried = self.child.wait();
    }
}

/// Lowers `RLIMIT_NOFILE` so that a pager runs out of descriptors. Relies on each test running in its own
/// process.
pub(crate) fn have_descriptors(count: u64) {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("the limit");
    setrlimit(Resource::RLIMIT_NOFILE, count, hard).expect("lower the limit");
}

pub(crate) fn next(pager: &mut Pager) -> Report {
    wait_for("a report", || pager.report())
}

#[track_caller]
pub(crate) fn wait_for<T>(what: &str, mut get: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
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
    let mut looks = 0;
    wait_for("the test subject to sleep", || {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("tasks");
        let all = tasks.flatten().all(asleep);
        looks = if all { looks + 1 } else { 0 };
        (looks > 3).then_some(())
    });
}
