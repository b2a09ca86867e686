//! Tests that processes keep their terminals across a migration.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use container_checkpoint::{Freezer, preflight};
use container_runtime::{Bundle, Container, Event, Hook, Overrides, bind_shared};
use procfs::process::Process;
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use rustix::termios::{tcgetattr, tcgetwinsize};
use serde_json::{Value, json};

use crate::node::{Node, PATIENCE, eventually, sh};
use crate::{restore_until, take, take_with_store};

/// A running container and the configuration needed to restore it.
struct Task {
    program: Overrides,
    bundle: Bundle,
    container: Container,
    node: Node,
}

#[test]
fn sessions_keep_their_terminals() {
    let task = Task::start(Overrides { terminal: false, ..perl(include_str!("sessions.pl")) });
    let with_terminal = task.processes().filter(|process| process.stat().expect("stat").tty_nr != 0);
    assert_eq!(with_terminal.count(), 14);
    task.moved().moved();
}

#[test]
fn children_keep_the_terminal_of_the_container() {
    for script in [
        "child { child {} }",
        // nginx opens the terminal a second time, as /dev/stderr.
        "opened '/dev/stderr'; child { foreground *STDIN }",
        "setuid 101; child { opened '/dev/tty' }; child { take((terminal)[1]); child {} }",
        // dumb-init hands the terminal over to its child.
        "give_up *STDIN; child { take *STDIN; child {} }",
        "give_up *STDIN; child { take *STDIN; briefly { foreground *STDIN } }",
    ] {
        Task::start(perl(script)).moved().moved();
    }
}

#[test]
fn a_nested_shell_keeps_its_job_control() {
    let task = Task::start(Overrides { terminal: true, ..sh("echo ready; exec sh -i") });
    task.types("sh -i\n");
    task.types("name=inner; sh -c 'echo job $((1+1)); exec sleep 999'\n");
    task.says("job 2");
    let task = task.moved().moved();
    task.types("\x1a");
    task.says("Stopped");
    task.types("echo $name shell >/dev/tty\n");
    task.says("inner shell");
}

#[test]
fn a_job_that_has_ended_stays_in_the_foreground() {
    // A migration interrupts a sleep, in which case Perl's `sleep` returns zero.
    let script = "briefly { foreground *STDIN }; END { sleep 1 while print 'group ', tcgetpgrp(0), qq(.\n) }";
    Task::start(perl(script)).moved().moved().says("group 2.");
}

#[test]
fn preflight_names_what_cannot_be_restored() {
    for (script, fact) in [
        (
            "END { close $_ for STDIN, STDOUT, STDERR }",
            "1 (perl) has a controlling terminal that no process has open",
        ),
        ("give_up *STDIN", "1 (perl) has the container's terminal open, which controls no session"),
        (
            "child { opened '/dev/tty'; setsid }",
            "2 (perl) has /dev/tty open, but that terminal no longer controls it",
        ),
        ("opened '/dev/tty' for 1 .. 65", "1 (perl) has one of more than 64 descriptors of /dev/tty"),
    ] {
        let task = Task::start(perl(script));
        eventually(fact, || task.obstacles() == [format!("process {fact}")]);
    }
}

#[test]
fn a_false_description_makes_the_restore_fail() {
    let task = Task::start(perl("child {}"));
    let checkpoint = take(&task.container, &task.bundle);
    let path = checkpoint.images().join("dray.json");
    let truth: Value = serde_json::from_slice(&fs::read(&path).expect("read")).expect("a description");
    for (field, lie, says) in [
        ("number", json!(u32::MAX), "doesn't fit"),
        ("number", json!(7), "Unable to open"),
        ("openers", json!([]), "Unable to open"),
        ("session/leader", json!(2), "doesn't fit"),
        ("session/members", json!([1, 2, std::process::id()]), "doesn't fit"),
        ("session/foreground", json!(-1), "Invalid argument"),
    ] {
        let mut description = truth.clone();
        *description.pointer_mut(&format!("/terminals/0/{field}")).expect("the field") = lie;
        fs::write(&path, description.to_string()).expect("write");
        let (node, bundle) = place(&task.program);
        let (restored, mut events) =
            restore_until(&node, &task.bundle, &bundle, &checkpoint, Hook::SetupNamespaces);
        restored.answer(Hook::SetupNamespaces, true).expect("reply to the hook");
        match events.next_within(PATIENCE).expect("in time").expect("alive") {
            Event::RestoreFailed { message } => assert!(message.contains(says), "{field}: {message}"),
            other => panic!("{field}: {other:?}"),
        }
        eventually("nothing is left", || bundle.cgroup.pids().expect("pids").is_empty());
    }
}

/// Returns overrides that run `script` on a terminal with the host's Perl.
fn perl(script: &str) -> Overrides {
    let program =
        format!("{}END {{ sleep while 1 }} {script}; print qq(ready\\n)", include_str!("prelude.pl"));
    Overrides {
        args: Some(vec!["perl".into(), "-e".into(), program]),
        mounts: vec![bind_shared(Path::new("/usr"), Path::new("/usr"), true)],
        terminal: true,
        ..Overrides::default()
    }
}

fn place(program: &Overrides) -> (Node, Bundle) {
    let node = Node::new();
    for dir in ["lib", "lib64"] {
        symlink(format!("usr/{dir}"), node.image().join(dir)).expect("link");
    }
    let bundle = node.bundle("terminals-0@1", program);
    (node, bundle)
}

impl Task {
    fn start(program: Overrides) -> Self {
        let (node, bundle) = place(&program);
        let task = Self { container: node.start(&bundle), program, bundle, node };
        task.says("ready");
        task
    }

    /// Migrates the task to a new node and checks that its terminals are unchanged.
    fn moved(self) -> Self {
        assert_eq!(self.obstacles(), [""; 0]);
        let before = self.terminals();
        let checkpoint = take_with_store(&self.container, &self.bundle);
        let (node, bundle) = place(&self.program);
        let (container, mut events) =
            restore_until(&node, &self.bundle, &bundle, &checkpoint, Hook::PostRestore);
        let moved = Self { program: self.program, bundle, container, node };
        let after = moved.terminals();
        before.iter().zip(&after).for_each(|(before, after)| assert_eq!(before, after));
        assert_eq!(before.len(), after.len());
        moved.container.answer(Hook::PostRestore, true).expect("reply to the hook");
        while !matches!(events.next_within(PATIENCE).expect("in time"), Some(Event::Restored { .. })) {}
        eventually("all pages are loaded", || !moved.container.status().expect("status").filling);
        moved
    }

    fn types(&self, keys: &str) {
        let master = self.container.attach().expect("attach").input.expect("a terminal");
        File::from(master).write_all(keys.as_bytes()).expect("write");
    }

    fn says(&self, text: &str) {
        eventually(text, || self.node.log(&self.bundle).iter().any(|line| line.contains(text)));
    }

    fn obstacles(&self) -> Vec<String> {
        let state = self.container.status().expect("status");
        let freezer = Freezer::at(self.bundle.cgroup.freezer_dir().expect("a freezer")).expect("freezer");
        let mounts: Vec<_> = state.externals.into_iter().map(|external| external.path).collect();
        let report = preflight::inspect(state.init.expect("init").pid, &freezer, &mounts).expect("a report");
        report.blockers.iter().map(preflight::Blocker::fact).collect()
    }

    fn processes(&self) -> impl Iterator<Item = Process> {
        self.bundle.cgroup.pids().expect("pids").into_iter().map(|pid| Process::new(pid).expect("a process"))
    }

    fn terminals(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.processes().flat_map(|process| describe(&process)).collect();
        lines.sort();
        lines
    }
}

/// Describes the process's controlling terminal and each terminal that it has open, one line each.
fn describe(process: &Process) -> Vec<String> {
    let (stat, status) = (process.stat().expect("stat"), process.status().expect("status"));
    let name = crate::memory::number_inside(process.pid);
    let (terminal, foreground, pending) = (stat.tty_nr, stat.tpgid == stat.pgrp, status.shdpnd);
    let mut lines =
        vec![format!("{name} has terminal {terminal}, foreground {foreground}, signals {pending:x}")];
    let pidfd = pidfd_open(Pid::from_raw(process.pid).expect("a pid"), PidfdFlags::empty()).expect("pidfd");
    for fd in process.fd().expect("descriptors").flatten() {
        let target = format!("{:?}", fd.target);
        if target.contains("/dev/pts/") || target.contains("/dev/tty") {
            let file =
                File::from(pidfd_getfd(&pidfd, fd.fd, PidfdGetfdFlags::empty()).expect("a descriptor"));
            let owner = file.metadata().map(|found| (found.uid(), found.gid(), found.mode()));
            // These two flags only show whether a slave was opened by path or through its master.
            let flags = fcntl_getfl(&file).map(|flags| flags - OFlags::LARGEFILE - OFlags::CLOEXEC);
            let settings = (flags, tcgetwinsize(&file), tcgetattr(&file));
            lines.push(format!("{name} has {} open: {target} {owner:?} {settings:?}", fd.fd));
        }
    }
    lines
}
