//! Gets each open file to its descriptors.
//!
//! The kernel gives a new file the lowest free descriptor, so a model of the tables knows each
//! call's result in advance. A new descriptor is at once *installed* at the numbers that the task
//! has for it, or *parked* at one that the task doesn't use. So no wanted number is ever in the
//! way.

use std::collections::{BTreeMap, BTreeSet};

use super::{FileId, Table};
use crate::error::{Error, Result, require};
use crate::script::{Script, Step, call};
use crate::{INIT, Id};

/// A descriptor of a process.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    pub(super) process: Id,
    pub(super) fd: i32,
}

/// Methods act in the script's current process.
pub(super) struct Tables<'a> {
    pub(super) script: &'a mut Script,
    processes: BTreeMap<Id, ProcessTable>,
    /// The first descriptor of each file.
    homes: Vec<Place>,
}

#[derive(Default)]
struct ProcessTable {
    /// The descriptors that aren't installed yet, and whether they close on exec.
    missing: BTreeMap<FileId, Vec<(i32, bool)>>,
    wanted: BTreeSet<i32>,
    open: BTreeSet<i32>,
    /// No lower descriptor is free, and none below `first_spare` is free and unwanted.
    first_free: i32,
    first_spare: i32,
    /// Parked pidfds of other processes.
    pidfds: BTreeMap<Id, i32>,
}

impl<'a> Tables<'a> {
    /// Models the descriptor tables of the processes that are being restored. `wanted` has each
    /// process's table as it was on the source, and refers to `file_count` open files in all. The
    /// tables start empty, except for the descriptors `held_by_init`, which the caller must park
    /// first.
    ///
    /// Fails if `wanted`, which comes from another node, numbers its files inconsistently.
    pub(super) fn new(
        wanted: &BTreeMap<Id, Table>,
        file_count: usize,
        held_by_init: impl Iterator<Item = i32>,
        script: &'a mut Script,
    ) -> Result<Self> {
        let mut processes = BTreeMap::<Id, ProcessTable>::new();
        let mut homes = Vec::new();
        for (&process, descriptors) in wanted {
            let table = processes.entry(process).or_default();
            for (&fd, descriptor) in descriptors {
                // The source numbers the files in the order in which this loop meets them. So a
                // descriptor refers either to a file seen before, or to number `homes.len()`. In
                // that case, it is the file's first descriptor: its *home*, where the file will be
                // created.
                require(fd >= 0 && descriptor.file <= homes.len(), Error::Invalid("descriptor"))?;
                if descriptor.file == homes.len() {
                    homes.push(Place { process, fd });
                }

                table.wanted.insert(fd);
                let missing_fds = table.missing.entry(descriptor.file).or_default();
                missing_fds.push((fd, descriptor.closes_on_exec));
            }
        }

        require(homes.len() == file_count, Error::Invalid("number of files"))?;

        processes.entry(INIT).or_default().open.extend(held_by_init);
        Ok(Self { script, processes, homes })
    }

    /// Switches to a file's first process, and returns its descriptor there.
    pub(super) fn switch_to_home(&mut self, file: FileId) -> i32 {
        self.script.switch_to(self.homes[file].process);
        self.homes[file].fd
    }

    /// Returns whether a file is installed in its first process.
    pub(super) fn is_created(&self, file: FileId) -> bool {
        !self.processes[&self.homes[file].process].missing.contains_key(&file)
    }

    pub(super) fn lowest_free_fd(&mut self) -> i32 {
        let table = self.table();
        while table.open.contains(&table.first_free) {
            table.first_free += 1;
        }
        table.first_free
    }

    /// Returns the descriptor that the next system call creates, and marks it as open.
    pub(super) fn reserve_next_fd(&mut self) -> i32 {
        let fd = self.lowest_free_fd();
        self.table().open.insert(fd);
        fd
    }

    pub(super) fn open(
        &mut self,
        create: impl FnOnce(i32, &mut Script) -> Result<()>,
    ) -> Result<i32> {
        let fd = self.reserve_next_fd();
        create(fd, self.script).map(|()| fd)
    }

    /// Returns a new descriptor for a new description of the same file.
    pub(super) fn reopen(&mut self, from: Place, flags: i32) -> i32 {
        let fd = self.reserve_next_fd();
        // `O_TMPFILE` includes `O_DIRECTORY`.
        self.script
            .reopen(from.process, from.fd, flags & !(libc::O_NOFOLLOW | libc::O_DIRECTORY))
            .returning(fd);
        fd
    }

    /// Returns a new descriptor for the same description.
    pub(super) fn duplicate(&mut self, from: Place) -> i32 {
        let pidfd = self.pidfd(from.process);
        let fd = self.reserve_next_fd();
        call!(self.script, pidfd_getfd(pidfd, from.fd, 0)).returning(fd);
        fd
    }

    pub(super) fn install(&mut self, file: FileId, new: i32) {
        let wanted = self.table().missing.remove(&file).unwrap_or_default();
        for &(fd, closes_on_exec) in &wanted {
            if fd == new {
                call!(self.script, fcntl(fd, libc::F_SETFD, u32::from(closes_on_exec)));
            } else {
                call!(self.script, dup3(new, fd, if closes_on_exec { libc::O_CLOEXEC } else { 0 }));
                self.table().open.insert(fd);
            }
        }

        if wanted.iter().all(|(fd, _)| *fd != new) {
            self.close(new);
        }
    }

    /// Installs a file that is parked in any process.
    pub(super) fn install_parked(&mut self, file: FileId, parked: Place) {
        self.switch_to_home(file);
        let fd = self.duplicate(parked);
        self.install(file, fd);
        self.close_parked(parked);
    }

    /// Closes a parked descriptor early, since it counts against the task's limit.
    pub(super) fn close_parked(&mut self, parked: Place) {
        self.script.switch_to(parked.process);
        self.close(parked.fd);
    }

    pub(super) fn park(&mut self, new: i32) -> Place {
        let table = self.table();
        while table.wanted.contains(&table.first_spare) || table.open.contains(&table.first_spare) {
            table.first_spare += 1;
        }
        let fd = table.first_spare;
        table.open.insert(fd);

        call!(self.script, dup2(new, fd));
        self.close(new);
        Place { process: self.script.thread(), fd }
    }

    fn close(&mut self, fd: i32) {
        call!(self.script, close(fd));

        let table = self.table();
        table.open.remove(&fd);
        table.first_free = table.first_free.min(fd);
        if !table.wanted.contains(&fd) {
            table.first_spare = table.first_spare.min(fd);
        }
    }

    /// Gives the files to their other processes, and closes all that is parked.
    pub(super) fn install_in_other_processes(&mut self) {
        self.script.push(Step::Barrier);
        for process in self.processes.keys().copied().collect::<Vec<_>>() {
            self.script.switch_to(process);
            while let Some(&file) = self.table().missing.keys().next() {
                let fd = self.duplicate(self.homes[file]);
                self.install(file, fd);
            }

            let table = self.table();
            for fd in &table.open - &table.wanted {
                self.close(fd);
            }
            self.script.push(Step::RunPrecedingInBackground);
        }

        self.script.push(Step::Barrier);
    }

    fn pidfd(&mut self, process: Id) -> i32 {
        if let Some(&parked) = self.table().pidfds.get(&process) {
            return parked;
        }

        let new = self.reserve_next_fd();
        call!(self.script, pidfd_open(process, 0)).returning(new);
        let parked = self.park(new).fd;
        self.table().pidfds.insert(process, parked);
        parked
    }

    fn table(&mut self) -> &mut ProcessTable {
        self.processes.entry(self.script.thread()).or_default()
    }
}
