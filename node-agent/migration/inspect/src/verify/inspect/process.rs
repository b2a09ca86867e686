//! Records process-wide state, such as directories, resource limits and timers.

use std::io;

use dray_process::sys::sched;

use crate::proc::{Fields, ProcDir};
use crate::verify::Row;
use crate::verify::container::{Container, Process};
use crate::verify::property::Property;
use crate::verify::snapshot::{FactSubject, Snapshot, join_values};

/// The default `coredump_filter` (core(5)).
const DEFAULT_COREDUMP_FILTER: &str = "00000033";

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
const EXIT_STATUS: usize = 52;

/// Records a process's directories, binary, resource limits, timers and children.
pub(super) fn record(
    container: &Container,
    process: Process,
    dir: &ProcDir,
    into: &mut Snapshot,
) -> io::Result<()> {
    let subject = FactSubject::Process(process.id);
    into.record(Row::Directories, subject, Property::WorkingDirectory, dir.link("cwd")?);
    into.record(Row::Directories, subject, Property::RootDirectory, dir.link("root")?);
    let (program, _) = dir.describe_mapped_file("exe")?;
    into.record(Row::Names, subject, Property::Program, program);

    for (file, property) in [
        ("oom_score_adj", Property::Kernel("oom_score_adj")),
        ("personality", Property::Personality),
    ] {
        into.record(Row::Scheduling, subject, property, dir.read(file)?.trim());
    }

    // The file doesn't exist on kernels without core dump support.
    if let Ok(filter) = dir.read("coredump_filter")
        && filter.trim() != DEFAULT_COREDUMP_FILTER
    {
        into.record(Row::Tuning, subject, Property::CoredumpFilter, filter.trim());
    }

    for (resource, name) in (0..).zip(LIMITS) {
        // Without a new limit, this only reads the current one.
        let [soft, hard] = sched::limit(process.pid, resource, None)?;
        into.record(Row::Limits, subject, Property::Kernel(name), format_args!("{soft} {hard}"));
    }

    record_stat(container, subject, &dir.read("stat")?, into);
    record_timers(subject, &dir.read("timers")?, into);
    record_children(container, subject, dir, into)
}

fn record_stat(container: &Container, subject: FactSubject, stat: &str, into: &mut Snapshot) {
    let field = stat_fields(stat);
    into.record(Row::Terminals, subject, Property::ControllingTerminal, field(TERMINAL));
    let foreground = container.id_of(field(FOREGROUND).parse().unwrap_or(0));
    // The foreground job may have just exited.
    if foreground != 0 {
        into.record(Row::Terminals, subject, Property::ForegroundGroup, foreground);
    }

    into.record(Row::Mappings, subject, Property::MemoryLayout, join_values(LAYOUT.map(field)));
}

/// Returns a function that looks up a field of `/proc/PID/stat` by its number.
fn stat_fields<'a>(stat: &'a str) -> impl Fn(usize) -> &'a str {
    let after_name: Vec<&str> =
        stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace().collect();
    move |number| after_name.get(number - 3).copied().unwrap_or_default()
}

/// Records POSIX timers. Each has four lines (proc_pid_timers(5)); the third ends in a host TID,
/// which is dropped.
fn record_timers(subject: FactSubject, timers: &str, into: &mut Snapshot) {
    for [id, signal, notify, clock] in timers.lines().collect::<Vec<_>>().as_chunks().0 {
        let notify = notify.split('.').next().unwrap_or_default();
        into.record(
            Row::Timers,
            subject,
            Property::PosixTimer(id),
            format_args!("{signal}, {notify}, {clock}"),
        );
    }
}

/// Records the number of child processes, and the exit status of each zombie among them. Zombies
/// aren't in the cgroup, but their parent may still wait for them.
fn record_children(
    container: &Container,
    subject: FactSubject,
    dir: &ProcDir,
    into: &mut Snapshot,
) -> io::Result<()> {
    let threads = dir.subdir("task")?;
    let mut children = Vec::new();
    for tid in threads.numeric_entries()? {
        let listed = threads.read(&format!("{tid}/children"))?;
        children.extend(listed.split_ascii_whitespace().flat_map(str::parse::<i32>));
    }

    into.record(Row::Processes, subject, Property::ChildCount, children.len());
    for child in children {
        if !container.has_live_process(child) {
            record_exit_status(subject, &ProcDir::of(child)?, into)?;
        }
    }

    Ok(())
}

/// Records how a child has exited, if it has. Omits `WCOREDUMP`, which only a new core dump sets.
fn record_exit_status(parent: FactSubject, child: &ProcDir, into: &mut Snapshot) -> io::Result<()> {
    let text = child.read("status")?;
    let fields = Fields::of(&text);
    if !fields.get("State").starts_with('Z') {
        return Ok(());
    }

    let stat = child.read("stat")?;
    let status = stat_fields(&stat)(EXIT_STATUS).parse().map_err(io::Error::other)?;
    let value = if libc::WIFEXITED(status) {
        format!("code {}", libc::WEXITSTATUS(status))
    } else {
        format!("signal {}", libc::WTERMSIG(status))
    };

    let id = fields.innermost("NSpid");
    into.record(Row::Processes, parent, Property::ChildExitStatus(&id.to_string()), value);
    Ok(())
}
