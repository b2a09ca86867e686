//! Checks the ids, capabilities and limits of every thread. The numbers of the fields are those of CRIU's `pstree.proto`,
//! `core.proto` and `creds.proto`.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::images::Images;
use super::{Grant, GuardError, require};
use checkpoint_criu::wire::Message;

const TREE_PID: u32 = 1;
const TREE_PARENT: u32 = 2;
const TREE_THREADS: u32 = 5;

const CORE_TASK: u32 = 3;
const CORE_THREAD: u32 = 5;

const TASK_STATE: u32 = 1;
const TASK_LIMITS: u32 = 8;
/// An earlier place of the seccomp mode and filter. CRIU prefers these fields to those of the thread.
const TASK_OLD_SECCOMP: [u32; 2] = [11, 12];
const LIMITS_EACH: u32 = 1;
const LIMIT_HARD: u32 = 2;

const THREAD_CREDENTIALS: u32 = 10;
const THREAD_SECCOMP_MODE: u32 = 11;
const THREAD_SECCOMP_FILTER: u32 = 12;

const CREDENTIALS_IDS: RangeInclusive<u32> = 1..=8;
const CREDENTIALS_GROUPS: u32 = 14;
const CREDENTIALS_NO_NEW_PRIVILEGES: u32 = 18;
/// The inheritable, permitted, effective, bounding and ambient sets, each in words of 32 bits.
const CREDENTIALS_CAPABILITIES: [u32; 5] = [9, 10, 11, 12, 19];

/// The state of a process that has ended, and that nobody has reaped.
const ZOMBIE: u32 = 2;

/// The bit of `CAP_NET_RAW`.
pub(super) const NET_RAW: u32 = 1 << 13;

/// A process in the images.
pub(super) struct Process {
    pub(super) pid: u32,
    /// The threads, the main thread first. A zombie has none.
    pub(super) threads: Vec<Thread>,
}

/// What a thread's image says about seccomp.
#[derive(Clone, Copy)]
pub(super) struct Thread {
    pub(super) seccomp_mode: u32,
    /// The place of its oldest filter in the list of all filters.
    pub(super) first_filter: u32,
}

/// Returns all processes. The first one is the parent or ancestor of all others.
pub(super) fn admit(images: &mut Images<'_>, grant: &Grant) -> Result<Vec<Process>, GuardError> {
    let (mut processes, mut seen) = (Vec::new(), BTreeSet::new());
    for entry in images.read("pstree")?.entries() {
        let entry = entry?;
        let (pid, numbers) = (entry.number(TREE_PID)?, entry.numbers(TREE_THREADS)?);
        let mut threads = Vec::from_iter(admit_thread(images, grant, pid, pid)?);
        // The list of a zombie's threads has no meaningful number.
        let numbers = if threads.is_empty() { vec![pid] } else { numbers };
        let is_in_tree = (entry.number(TREE_PARENT)? == 0) == processes.is_empty()
            && numbers.first() == Some(&pid)
            && numbers.iter().all(|number| seen.insert(*number));
        require!(is_in_tree, "process {pid} has no proper place in the tree of processes");
        for number in &numbers[1..] {
            threads.extend(admit_thread(images, grant, pid, *number)?);
        }
        processes.push(Process { pid, threads });
    }
    Ok(processes)
}

/// Returns `None` if the process is a zombie. Nothing of a zombie runs.
fn admit_thread(
    images: &mut Images<'_>,
    grant: &Grant,
    pid: u32,
    number: u32,
) -> Result<Option<Thread>, GuardError> {
    let image = images.read(&format!("core-{number}"))?;
    let core = image.first()?;
    if number == pid {
        let task = core.message(CORE_TASK)?;
        if task.number(TASK_STATE)? == ZOMBIE {
            return Ok(None);
        }
        check_task(&task, grant, pid)?;
    }
    let thread = core.message(CORE_THREAD)?;
    let (seccomp_mode, first_filter) =
        (thread.number(THREAD_SECCOMP_MODE)?, thread.number(THREAD_SECCOMP_FILTER)?);
    check_credentials(&thread.message(THREAD_CREDENTIALS)?, grant, pid)?;
    Ok(Some(Thread { seccomp_mode, first_filter }))
}

fn check_task(task: &Message<'_>, grant: &Grant, pid: u32) -> Result<(), GuardError> {
    let is_old = TASK_OLD_SECCOMP.iter().any(|field| task.has(*field));
    require!(!is_old, "process {pid} describes its seccomp filter in an earlier format");
    // CRIU raises its own limit of open files, and its children begin with that limit.
    let limits = task.message(TASK_LIMITS)?;
    let limit = limits.messages(LIMITS_EACH).nth(libc::RLIMIT_NOFILE as usize);
    let (most, granted) = (limit.map_or(Ok(u64::MAX), |limit| limit?.long(LIMIT_HARD))?, grant.open_files);
    require!(most <= granted, "process {pid} may open {most} files, but the container only {granted}");
    Ok(())
}

fn check_credentials(credentials: &Message<'_>, grant: &Grant, pid: u32) -> Result<(), GuardError> {
    for field in CREDENTIALS_IDS.chain([CREDENTIALS_GROUPS]) {
        for id in credentials.numbers(field)? {
            let is_mapped = grant.ids.iter().any(|[first, _, count]| id >= *first && id - first < *count);
            require!(is_mapped, "process {pid} has the user or group id {id}, which the container lacks");
        }
    }
    for set in CREDENTIALS_CAPABILITIES {
        // Like CRIU, this ignores all words but the first two.
        let bits = credentials.numbers(set)?.iter().rev().fold(0, |high, low| high << 32 | u64::from(*low));
        let more = bits & !grant.capabilities;
        require!(
            more == 0,
            "process {pid} has capability {}, which the container lacks",
            more.trailing_zeros()
        );
    }
    let has_flag = credentials.number(CREDENTIALS_NO_NEW_PRIVILEGES)? == 1;
    require!(has_flag || !grant.no_new_privileges, "process {pid} could gain new privileges");
    Ok(())
}
