//! Validates the UIDs, GIDs, capabilities and rlimits of every thread in the CRIU images.

use std::collections::BTreeSet;

use dray_criu::messages::{Core, Credentials, Process, Registers, Task, ZOMBIE};
use dray_criu::wire::MalformedMessage;

use super::images::ImageDir;
use super::{ImageValidationError, RestoreSecurityContext, require};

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
    let mut seen_tids = BTreeSet::new();
    for entry in images.read("pstree")?.entries() {
        let entry: Process<'_> = entry?;
        let pid = entry.pid()?;
        let listed_tids = entry.threads().collect::<Result<Vec<_>, _>>()?;
        let main_thread = validate_thread(images, security, pid, pid)?;

        // A zombie's thread list contains no meaningful TID.
        let is_zombie = main_thread.is_none();
        let tids = if is_zombie { vec![pid] } else { listed_tids };

        let is_first_process = processes.is_empty();
        let lacks_parent = entry.parent()? == 0;
        let starts_with_main_thread = tids.first() == Some(&pid);
        let has_unique_tids = tids.iter().all(|tid| seen_tids.insert(*tid));
        require!(
            lacks_parent == is_first_process && starts_with_main_thread && has_unique_tids,
            "process {pid} has an invalid parent or thread list in the process tree"
        );

        let mut threads = Vec::from_iter(main_thread);
        for tid in &tids[1..] {
            threads.extend(validate_thread(images, security, pid, *tid)?);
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
    let core: Core<'_> = image.first()?;
    if tid == pid {
        let task = core.task()?;
        if task.state()? == ZOMBIE {
            return Ok(None);
        }
        check_process_settings(&task, security, pid)?;
    }

    let registers = core.registers()?.ok_or(MalformedMessage::Incomplete)?;
    check_cpu_has_registers(&registers, pid)?;
    let instruction_pointer = registers.general()?.instruction_pointer()?;

    let thread = core.thread()?;
    let seccomp_mode = thread.seccomp_mode()?;
    let first_filter = thread.seccomp_filter()?;

    // CRIU registers a thread's rseq(2) area while the thread has all capabilities and no seccomp
    // filter, so the filter can't forbid it. Address 0 means that there is no such area.
    let uses_rseq = thread.rseq()?.unwrap_or_default().address()? != 0;
    require!(
        !uses_rseq || security.allows_rseq,
        "process {pid} uses rseq, which needs `securityContext.allowRseq`"
    );
    check_credentials(&thread.credentials()?, security, pid)?;

    Ok(Some(DumpedThread { seccomp_mode, first_filter, instruction_pointer }))
}

/// Rejects a thread with values in registers that this CPU lacks. CRIU would drop them, and the
/// program, which has ignored its CPU baseline, would crash.
fn check_cpu_has_registers(
    registers: &Registers<'_>,
    pid: u32,
) -> Result<(), ImageValidationError> {
    let has_avx = is_x86_feature_detected!("avx");
    let has_avx_512 = is_x86_feature_detected!("avx512f");
    if has_avx && has_avx_512 {
        return Ok(());
    }

    let xsave = registers.fpu()?.xsave()?.unwrap_or_default();
    let avx_512 = xsave.opmasks().chain(xsave.zmm_upper_halves()).chain(xsave.zmm_16_to_31());
    let lacking = if !has_avx && is_used(xsave.ymm_upper_halves()) {
        "AVX"
    } else if !has_avx_512 && is_used(avx_512) {
        "AVX-512"
    } else {
        return Ok(());
    };

    Err(ImageValidationError::Forbidden(format!(
        "process {pid} uses {lacking}, which this node's CPU lacks: set `cpuBaseline: native`, \
         so that such nodes aren't chosen"
    )))
}

fn is_used(mut registers: impl Iterator<Item = Result<u64, MalformedMessage>>) -> bool {
    registers.any(|word| word != Ok(0))
}

fn check_process_settings(
    task: &Task<'_>,
    security: &RestoreSecurityContext,
    pid: u32,
) -> Result<(), ImageValidationError> {
    let is_old = task.legacy_seccomp_mode()?.is_some() || task.legacy_seccomp_filter()?.is_some();
    require!(!is_old, "process {pid} has a seccomp filter in an unsupported legacy format");

    // CRIU raises its own `RLIMIT_NOFILE`, and its children inherit that limit.
    let limits = task.limits()?;
    let limit = limits.all().nth(libc::RLIMIT_NOFILE as usize);
    let most = limit.map_or(Ok(u64::MAX), |limit| limit?.hard())?;
    let granted = security.open_files;
    require!(
        most <= granted,
        "open file limit {most} of process {pid} exceeds the container's limit of {granted}"
    );

    Ok(())
}

/// Validates a thread's user and group IDs, capabilities and `no_new_privs` flag against the
/// container's security context.
fn check_credentials(
    credentials: &Credentials<'_>,
    security: &RestoreSecurityContext,
    pid: u32,
) -> Result<(), ImageValidationError> {
    let ids = [
        credentials.uid(),
        credentials.gid(),
        credentials.effective_uid(),
        credentials.effective_gid(),
        credentials.saved_uid(),
        credentials.saved_gid(),
        credentials.filesystem_uid(),
        credentials.filesystem_gid(),
    ];
    for id in ids.into_iter().chain(credentials.groups()) {
        let id = id?;
        let is_mapped = security.ids.iter().any(|&[first_inside, _first_on_host, count]| {
            id >= first_inside && id - first_inside < count
        });
        require!(
            is_mapped,
            "process {pid} has UID or GID {id}, which is not mapped in the container"
        );
    }

    let capability_sets = [
        capability_bits(credentials.inheritable_capabilities())?,
        capability_bits(credentials.permitted_capabilities())?,
        capability_bits(credentials.effective_capabilities())?,
        capability_bits(credentials.bounding_capabilities())?,
        capability_bits(credentials.ambient_capabilities())?,
    ];
    for bits in capability_sets {
        let excess = bits & !security.capabilities;
        require!(
            excess == 0,
            "process {pid} has capability {}, which is not allowed for the container",
            excess.trailing_zeros()
        );
    }

    let has_no_new_privs = credentials.no_new_privileges()? == 1;
    require!(
        has_no_new_privs || !security.no_new_privileges,
        "process {pid} lacks the required no_new_privs flag"
    );

    Ok(())
}

fn capability_bits(
    words: impl Iterator<Item = Result<u32, MalformedMessage>>,
) -> Result<u64, MalformedMessage> {
    let words = words.collect::<Result<Vec<_>, _>>()?;
    // Like CRIU, ignore all but the first two words.
    Ok(words.iter().rev().fold(0, |high, low| high << 32 | u64::from(*low)))
}
