//! Reads what the kernel adds to System V semaphores when a process exits (`SEM_UNDO` in semop(2),
//! `ipc/sem.c`).

use std::collections::BTreeMap;
use std::io;

use super::KernelThread;
use super::memory::{Address, offset};

/// Bounds the time for which one process's semaphores can keep its container frozen. Far above the
/// 32,000 that Linux allows in one set by default.
const SEMAPHORES_MAX: u32 = 1 << 20;

/// The semaphore adjustments that the threads of a process usually share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UndoList(Address);

/// A `semadj` value other than zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SemaphoreAdjustment {
    /// The ID of the semaphore set.
    pub set: u32,
    /// The semaphore's index in its set.
    pub index: u16,
    /// What the process's exit adds to the semaphore.
    pub amount: i16,
}

impl KernelThread {
    /// Returns `None` if the thread has never needed an undo list.
    ///
    /// # Errors
    /// Fails if the kernel is built without System V IPC, or the `task_struct` can't be read.
    pub fn undo_list(self) -> io::Result<Option<UndoList>> {
        let list = self.task.member("task_struct", "sysvsem")?.follow("sysv_sem", "undo_list")?;
        Ok((!list.is_null()).then_some(UndoList(list)))
    }
}

impl UndoList {
    /// Lists the adjustments. `sizes` has the number of semaphores in each set, by its ID.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, an entry can't be read, or the list covers more than
    /// 2^20 semaphores.
    pub fn adjustments(self, sizes: &BTreeMap<u32, u16>) -> io::Result<Vec<SemaphoreAdjustment>> {
        // The kernel's list is circular, and each link lies inside its `struct sem_undo`.
        let head = self.0.member("sem_undo_list", "list_proc")?;
        let link_offset = offset("sem_undo", "list_proc")?;

        let mut found = Vec::new();
        let mut visited_semaphores = 0;
        let mut link = head.read_pointer()?;
        while link != head {
            // Step back from the link to the start of its struct.
            let entry = link.plus(link_offset.wrapping_neg());
            let set = entry.member("sem_undo", "semid")?.read_u32()?;
            let size = sizes.get(&set).copied().unwrap_or(0);

            // A set that isn't in `sizes` counts as one, so that the limit always ends the walk.
            visited_semaphores += u32::from(size.max(1));
            if visited_semaphores > SEMAPHORES_MAX {
                return Err(io::Error::other("a process uses SEM_UNDO on too many semaphores"));
            }

            let amounts = amounts(entry)?;
            for index in 0..size {
                let amount = i16::from_ne_bytes(amounts.plus(2 * u64::from(index)).read()?);
                if amount != 0 {
                    found.push(SemaphoreAdjustment { set, index, amount });
                }
            }
            link = link.read_pointer()?;
        }

        Ok(found)
    }
}

/// `semadj` is an array right after the `int semid`. In Linux 6.1 it is a pointer, after padding.
fn amounts(entry: Address) -> io::Result<Address> {
    let member = entry.member("sem_undo", "semadj")?;
    let is_array = member == entry.member("sem_undo", "semid")?.plus(4);

    if is_array { Ok(member) } else { member.read_pointer() }
}
