//! Records per-thread state, and the process-wide fields of `/proc/PID/status`
//! (proc_pid_status(5)).

use std::io;

use dray_process::sys::sched;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity};

use crate::proc::{Fields, ProcDir};
use crate::verify::Row;
use crate::verify::container::{Container, IdMap, Process, Side};
use crate::verify::property::Property;
use crate::verify::snapshot::{FactSubject, Snapshot, join_values};

/// The default timer slack of a thread.
const DEFAULT_TIMER_SLACK_NS: &str = "50000";

/// The `/proc/PID/status` fields of each thread that must be identical before and after a
/// migration. `PROCESS_FIELDS` lists those of each process.
const THREAD_FIELDS: [(Row, &str); 8] = [
    (Row::Capabilities, "CapInh"),
    (Row::Capabilities, "CapPrm"),
    (Row::Capabilities, "CapEff"),
    (Row::Capabilities, "CapBnd"),
    (Row::Capabilities, "CapAmb"),
    (Row::Sandbox, "NoNewPrivs"),
    (Row::Sandbox, "Seccomp"),
    (Row::Sandbox, "Seccomp_filters"),
];
const PROCESS_FIELDS: [(Row, &str); 4] = [
    (Row::Processes, "Threads"),
    (Row::Directories, "Umask"),
    (Row::Signals, "SigIgn"),
    (Row::Signals, "SigCgt"),
];

/// System calls during which a thread shows the call's temporary signal mask instead of its own.
/// 333 is `io_pgetevents`.
const SIGMASK_SYSCALLS: [i64; 6] = [
    libc::SYS_pselect6,
    libc::SYS_ppoll,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    libc::SYS_rt_sigsuspend,
    333,
];

/// Records the state of each thread of a process, and that of the process itself, which its main
/// thread shows.
pub(super) fn record(
    container: &Container,
    process: Process,
    dir: &ProcDir,
    into: &mut Snapshot,
) -> io::Result<()> {
    let all_cpus = sched_getaffinity(None)?;
    for tid in dir.subdir("task")?.numeric_entries()? {
        let thread_dir = ProcDir::of(tid)?;
        let text = thread_dir.read("status")?;
        let status = Fields::of(&text);
        if tid == process.pid {
            let subject = FactSubject::Process(process.id);
            record_process(container, subject, &status, into)?;
            record_dumpable(container, subject, &thread_dir, &status, into)?;
        }

        let subject = FactSubject::Thread(process.id, status.innermost("NSpid"));
        record_status(container, subject, &status, into)?;
        // In a call such as ppoll(2), `SigBlk` shows a temporary mask, so the source omits it. The
        // target records everything, because the comparison ignores extra facts.
        if container.side == Side::Target || !is_in_sigmask_syscall(&thread_dir)? {
            into.record(Row::Signals, subject, Property::Kernel("SigBlk"), status.get("SigBlk"));
        }

        // A thread that may use all of the source's CPUs isn't pinned, and gets all of the
        // target's.
        let cpus = sched_getaffinity(Pid::from_raw(tid))?;
        if container.side == Side::Target || cpus != all_cpus {
            into.record(Row::Tuning, subject, Property::CpuAffinity, join_values(members(&cpus)));
        }

        record_scheduling(tid, subject, &thread_dir, into)?;
    }

    Ok(())
}

/// Records the process-wide fields of a main thread's `/proc/PID/status`.
fn record_process(
    container: &Container,
    subject: FactSubject,
    status: &Fields<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    for &(row, name) in PROCESS_FIELDS.iter() {
        into.record(row, subject, Property::Kernel(name), status.get(name));
    }

    // `PPid` is a host PID. The `NS` fields list an ID for each PID namespace, the container's
    // last.
    let parent = container.id_of(status.innermost("PPid").cast_signed());
    into.record(Row::Processes, subject, Property::Parent, parent);
    into.record(Row::Processes, subject, Property::ProcessGroup, status.innermost("NSpgid"));
    into.record(Row::Processes, subject, Property::Session, status.innermost("NSsid"));
    record_pending_signals(subject, status.bits("ShdPnd")?, into);

    Ok(())
}

/// Records whether a process is dumpable. Files in `/proc/PID` belong to the process's user if it
/// is, and to root otherwise, so the flag can't be determined for root.
fn record_dumpable(
    container: &Container,
    subject: FactSubject,
    dir: &ProcDir,
    status: &Fields<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    let effective = status.get("Uid").split('\t').nth(1).and_then(|id| id.parse().ok());
    if let Some(user) = effective.filter(|user| container.users.inside(*user) != 0) {
        into.record(
            Row::Credentials,
            subject,
            Property::Dumpable,
            dir.stat("status")?.st_uid == user,
        );
    }
    Ok(())
}

/// Records a thread's name, capabilities, seccomp state, IDs as seen in the container, and pending
/// signals.
fn record_status(
    container: &Container,
    subject: FactSubject,
    status: &Fields<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    into.record(Row::Names, subject, Property::ThreadName, status.get("Name").escape_debug());
    for &(row, name) in THREAD_FIELDS.iter() {
        into.record(row, subject, Property::Kernel(name), status.get(name));
    }

    for (name, map) in
        [("Uid", &container.users), ("Gid", &container.groups), ("Groups", &container.groups)]
    {
        into.record(
            Row::Credentials,
            subject,
            Property::Kernel(name),
            ids_in_container(status.get(name), map),
        );
    }

    record_pending_signals(subject, status.bits("SigPnd")?, into);
    Ok(())
}

fn ids_in_container(ids: &str, map: &IdMap) -> String {
    join_values(
        ids.split_ascii_whitespace().filter_map(|id| id.parse().ok()).map(|id| map.inside(id)),
    )
}

/// Records each pending signal separately, so that extra signals from timers don't count as a
/// difference after the restore. Skips `SIGSTOP`, which CRIU turns into a stopped state.
fn record_pending_signals(subject: FactSubject, pending: u64, into: &mut Snapshot) {
    for signal in
        (1..=64).filter(|signal| pending >> (signal - 1) & 1 == 1 && *signal != libc::SIGSTOP)
    {
        into.record(Row::Signals, subject, Property::PendingSignal(&signal.to_string()), "pending");
    }
}

fn is_in_sigmask_syscall(dir: &ProcDir) -> io::Result<bool> {
    let call = dir.read("syscall")?.split(' ').next().and_then(|number| number.parse().ok());
    Ok(call.is_none_or(|call| SIGMASK_SYSCALLS.contains(&call)))
}

fn members(set: &CpuSet) -> impl Iterator<Item = usize> {
    (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).take(set.count() as usize)
}

/// Records a thread's scheduling policy, nice value, I/O priority and timer slack.
fn record_scheduling(
    tid: i32,
    subject: FactSubject,
    dir: &ProcDir,
    into: &mut Snapshot,
) -> io::Result<()> {
    into.record(Row::Scheduling, subject, Property::Policy, sched::policy(tid)?);
    into.record(
        Row::Scheduling,
        subject,
        Property::Nice,
        rustix::process::getpriority_process(Pid::from_raw(tid))?,
    );

    // The target reapplies what is recorded here. It doesn't set an I/O priority whose class takes
    // privileges, so such a priority is `None`. The default timer slack needs no reapplying.
    if let Some(priority) = sched::io_priority(tid)? {
        into.record(Row::Tuning, subject, Property::IoPriority, priority);
    }

    let slack = dir.read("timerslack_ns")?;
    if slack.trim() != DEFAULT_TIMER_SLACK_NS {
        into.record(Row::Tuning, subject, Property::TimerSlack, slack.trim());
    }

    Ok(())
}
