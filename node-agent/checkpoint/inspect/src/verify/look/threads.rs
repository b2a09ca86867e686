//! Records per-thread state, and the process-wide fields of `/proc/PID/status` (proc_pid_status(5)).

use std::io;

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity};

use crate::verify::Row;
use crate::verify::container::{Container, Fields, IdMap, ProcDir, Process, Side};
use crate::verify::snapshot::{NAME, Snapshot, Subject, words};
use checkpoint_process::sys::sched;

pub(in crate::verify) const PROCESSORS: &str = "the set of processors";
pub(in crate::verify) const IO_PRIORITY: &str = "the I/O priority";
pub(in crate::verify) const TIMER_SLACK: &str = "timerslack_ns";

/// The default timer slack of a thread.
const USUAL_TIMER_SLACK_NS: &str = "50000";

/// The `status` fields that are compared verbatim for each thread. The next list holds those for each
/// process.
const OF_THREAD: [(Row, &str); 8] = [
    (Row::Capabilities, "CapInh"),
    (Row::Capabilities, "CapPrm"),
    (Row::Capabilities, "CapEff"),
    (Row::Capabilities, "CapBnd"),
    (Row::Capabilities, "CapAmb"),
    (Row::Sandbox, "NoNewPrivs"),
    (Row::Sandbox, "Seccomp"),
    (Row::Sandbox, "Seccomp_filters"),
];
const OF_PROCESS: [(Row, &str); 4] = [
    (Row::Processes, "Threads"),
    (Row::Directories, "Umask"),
    (Row::Signals, "SigIgn"),
    (Row::Signals, "SigCgt"),
];

/// System calls during which a thread shows the call's temporary signal mask instead of its own. 333 is
/// `io_pgetevents`.
const CALLS_WITH_A_MASK: [i64; 6] = [
    libc::SYS_pselect6,
    libc::SYS_ppoll,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    libc::SYS_rt_sigsuspend,
    333,
];

pub(super) fn note(
    container: &Container,
    process: Process,
    dir: &ProcDir,
    into: &mut Snapshot,
) -> io::Result<()> {
    let every_processor = sched_getaffinity(None)?;
    for tid in dir.below("task")?.numbers()? {
        let dir = ProcDir::of(tid)?;
        let text = dir.read("status")?;
        let status = Fields::of(&text);
        if tid == process.pid {
            note_process(container, Subject::Process(process.id), &status, into)?;
            note_dumpable(container, Subject::Process(process.id), (&dir, &status), into)?;
        }
        let subject = Subject::Thread(process.id, status.innermost("NSpid"));
        note_status(container, subject, &status, into)?;
        if container.side == Side::Target || !waits_with_a_mask(&dir)? {
            into.note(Row::Signals, subject, "SigBlk", status.get("SigBlk"));
        }
        let processors = sched_getaffinity(Pid::from_raw(tid))?;
        if container.side == Side::Target || processors != every_processor {
            into.note(Row::Tuning, subject, PROCESSORS, words(members(&processors)));
        }
        note_scheduling(tid, subject, &dir, into)?;
    }
    Ok(())
}

fn note_process(
    container: &Container,
    subject: Subject,
    status: &Fields<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    OF_PROCESS.iter().for_each(|&(row, name)| into.note(row, subject, name, status.get(name)));
    into.note(Row::Processes, subject, "the parent", container.id_of(status.innermost("PPid").cast_signed()));
    into.note(Row::Processes, subject, "the process group", status.innermost("NSpgid"));
    into.note(Row::Processes, subject, "the session", status.innermost("NSsid"));
    note_pending(subject, status.bits("ShdPnd")?, into);
    Ok(())
}

/// Records whether a process is dumpable. Files in `/proc/PID` belong to the process's user if it is, and to
/// root otherwise, so the flag can't be determined for root.
fn note_dumpable(
    container: &Container,
    subject: Subject,
    (dir, status): (&ProcDir, &Fields<'_>),
    into: &mut Snapshot,
) -> io::Result<()> {
    let effective = status.get("Uid").split('\t').nth(1).and_then(|id| id.parse().ok());
    if let Some(user) = effective.filter(|user| container.users.inside(*user) != 0) {
        into.note(Row::Credentials, subject, "dumpable", dir.stat("status")?.st_uid == user);
    }
    Ok(())
}

fn note_status(
    container: &Container,
    subject: Subject,
    status: &Fields<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    into.note(Row::Names, subject, NAME, status.get("Name").escape_debug());
    OF_THREAD.iter().for_each(|&(row, name)| into.note(row, subject, name, status.get(name)));
    for (name, map) in [("Uid", &container.users), ("Gid", &container.groups), ("Groups", &container.groups)]
    {
        into.note(Row::Credentials, subject, name, inside(status.get(name), map));
    }
    note_pending(subject, status.bits("SigPnd")?, into);
    Ok(())
}

fn inside(ids: &str, map: &IdMap) -> String {
    words(ids.split_ascii_whitespace().filter_map(|id| id.parse().ok()).map(|id| map.inside(id)))
}

/// Records each pending signal as a separate fact, because timers may add more. Skips `SIGSTOP`, which CRIU
/// turns into a stopped state.
fn note_pending(subject: Subject, pending: u64, into: &mut Snapshot) {
    for signal in (1..=64).filter(|signal| pending >> (signal - 1) & 1 == 1 && *signal != libc::SIGSTOP) {
        into.note(Row::Signals, subject, format_args!("signal {signal}"), "pending");
    }
}

fn waits_with_a_mask(dir: &ProcDir) -> io::Result<bool> {
    let call = dir.read("syscall")?.split(' ').next().and_then(|number| number.parse().ok());
    Ok(call.is_none_or(|call| CALLS_WITH_A_MASK.contains(&call)))
}

fn members(set: &CpuSet) -> impl Iterator<Item = usize> {
    (0..CpuSet::MAX_CPU).filter(|processor| set.is_set(*processor)).take(set.count() as usize)
}

fn note_scheduling(tid: i32, subject: Subject, dir: &ProcDir, into: &mut Snapshot) -> io::Result<()> {
    into.note(Row::Scheduling, subject, "the policy", sched::policy(tid)?);
    into.note(Row::Scheduling, subject, "nice", rustix::process::getpriority_process(Pid::from_raw(tid))?);
    if let Some(priority) = sched::io_priority(tid)? {
        into.note(Row::Tuning, subject, IO_PRIORITY, priority);
    }
    let slack = dir.read(TIMER_SLACK)?;
    if slack.trim() != USUAL_TIMER_SLACK_NS {
        into.note(Row::Tuning, subject, TIMER_SLACK, slack.trim());
    }
    Ok(())
}
