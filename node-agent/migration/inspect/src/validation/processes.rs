//! Validates the UIDs, GIDs, capabilities and rlimits of every thread in the CRIU images. Field
//! numbers come from CRIU's `pstree.proto`, `core.proto` and `creds.proto`.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use dray_criu::registers::{CORE_REGISTERS, FPU_XSAVE, REGISTERS_FPU};
use dray_criu::wire::RawMessage;

use super::images::ImageDir;
use super::{ImageValidationError, RestoreSecurityContext, require};

const TREE_PID: u32 = 1;
const TREE_PARENT: u32 = 2;
const TREE_THREADS: u32 = 5;

const CORE_TASK: u32 = 3;
const CORE_THREAD: u32 = 5;
const REGISTERS_GENERAL: u32 = 2;
const GENERAL_INSTRUCTION_POINTER: u32 = 17;

/// The upper halves of the YMM registers, and the opmask and ZMM registers (`core-x86.proto`).
const XSAVE_AVX: [u32; 1] = [2];
const XSAVE_AVX_512: [u32; 3] = [5, 6, 7];

const TASK_STATE: u32 = 1;
const TASK_LIMITS: u32 = 8;
/// Protobuf field numbers of the legacy per-process seccomp mode and filter in CRIU's `core.proto`.
/// CRIU prefers them over the per-thread fields.
const TASK_OLD_SECCOMP: [u32; 2] = [11, 12];
const LIMITS_EACH: u32 = 1;
const LIMIT_HARD: u32 = 2;

const THREAD_CREDENTIALS: u32 = 10;
const THREAD_SECCOMP_MODE: u32 = 11;
const THREAD_SECCOMP_FILTER: u32 = 12;
const THREAD_RSEQ: u32 = 15;
const RSEQ_ADDRESS: u32 = 1;

const CREDENTIALS_IDS: RangeInclusive<u32> = 1..=8;
const CREDENTIALS_GROUPS: u32 = 14;
const CREDENTIALS_NO_NEW_PRIVILEGES: u32 = 18;
/// Protobuf field numbers, in CRIU's `creds.proto`, of the inheritable, permitted, effective,
/// bounding and ambient capability sets, each a list of 32-bit words.
const CREDENTIALS_CAPABILITIES: [u32; 5] = [9, 10, 11, 12, 19];

/// CRIU's task state for a zombie process.
const ZOMBIE: u32 = 2;

/// The bit of `CAP_NET_RAW`.
pub(super) const NET_RAW: u32 = 1 << 13;

/// A process in the CRIU images.
pub(super) struct DumpedProcess {
    pub(super) pid: u32,
    /// The process's threads, main thread first. Empty for a zombie.
    pub(super) threads: Vec<DumpedThread>,
}

/// A thread in the CRIU images.
#[derive(Clone, Copy)]
pub(super) struct DumpedThread {
    pub(super) seccomp_mode: u32,
    /// Index of the thread's oldest seccomp filter in the filter list of CRIU's `seccomp.img`.
    pub(super) first_filter: u32,
    pub(super) instruction_pointer: u64,
}

/// Validates and returns all processes in the CRIU images. The first is the ancestor of all others.
pub(super) fn validate(
    images: &mut ImageDir<'_>,
    security: &RestoreSecurityContext,
) -> Result<Vec<DumpedProcess>, ImageValidationError> {
    let mut processes = Vec::new();
    let mut seen = BTreeSet::new();
    for entry in images.read("pstree")?.entries() {
        let entry = entry?;
        let pid = entry.number(TREE_PID)?;
        let numbers = entry.numbers(TREE_THREADS)?;
        let mut threads = Vec::from_iter(validate_thread(images, security, pid, pid)?);

        // A zombie's thread list contains no meaningful TID.
        let numbers = if threads.is_empty() { vec![pid] } else { numbers };
        let is_in_tree = (entry.number(TREE_PARENT)? == 0) == processes.is_empty()
            && numbers.first() == Some(&pid)
            && numbers.iter().all(|number| seen.insert(*number));
        require!(
            is_in_tree,
            "process {pid} has an invalid parent or thread list in the process tree"
        );

        for number in &numbers[1..] {
            threads.extend(validate_thread(images, security, pid, *number)?);
        }

        processes.push(DumpedProcess { pid, threads });
    }

    Ok(processes)
}

/// Validates one thread in the CRIU images. Returns `None` for a zombie, which never runs any code.
fn validate_thread(
    images: &mut ImageDir<'_>,
    security: &RestoreSecurityContext,
    pid: u32,
    tid: u32,
) -> Result<Option<DumpedThread>, ImageValidationError> {
    let image = images.read(&format!("core-{tid}"))?;
    let core = image.first()?;
    if tid == pid {
        let task = core.message(CORE_TASK)?;
        if task.number(TASK_STATE)? == ZOMBIE {
            return Ok(None);
        }
        check_task(&task, security, pid)?;
    }

    check_registers(&core, pid)?;
    let instruction_pointer = core
        .message(CORE_REGISTERS)?
        .message(REGISTERS_GENERAL)?
        .long(GENERAL_INSTRUCTION_POINTER)?;
    let thread = core.message(CORE_THREAD)?;
    let seccomp_mode = thread.number(THREAD_SECCOMP_MODE)?;

    let first_filter = thread.number(THREAD_SECCOMP_FILTER)?;
    // CRIU registers the area while the thread has all capabilities and no filter.
    let rseq = thread
        .messages(THREAD_RSEQ)
        .try_fold(0, |all, area| area?.long(RSEQ_ADDRESS).map(|at| all | at))?;
    require!(
        rseq == 0 || security.allows_rseq,
        "process {pid} uses rseq, which needs `securityContext.allowRseq`"
    );
    check_credentials(&thread.message(THREAD_CREDENTIALS)?, security, pid)?;

    Ok(Some(DumpedThread { seccomp_mode, first_filter, instruction_pointer }))
}

/// Rejects a thread with values in registers that this CPU lacks. CRIU would drop them, and the
/// program, which has ignored its CPU baseline, would crash.
fn check_registers(core: &RawMessage<'_>, pid: u32) -> Result<(), ImageValidationError> {
    let sets: [(_, _, &[u32]); 2] = [
        ("AVX", is_x86_feature_detected!("avx"), &XSAVE_AVX),
        ("AVX-512", is_x86_feature_detected!("avx512f"), &XSAVE_AVX_512),
    ];
    for (name, _, fields) in sets.into_iter().filter(|(_, is_present, _)| !is_present) {
        let registers = core.message(CORE_REGISTERS)?;
        let fpu = registers.message(REGISTERS_FPU)?;
        let xsave = fpu.messages(FPU_XSAVE).next().transpose()?.unwrap_or_default();
        require!(
            !fields.iter().any(|field| xsave.has_nonzero(*field)),
            "process {pid} uses {name}, which this node's CPU lacks: set `cpuBaseline: native`, \
             so that such nodes aren't chosen"
        );
    }

    Ok(())
}

fn check_task(
    task: &RawMessage<'_>,
    security: &RestoreSecurityContext,
    pid: u32,
) -> Result<(), ImageValidationError> {
    let is_old = TASK_OLD_SECCOMP.iter().any(|field| task.has(*field));
    require!(!is_old, "process {pid} has a seccomp filter in an unsupported legacy format");

    // CRIU raises its own `RLIMIT_NOFILE`, and its children inherit that limit.
    let limits = task.message(TASK_LIMITS)?;
    let limit = limits.messages(LIMITS_EACH).nth(libc::RLIMIT_NOFILE as usize);
    let most = limit.map_or(Ok(u64::MAX), |limit| limit?.long(LIMIT_HARD))?;
    let granted = security.open_files;
    require!(
        most <= granted,
        "open file limit {most} of process {pid} exceeds the container's limit of {granted}"
    );

    Ok(())
}

fn check_credentials(
    credentials: &RawMessage<'_>,
    security: &RestoreSecurityContext,
    pid: u32,
) -> Result<(), ImageValidationError> {
    for field in CREDENTIALS_IDS.chain([CREDENTIALS_GROUPS]) {
        for id in credentials.numbers(field)? {
            let is_mapped =
                security.ids.iter().any(|[first, _, count]| id >= *first && id - first < *count);
            require!(
                is_mapped,
                "process {pid} has UID or GID {id}, which is not mapped in the container"
            );
        }
    }

    for set in CREDENTIALS_CAPABILITIES {
        // Like CRIU, ignore all but the first two words.
        let bits = credentials
            .numbers(set)?
            .iter()
            .rev()
            .fold(0, |high, low| high << 32 | u64::from(*low));
        let more = bits & !security.capabilities;

        require!(
            more == 0,
            "process {pid} has capability {}, which is not allowed for the container",
            more.trailing_zeros()
        );
    }

    let has_flag = credentials.number(CREDENTIALS_NO_NEW_PRIVILEGES)? == 1;
    require!(
        has_flag || !security.no_new_privileges,
        "process {pid} lacks the required no_new_privs flag"
    );

    Ok(())
}
