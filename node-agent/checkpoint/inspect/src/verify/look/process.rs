//! Records process-wide state, such as directories, resource limits and timers.

use std::io;

use crate::verify::Row;
use crate::verify::container::{Container, ProcDir, Process};
use crate::verify::snapshot::{Snapshot, Subject, words};
use checkpoint_process::sys::sched;

pub(in crate::verify) const COREDUMP_FILTER: &str = "coredump_filter";

/// The default `coredump_filter` (core(5)).
const USUAL_COREDUMP_FILTER: &str = "00000033";

/// Resource limit names, indexed by their `RLIMIT_*` number (getrlimit(2)).
pub(in crate::verify) const LIMITS: [&str; 16] = [
    "CPU",
    "FSIZE",
    "DATA",
    "STACK",
    "CORE",
    "RSS",
    "NPROC",
    "NOFILE",
    "MEMLOCK",
    "AS",
    "LOCKS",
    "SIGPENDING",
    "MSGQUEUE",
    "NICE",
    "RTPRIO",
    "RTTIME",
];

/// Field numbers in `/proc/PID/stat`, as listed in proc_pid_stat(5).
const TERMINAL: usize = 7;
const FOREGROUND: usize = 8;
const LAYOUT: [usize; 10] = [26, 27, 28, 45, 46, 47, 48, 49, 50, 51];

pub(super) fn note(
    container: &Container,
    process: Process,
    dir: &ProcDir,
    into: &mut Snapshot,
) -> io::Result<()> {
    let subject = Subject::Process(process.id);
    into.note(Row::Directories, subject, "the working directory", dir.link("cwd")?);
    into.note(Row::Directories, subject, "the root directory", dir.link("root")?);
    into.note(Row::Names, subject, "the program", dir.mapped("exe")?);
    for name in ["oom_score_adj", "personality"] {
        into.note(Row::Scheduling, subject, name, dir.read(name)?.trim());
    }
    // The file doesn't exist on kernels without core dump support.
    if let Some(filter) =
        dir.read(COREDUMP_FILTER).ok().filter(|filter| filter.trim() != USUAL_COREDUMP_FILTER)
    {
        into.note(Row::Tuning, subject, COREDUMP_FILTER, filter.trim());
    }
    for (resource, name) in (0..).zip(LIMITS) {
        let [soft, hard] = sched::limit(process.pid, resource, None)?;
        into.note(Row::Limits, subject, name, format_args!("{soft} {hard}"));
    }
    note_stat(container, subject, &dir.read("stat")?, into);
    note_timers(subject, &dir.read("timers")?, into);
    note_children(subject, dir, into)
}

fn note_stat(container: &Container, subject: Subject, stat: &str, into: &mut Snapshot) {
    let after_name: Vec<&str> =
        stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace().collect();
    let field = |number: usize| after_name.get(number - 3).copied().unwrap_or_default();
    into.note(Row::Terminals, subject, "the controlling terminal", field(TERMINAL));
    let foreground = container.id_of(field(FOREGROUND).parse().unwrap_or(0));
    // The foreground job may have just exited.
    if foreground != 0 {
        into.note(Row::Terminals, subject, "the group in the foreground", foreground);
    }
    into.note(Row::Mappings, subject, "the place of code, data and arguments", words(LAYOUT.map(field)));
}

/// Records POSIX timers. Each has four lines (proc_pid_timers(5)); the third ends in a host TID, which is
/// dropped.
fn note_timers(subject: Subject, timers: &str, into: &mut Snapshot) {
    for [id, signal, notify, clock] in timers.lines().collect::<Vec<_>>().as_chunks().0 {
        let notify = notify.split('.').next().unwrap_or_default();
        into.note(
            Row::Timers,
            subject,
            format_args!("timer {id}"),
            format_args!("{signal}, {notify}, {clock}"),
        );
    }
}

/// Records the number of child processes. Zombie children aren't in the cgroup, but their parent may still
/// wait for them.
fn note_children(subject: Subject, dir: &ProcDir, into: &mut Snapshot) -> io::Result<()> {
    let threads = dir.below("task")?;
    let of = |tid| Ok(threads.read(&format!("{tid}/children"))?.split_ascii_whitespace().count());
    let children = threads.numbers()?.into_iter().map(of).sum::<io::Result<usize>>()?;
    into.note(Row::Processes, subject, "the number of children", children);
    Ok(())
}
