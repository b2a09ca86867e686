//! Re-executes this test binary as a helper process, which tests control by lines on stdin and
//! stdout.

use std::env;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use dray_migration::Freezer;

/// Environment variable that selects the helper process's role.
const ROLE: &str = "DRAY_TEST_ROLE";

/// Returns the role that this process was started with, if it is a helper.
pub fn role() -> Option<String> {
    env::var(ROLE).ok()
}

/// Timeout for waits on the helper process, long enough for a loaded host.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Prints a line from the helper process for the test to read.
pub fn print_line(line: impl std::fmt::Display) {
    let mut out = std::io::stdout();
    writeln!(out, "> {line}").and_then(|()| out.flush()).expect("write to stdout");
}

/// A helper process that is killed on drop.
pub struct TestProcess {
    child: Child,
    lines: Receiver<String>,
}

impl TestProcess {
    /// Runs this binary's `program` test with the given role, and waits until it prints `ready`.
    pub fn start(role: &str) -> Self {
        Self::start_under(&[], role)
    }

    /// Like [`TestProcess::start`], but runs the binary under a wrapper command such as `unshare`.
    pub fn start_under(wrapper: &[&str], role: &str) -> Self {
        let myself = env::current_exe().expect("the test binary's path");
        let mut argv = wrapper.iter().map(Into::into).chain([myself.into_os_string()]);
        let mut command = Command::new(argv.next().expect("a program"));
        command
            .args(argv)
            .args(["program", "--exact", "--nocapture"])
            .env(ROLE, role)
            .env("RUST_TEST_THREADS", "1");

        let mut program = Self::spawn(&mut command);
        program.expect_line("ready");
        program
    }

    /// Spawns an arbitrary command as a helper process.
    pub fn spawn(command: &mut Command) -> Self {
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("spawn");
        let output = BufReader::new(child.stdout.take().expect("piped stdout"));
        let (sender, lines) = channel();

        thread::spawn(move || {
            // Only lines marked with "> " are for us. The rest is output of the child's test
            // harness.
            let marked = output.lines().map_while(Result::ok);
            let mut marked = marked.filter_map(|line| Some(line.split_once("> ")?.1.to_owned()));
            marked.try_for_each(|line| sender.send(line))
        });

        Self { child, lines }
    }

    pub fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }

    /// Waits for the next line that the helper process prints.
    #[track_caller]
    pub fn line(&mut self) -> String {
        self.lines.recv_timeout(TEST_TIMEOUT).expect("a line from the helper process")
    }

    #[track_caller]
    pub fn expect_line(&mut self, expected: &str) {
        assert_eq!(self.line(), expected);
    }

    pub fn send_line(&mut self, line: &str) {
        let stdin = self.child.stdin.as_mut().expect("piped stdin");
        writeln!(stdin, "{line}")
            .and_then(|()| stdin.flush())
            .expect("write to the helper process");
    }
}

impl Drop for TestProcess {
    fn drop(&mut self) {
        let _ended = self.child.kill();
        let _ended = self.child.wait();
    }
}

/// A cgroup with a freezer. Its processes are killed on drop.
pub struct Cgroup(pub Freezer);

impl Cgroup {
    pub fn make() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);

        let known = ["/sys/fs/cgroup/freezer", "/sys/fs/cgroup/unified", "/sys/fs/cgroup"];
        let top = known
            .iter()
            .find(|dir| Path::new(dir).join("cgroup.procs").exists())
            .expect("a freezer");
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let dir = Path::new(top).join(format!("dray-program-{}-{number}", std::process::id()));
        fs::create_dir(&dir).expect("cgroup");

        Self(Freezer::at(dir).expect("freezer"))
    }

    pub fn take(&self, program: &TestProcess) {
        fs::write(self.0.dir().join("cgroup.procs"), program.pid().to_string()).expect("enter");
    }

    pub fn freeze(&self) {
        self.0.freeze(TEST_TIMEOUT).expect("freeze");
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _tried = self.0.freeze(Duration::from_secs(1));
        let _tried = self.0.kill_all();
        let gone = || fs::remove_dir(self.0.dir()).is_ok();
        let _tried = (0..1000).any(|_| {
            gone() || {
                thread::sleep(Duration::from_millis(5));
                false
            }
        });
    }
}
