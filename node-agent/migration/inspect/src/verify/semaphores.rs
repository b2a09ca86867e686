//! Records and restores the `SEM_UNDO` adjustments of System V semaphores (semop(2)), which CRIU
//! loses. Without its adjustment, a process that exits never releases a lock that it holds, and one
//! that has released the lock takes it again by exiting.

use std::collections::{BTreeMap, BTreeSet};
use std::{fs, io};

use dray_process::inject::{InjectError, InjectionSession, inject_syscalls};
use dray_process::kernel::{KernelThread, SemaphoreAdjustment};

use super::Row;
use super::container::Container;
use super::property::Property;
use super::snapshot::{FactSubject, Snapshot};

/// The flags of `struct sembuf`.
const IPC_NOWAIT: i16 = 0o4000;
const SEM_UNDO: i16 = 0x1000;

/// Records all adjustments. The calling thread must be in the container's IPC namespace.
pub(super) fn record(container: &Container, into: &mut Snapshot) -> io::Result<()> {
    let sizes = set_sizes()?;
    if sizes.is_empty() {
        return Ok(());
    }

    let mut seen_lists = BTreeSet::new();
    for process in &container.processes {
        let threads = KernelThread::all_of(process.pid)?;
        let undo_lists = threads
            .into_iter()
            .map(KernelThread::undo_list)
            .collect::<io::Result<BTreeSet<_>>>()?;

        for list in undo_lists.iter().flatten() {
            let adjustments = list.adjustments(&sizes)?;
            if adjustments.is_empty() {
                continue;
            }

            // CRIU gives each process one undo list of its own. So adjustments can't be restored if
            // its threads have different lists, or if another process has the same one.
            if undo_lists.len() > 1 || seen_lists.contains(list) {
                return Err(io::Error::other(format!(
                    "process {} shares its SEM_UNDO adjustments with another process, or not \
                     among its threads",
                    process.id
                )));
            }

            seen_lists.insert(*list);

            for SemaphoreAdjustment { set, index, amount } in adjustments {
                let value = format_args!("{set} {index} {amount}");
                into.record(
                    Row::Locks,
                    FactSubject::Process(process.id),
                    Property::SemaphoreAdjustment,
                    value,
                );
            }
        }
    }

    Ok(())
}

/// Returns the number of semaphores in each set, by its ID.
fn set_sizes() -> io::Result<BTreeMap<u32, u16>> {
    let mut sizes = BTreeMap::new();
    for line in fs::read_to_string("/proc/sysvipc/sem")?.lines().skip(1) {
        if let [_key, id, _mode, size, ..] = line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            sizes.insert(
                id.parse().map_err(io::Error::other)?,
                size.parse().map_err(io::Error::other)?,
            );
        }
    }

    Ok(sizes)
}

/// Makes each process recreate its adjustments. Call this in CRIU's `post-restore` hook.
pub(super) fn restore(had: &Snapshot, container: &Container) -> io::Result<()> {
    for fact in had.facts(Row::Locks).filter(|fact| fact.property == Property::SemaphoreAdjustment)
    {
        let [set, index, amount]: [i32; 3] = fact.numbers()?;
        let adjustment = SemaphoreAdjustment {
            set: set.cast_unsigned(),
            index: index.try_into().map_err(|_| fact.malformed())?,
            amount: amount.try_into().map_err(|_| fact.malformed())?,
        };

        let adjusted = inject_syscalls(container.pid_of(fact.subject)?, |session| {
            session.with_scratch_page(|session, page| adjust(session, page, adjustment))
        });
        adjusted.map_err(io::Error::other)?;
    }

    Ok(())
}

/// Performs two operations at once that cancel each other, of which only one will be undone.
fn adjust(
    session: &mut InjectionSession,
    page: u64,
    adjustment: SemaphoreAdjustment,
) -> Result<(), InjectError> {
    let SemaphoreAdjustment { set, index, amount } = adjustment;
    let lasting = [index.cast_signed(), amount, IPC_NOWAIT].map(i16::to_ne_bytes);
    let undone =
        [index.cast_signed(), amount.wrapping_neg(), IPC_NOWAIT | SEM_UNDO].map(i16::to_ne_bytes);
    let arguments = [set.into(), page, 2, 0, 0, 0];

    session.write(page, [lasting, undone].concat().as_flattened())?;
    if session.syscall(libc::SYS_semop, arguments).is_ok() {
        return Ok(());
    }

    // The value must stay in its range between the two operations, which may need the other order.
    session.write(page, [undone, lasting].concat().as_flattened())?;
    session.syscall(libc::SYS_semop, arguments).map(drop)
}
