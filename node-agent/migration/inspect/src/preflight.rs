//! Preflight checks: detects what would make a migration fail, while the container is still
//! running.
//!
//! [`inspect`] collects facts from the kernel and evaluates them. The checks are incomplete: an
//! application can change state a moment later, and CRIU may still refuse the dump. But they have
//! no false positives: a container with a [`Blocker`] can't be migrated right now. Each blocker
//! names the problem, the affected process and a remedy.
//!
//! - [`PreflightReport`], [`Blocker`]: the result of the checks
//! - [`quick_inspect`], [`confirm_blockers`], [`inspect_frozen`]: rechecks for blockers that
//!   appeared during pre-copy
//! - [`inspect_passively`]: the periodic check of a container that nobody is migrating
//! - [`TargetRequirements`], [`TargetCapacity`]: what the container requires and what the target
//!   node has available
//! - [`cpu`]: the CPU features that applications may depend on
//! - [`diag`]: unaccepted connections, which must be checked again once the container is frozen

pub mod cpu;
pub mod deferred;
pub mod diag;
mod evaluate;
pub mod facts;
mod freeze_time;
mod frozen;
mod hidden;
mod lock_files;
mod memory_limit;
mod multi_container;
mod overwritten;
mod report;
mod sensitive;
mod shared_locks;
mod target;
pub mod zombies;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{io, thread};

use diag::AcceptQueue;
use dray_fixups::{cgroups, chroot, terminals, vfork};
use dray_process::freezer::{Freezer, FreezerError};
use dray_process::locks::LockEntry;
use facts::{ContainerFacts, ProcessFacts, SocketAccess};
pub use freeze_time::ObjectCounts;
pub use frozen::{inspect_cgroups_and_zombies, inspect_frozen};
pub use hidden::wait_for_aio;
pub use lock_files::{find_closed_lock_files, find_lock_files};
pub use memory_limit::{anonymous_bytes, check_memory_limit, copy_fits};
pub use multi_container::{find_shared_open_file, have_unix_connection};
pub use overwritten::{find_overwritten_mapping, is_overwritten, maps_other_version};
pub use report::{
    Blocker, Name, PreflightReport, ProcessCondition, TRANSIENT_BLOCKER_TIMEOUT, TargetResource,
    UnsupportedObject, summarize,
};
pub use sensitive::{find_lucene_lock, find_sensitive_file};
pub use shared_locks::{confirm_shared_locks, find_shared_locks};
pub use target::{TargetCapacity, TargetRequirements, free_bytes};
use thiserror::Error;

/// Number of consecutive scans of a container that must find a migration blocker before it is
/// reported. More would overlook more short-lived states, but delay the report of a real blocker.
const SCAN_COUNT: u32 = 4;
/// Delay between consecutive scans of a container for migration blockers. Longer than a fork or a
/// handshake lasts, while all [`SCAN_COUNT`] scans still seem immediate.
const SCAN_INTERVAL: Duration = Duration::from_millis(20);

/// An error that prevented a container from being inspected.
#[derive(Debug, Error)]
pub enum PreflightError {
    #[error("failed to list the container's processes")]
    List(#[from] FreezerError),
    /// The container's init process has exited or can't be inspected.
    #[error("failed to inspect the container with init process {init}")]
    Init {
        /// Host PID of the init process.
        init: i32,
        #[source]
        cause: io::Error,
    },
}

/// Runs the full migration preflight checks on a container. `mounts` are the mount points that a
/// restore will provide, as paths inside the container.
///
/// Transient blockers, such as a connection whose peer isn't visible yet or a process that is about
/// to exit, aren't reported. Filtering them out takes up to 100 ms.
///
/// # Errors
/// Fails if the container has exited or can't be inspected.
pub fn inspect(
    init: i32,
    freezer: &Freezer,
    mounts: &[PathBuf],
) -> Result<PreflightReport, PreflightError> {
    scan_repeatedly(|| {
        if let Some(report) = check_exited_main_thread(freezer)? {
            return Ok(report);
        }
        let mut facts = gather_facts_actively(init, freezer)?;
        add_slow_facts(&mut facts).map_err(|cause| PreflightError::Init { init, cause })?;
        Ok(build_report(&facts, mounts))
    })
}

/// Runs a single quick scan for migration blockers in a container that is about to be frozen,
/// skipping memory usage, file locks held by outside processes and pending connections. The
/// blockers found may be transient: see [`confirm_blockers`].
///
/// # Errors
/// Fails if the container has exited or can't be inspected.
pub fn quick_inspect(
    init: i32,
    freezer: &Freezer,
    mounts: &[PathBuf],
) -> Result<PreflightReport, PreflightError> {
    if let Some(report) = check_exited_main_thread(freezer)? {
        return Ok(report);
    }
    Ok(build_report(&gather_facts_actively(init, freezer)?, mounts))
}

/// Like [`quick_inspect`], but without duplicating the container's sockets or reading its files, so
/// it misses lock files, and the blockers that only socket options show.
///
/// # Errors
/// Fails if the container has exited or can't be inspected.
pub fn inspect_passively(
    init: i32,
    freezer: &Freezer,
    mounts: &[PathBuf],
) -> Result<PreflightReport, PreflightError> {
    if let Some(report) = check_exited_main_thread(freezer)? {
        return Ok(report);
    }
    Ok(build_report(&gather_quick_facts(init, freezer, SocketAccess::ByName)?, mounts))
}

/// Collects the quick facts, including those for which sockets are duplicated and files are read.
fn gather_facts_actively(init: i32, freezer: &Freezer) -> Result<ContainerFacts, PreflightError> {
    let failed = |cause| PreflightError::Init { init, cause };
    let inodes = diag::listeners_and_ulp_sockets(init).map_err(failed)?;
    let mut facts = gather_quick_facts(init, freezer, SocketAccess::Duplicate(&inodes))?;
    facts.lock_file_blockers =
        lock_files::find_among_running(init, &facts.processes).map_err(failed)?;
    Ok(facts)
}

fn check_exited_main_thread(freezer: &Freezer) -> Result<Option<PreflightReport>, PreflightError> {
    let found = zombies::with_threads(&freezer.pids()?);
    Ok(found
        .map(|blocker| PreflightReport { blockers: vec![blocker], ..PreflightReport::default() }))
}

/// Repeats [`quick_inspect`] and reports only the migration blockers that persist.
///
/// # Errors
/// Fails if the container has exited or can't be inspected.
pub fn confirm_blockers(
    init: i32,
    freezer: &Freezer,
    mounts: &[PathBuf],
) -> Result<PreflightReport, PreflightError> {
    scan_repeatedly(|| quick_inspect(init, freezer, mounts))
}

/// Scans a container repeatedly and reports only the migration blockers that every scan found.
fn scan_repeatedly(
    scan: impl Fn() -> Result<PreflightReport, PreflightError>,
) -> Result<PreflightReport, PreflightError> {
    let mut report = scan()?;
    for _scan in 1..SCAN_COUNT {
        if report.blockers.is_empty() {
            break;
        }

        thread::sleep(SCAN_INTERVAL);
        let latest = scan()?;

        // An `exec` command hides the blockers in its session, and their processes may outlive it.
        // The earlier scans then say nothing about them.
        let has_ended = |exec: &Blocker| exec.is_exec() && !latest.blockers.contains(exec);
        if report.blockers.iter().any(has_ended) {
            report = latest;
            continue;
        }

        let was_found_before =
            |blocker: &Blocker| report.blockers.iter().any(|before| before.is_same_as(blocker));
        report = PreflightReport {
            blockers: latest.blockers.iter().filter(|now| was_found_before(now)).cloned().collect(),
            ..latest
        };
    }

    tracing::debug!(blockers = report.blockers.len(), "scanned a container for migration blockers");
    Ok(report)
}

/// Builds the preflight report from a container's facts: its blockers, and the sizes that the
/// target must have capacity for.
fn build_report(facts: &ContainerFacts, provided_mounts: &[PathBuf]) -> PreflightReport {
    let mut blockers = evaluate::find_blockers(facts, provided_mounts);
    let living_pids = || facts.processes.iter().map(|process| process.pid);
    let zombies = zombies::children_of(living_pids());
    blockers.extend(zombies::unrestorable(&zombies, living_pids()));
    blockers.extend(zombies::chroot_blocker(facts.init.pid, || !zombies.is_empty()));
    blockers.extend(terminal_blockers(&facts.processes));
    blockers.extend(facts.processes.iter().flat_map(hidden::blockers));
    let blockers = evaluate::without_blockers_of_execs(blockers, facts);

    let sum = |of: fn(&ProcessFacts) -> u64| facts.processes.iter().map(of).sum();
    // Shared memory that is mapped already counts in the processes' memory usage. Add the rest of
    // the unnamed in-memory files, such as memfds that are only open.
    let mapped_bytes = sum(|process| process.memory.anon_shared_bytes);
    let unlinked = evaluate::unlinked_bytes(&facts.processes);
    let unmapped_bytes = unlinked.memory.saturating_sub(mapped_bytes);

    let first_32_bit_process = facts.processes.iter().find(|process| process.bits32);
    let descriptors = facts.processes.iter().flat_map(|process| &process.descriptors);
    let deferring_listeners = descriptors.filter_map(|fd| fd.defer_accept);

    PreflightReport {
        blockers,
        counts: ObjectCounts { zombies: zombies.len() as u64, ..evaluate::count_objects(facts) },
        resident_bytes: sum(|process| process.memory.total()) + unmapped_bytes,
        shared_bytes: mapped_bytes + unmapped_bytes,
        huge_bytes: sum(evaluate::private_huge_bytes) + unlinked.huge_pages,
        ghost_bytes: unlinked.ghosts,
        deleted_bytes: unlinked.writable_layer,
        bits32: first_32_bit_process.map(|process| process.name.clone()),
        defer_accept_ports: deferring_listeners.map(|listener| listener.port).collect(),
        lasting_pids: evaluate::lasting_pids(facts),
    }
}

fn terminal_blockers(processes: &[ProcessFacts]) -> Vec<Blocker> {
    let read = |process: &ProcessFacts| {
        let open = process.descriptors.iter().filter(|fd| terminals::is_terminal(&fd.link));
        terminals::ProcessTerminals::read(process.pid, &open.map(|fd| fd.fd).collect::<Vec<_>>())
            .ok()
    };
    let blockers = terminals::blockers(&processes.iter().filter_map(read).collect::<Vec<_>>());
    blockers.into_iter().map(|(process, cause)| Blocker::Terminal { process, cause }).collect()
}

/// Collects the facts about a container that are quick to read. The fields for file locks and
/// pending connections stay empty until `add_slow_facts` fills them.
fn gather_quick_facts(
    init: i32,
    freezer: &Freezer,
    sockets: SocketAccess<'_>,
) -> Result<ContainerFacts, PreflightError> {
    let failed = |cause| PreflightError::Init { init, cause };
    dray_process::kernel::ensure_readable().map_err(failed)?;
    let pids = freezer.pids()?;
    // Limits the agent's memory for the facts, since a container may have any number of descriptors
    // and mappings.
    let mut budget = facts::MemoryBudget::default();
    let init_facts = facts::process(init, sockets, &mut budget).map_err(failed)?;

    let mut processes = Vec::new();
    for &pid in &pids {
        if pid == init {
            processes.push(init_facts.clone());
            continue;
        }

        // Try twice, because a process that is in the middle of an exec fails once.
        let first_attempt = facts::process(pid, sockets, &mut budget);
        match first_attempt.or_else(|_| facts::process(pid, sockets, &mut budget)) {
            Ok(process) => processes.push(process),
            // The process has exited since it was listed.
            Err(_) if std::fs::metadata(format!("/proc/{pid}/exe")).is_err() => {}
            Err(cause) => return Err(failed(cause)),
        }
    }

    // The loop ignores the error of a process that has exited, even if it exceeded the budget.
    budget.check().map_err(failed)?;
    Ok(ContainerFacts {
        processes,
        init: init_facts,
        unsupported_root: chroot::unsupported_root(init).map_err(failed)?,
        address_space_sharers: vfork::sharing_permanently(&pids),
        mounts: facts::mounts(init).map_err(failed)?,
        unix_sockets: diag::unix_sockets(init).map_err(failed)?,
        multicast_groups: facts::multicast_groups(init),
        cgroup_setting: cgroups::unsupported(freezer).map_err(failed)?,
        half_open: BTreeSet::new(),
        closed_peer_inodes: BTreeSet::new(),
        stalled_listeners: Vec::new(),
        locks: Vec::new(),
        lock_file_blockers: Vec::new(),
        memory_limit_blocker: check_memory_limit(init, freezer).map_err(failed)?,
    })
}

/// Collects the expensive information about a container that [`quick_inspect`] skips: file locks,
/// memory usage and pending connections.
fn add_slow_facts(facts: &mut ContainerFacts) -> io::Result<()> {
    let init = facts.init.pid;
    let mut descriptors = facts.processes.iter().flat_map(|process| &process.descriptors);
    let has_open_file = descriptors.any(|fd| fd.link.starts_with('/') && fd.link != "/dev/null");
    // Reading the node's locks waits for an RCU grace period.
    if has_open_file || facts.processes.iter().any(|process| !process.mappings.is_empty()) {
        facts.locks = LockEntry::read_all()?;
    }

    for process in facts.processes.iter_mut() {
        process.memory = facts::memory(process.pid);
    }

    facts.half_open = diag::half_open_ports(init)?;
    let handshakes = diag::pending_sockets(init)?;
    facts.closed_peer_inodes = handshakes.closed_peer_inodes;
    facts.stalled_listeners = stalled_listeners(init, handshakes.waiting)?;

    Ok(())
}

/// Returns the listeners whose accept queue holds the same connections in every scan. A single scan
/// isn't enough, because a busy server always has some connections queued.
fn stalled_listeners(init: i32, mut waiting: Vec<AcceptQueue>) -> io::Result<Vec<AcceptQueue>> {
    if waiting.is_empty() {
        return Ok(waiting);
    }

    let mut clients = diag::not_accepted(init)?;
    for _scan in 1..SCAN_COUNT {
        thread::sleep(SCAN_INTERVAL);
        clients = &clients & &diag::not_accepted(init)?;
    }

    for listener in &mut waiting {
        let here = clients.iter().filter(|(port, _)| *port == listener.address.port()).count();
        listener.connections = u32::try_from(here).unwrap_or(u32::MAX);
    }

    waiting.retain(|listener| listener.connections > 0);
    Ok(waiting)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn blocker_that_outlives_its_exec_command_is_reported() {
        let command = Blocker::Entered { process: facts::name(1) };
        let job = Blocker::Traced { process: facts::name(1), by: 9 };

        for scans_with_command in 1..SCAN_COUNT {
            let scans = Cell::new(0);
            let report = scan_repeatedly(|| {
                scans.set(scans.get() + 1);
                let found = if scans.get() <= scans_with_command { &command } else { &job };
                Ok(PreflightReport { blockers: vec![found.clone()], ..PreflightReport::default() })
            });

            assert_eq!(report.unwrap().blockers, std::slice::from_ref(&job));
        }
    }
}
