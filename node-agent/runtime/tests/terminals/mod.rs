//! Tests that processes keep their terminals across a migration.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use dray_migration::{Freezer, preflight};
use dray_runtime::{Bundle, Container, RestoreHook, ShimEvent, SpecOverrides, bind_shared};
use procfs::process::Process;
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use rustix::termios::{tcgetattr, tcgetwinsize};
use serde_json::{Value, json};

use crate::node::{Node, TEST_TIMEOUT, eventually, sh};
use crate::{dump_container, dump_with_store, restore_until};

/// A running container and the configuration needed to restore it.
struct Task {
    program: SpecOverrides,
    bundle: Bundle,
    container: Container,
    node: Node,
}

#[test]
fn sessions_keep_terminals() {
    let task = Task::start(SpecOverrides { terminal: false, ..perl(include_str!("sessions.pl")) });
    let with_terminal =
        task.processes().filter(|process| process.stat().expect("stat").tty_nr != 0);
    assert_eq!(with_terminal.count(), 14);
    task.migrate().migrate();
}

#[test]
fn children_keep_container_terminal() {
    for script in [
        "child { child {} }",
        // nginx opens the terminal a second time, as /dev/stderr.
        "opened '/dev/stderr'; child { foreground *STDIN }",
        "setuid 101; child { opened '/dev/tty' }; child { take((terminal)[1]); child {} }",
        // dumb-init hands the terminal over to its child.
        "give_up *STDIN; child { take *STDIN; child {} }",
        "give_up *STDIN; child { take *STDIN; briefly { foreground *STDIN } }",
    ] {
        Task::start(perl(script)).migrate().migrate();
    }
}

#[test]
fn nested_shell_keeps_job_control() {
    let task = Task::start(SpecOverrides { terminal: true, ..sh("echo ready; exec sh -i") });
    task.send_keys("sh -i\n");
    task.send_keys("name=inner; sh -c 'echo job $((1+1)); exec sleep 999'\n");
    task.wait_for_output("job 2");

    let task = task.migrate().migrate();
    task.send_keys("\x1a");
    task.wait_for_output("Stopped");
    task.send_keys("echo $name shell >/dev/tty\n");

    task.wait_for_output("inner shell");
}

#[test]
fn exited_job_stays_foreground_group() {
    // A migration interrupts a sleep, in which case Perl's `sleep` returns zero.
    let script = "briefly { foreground *STDIN }; END { sleep 1 while print \
        'group ', tcgetpgrp(0), qq(.\n) }";
    Task::start(perl(script)).migrate().migrate().wait_for_output("group 2.");
}

#[test]
fn preflight_reports_terminal_blockers() {
    for (script, fact) in [
        (
            "END { close $_ for STDIN, STDOUT, STDERR }",
            "1 (perl) has a controlling terminal that no process has open",
        ),
        (
            "give_up *STDIN",
            "1 (perl) has the container's terminal open, but no session uses it as its \
             controlling terminal",
        ),
        (
            "child { opened '/dev/tty'; setsid }",
            "2 (perl) has /dev/tty open on a terminal that is no longer its controlling terminal",
        ),
        (
            "opened '/dev/tty' for 1 .. 65",
            "1 (perl) exceeds the container's limit of 64 open /dev/tty descriptors",
        ),
    ] {
        let task = Task::start(perl(script));
        eventually(fact, || task.blockers() == [format!("process {fact}")]);
    }
}

#[test]
fn forged_terminal_metadata_fails_restore() {
    let task = Task::start(perl("child {}"));
    let checkpoint = dump_container(&task.container, &task.bundle);
    let path = checkpoint.images().join("dray.json");
    let truth: Value =
        serde_json::from_slice(&fs::read(&path).expect("read")).expect("a description");

    for (field, forged, expected) in [
        ("number", json!(u32::MAX), "do not match"),
        ("number", json!(7), "Unable to open"),
        ("openers", json!([]), "Unable to open"),
        ("session/leader", json!(2), "do not match"),
        ("session/members", json!([1, 2, std::process::id()]), "do not match"),
        ("session/foreground", json!(-1), "Invalid argument"),
    ] {
        let mut description = truth.clone();
        *description.pointer_mut(&format!("/terminals/0/{field}")).expect("the field") = forged;
        fs::write(&path, description.to_string()).expect("write");

        let (node, bundle) = new_node_and_bundle(&task.program);
        let (restored, mut events) =
            restore_until(&node, &task.bundle, &bundle, &checkpoint, RestoreHook::SetupNamespaces);
        restored.reply_to_hook(RestoreHook::SetupNamespaces, true).expect("reply to the hook");

        match events.next_within(TEST_TIMEOUT).expect("in time").expect("alive") {
            ShimEvent::RestoreFailed { message } => {
                assert!(message.contains(expected), "{field}: {message}")
            }
            other => panic!("{field}: {other:?}"),
        }

        eventually("nothing is left", || bundle.cgroup.pids().expect("pids").is_empty());
    }
}

/// Returns overrides that run `script` on a terminal with the host's Perl.
fn perl(script: &str) -> SpecOverrides {
    let program = format!(
        "{}END {{ sleep while 1 }} {script}; print qq(ready\\n)",
        include_str!("prelude.pl")
    );

    SpecOverrides {
        args: Some(vec!["perl".into(), "-e".into(), program]),
        mounts: vec![bind_shared(Path::new("/usr"), Path::new("/usr"), true)],
        terminal: true,
        ..SpecOverrides::default()
    }
}

fn new_node_and_bundle(program: &SpecOverrides) -> (Node, Bundle) {
    let node = Node::new();
    for dir in ["lib", "lib64"] {
        symlink(format!("usr/{dir}"), node.image().join(dir)).expect("link");
    }
    let bundle = node.bundle("terminals-0@1", program);
    (node, bundle)
}

impl Task {
    fn start(program: SpecOverrides) -> Self {
        let (node, bundle) = new_node_and_bundle(&program);
        let task = Self { container: node.start(&bundle), program, bundle, node };
        task.wait_for_output("ready");
        task
    }

    /// Migrates the task to a new node and checks that its terminals are unchanged.
    fn migrate(self) -> Self {
        assert_eq!(self.blockers(), [""; 0]);
        let before = self.terminals();
        let checkpoint = dump_with_store(&self.container, &self.bundle);
        let (node, bundle) = new_node_and_bundle(&self.program);
        let (container, mut events) =
            restore_until(&node, &self.bundle, &bundle, &checkpoint, RestoreHook::PostRestore);
        let moved = Self { program: self.program, bundle, container, node };
        let after = moved.terminals();
        for (before, after) in before.iter().zip(&after) {
            assert_eq!(before, after);
        }

        assert_eq!(before.len(), after.len());
        moved.container.reply_to_hook(RestoreHook::PostRestore, true).expect("reply to the hook");
        while !matches!(
            events.next_within(TEST_TIMEOUT).expect("in time"),
            Some(ShimEvent::Restored { .. })
        ) {}

        eventually("all pages are loaded", || {
            !moved.container.status().expect("status").loading_pages
        });

        moved
    }

    fn send_keys(&self, keys: &str) {
        let master = self.container.attach().expect("attach").input.expect("a terminal");
        File::from(master).write_all(keys.as_bytes()).expect("write");
    }

    fn wait_for_output(&self, text: &str) {
        eventually(text, || self.node.log(&self.bundle).iter().any(|line| line.contains(text)));
    }

    fn blockers(&self) -> Vec<String> {
        let state = self.container.status().expect("status");
        let freezer =
            Freezer::at(self.bundle.cgroup.freezer_dir().expect("a freezer")).expect("freezer");
        let mounts: Vec<_> = state.externals.into_iter().map(|external| external.path).collect();
        let report =
            preflight::inspect(state.init.expect("init").pid, &freezer, &mounts).expect("a report");
        let problem = |message: String| {
            message.split_once(": ").expect("a problem and a remedy").0.to_owned()
        };
        report.blockers.iter().map(ToString::to_string).map(problem).collect()
    }

    fn processes(&self) -> impl Iterator<Item = Process> {
        self.bundle
            .cgroup
            .pids()
            .expect("pids")
            .into_iter()
            .map(|pid| Process::new(pid).expect("a process"))
    }

    fn terminals(&self) -> Vec<String> {
        let mut lines: Vec<String> =
            self.processes().flat_map(|process| describe(&process)).collect();
        lines.sort();
        lines
    }
}

/// Describes the process's controlling terminal and each terminal that it has open, one line each.
fn describe(process: &Process) -> Vec<String> {
    let stat = process.stat().expect("stat");
    let status = process.status().expect("status");
    let name = crate::memory::container_pid(process.pid);
    let terminal = stat.tty_nr;
    let foreground = stat.tpgid == stat.pgrp;
    let pending = status.shdpnd;
    let mut lines = vec![format!(
        "{name} has terminal {terminal}, foreground {foreground}, signals {pending:x}"
    )];

    let pidfd =
        pidfd_open(Pid::from_raw(process.pid).expect("a pid"), PidfdFlags::empty()).expect("pidfd");
    for fd in process.fd().expect("descriptors").flatten() {
        let target = format!("{:?}", fd.target);
        if target.contains("/dev/pts/") || target.contains("/dev/tty") {
            let file = File::from(
                pidfd_getfd(&pidfd, fd.fd, PidfdGetfdFlags::empty()).expect("a descriptor"),
            );
            let owner = file.metadata().map(|found| (found.uid(), found.gid(), found.mode()));

            // These two flags only show whether a slave was opened by path or through its master.
            let flags = fcntl_getfl(&file).map(|flags| flags - OFlags::LARGEFILE - OFlags::CLOEXEC);
            let settings = (flags, tcgetwinsize(&file), tcgetattr(&file));
            lines.push(format!("{name} has {} open: {target} {owner:?} {settings:?}", fd.fd));
        }
    }

    lines
}
