//! Reads the file tables, and gives access to the kernel's structs of each open file.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;
use std::sync::atomic::AtomicUsize;

use dray_fixups::loopback::LoopbackBlock;
use dray_linux::process::{duplicate_fd, pidfd};
use dray_process::kernel::{KernelStruct, read_kernel};

use super::option_cache::OptionCache;
use super::{Descriptor, FileId, Table};
use crate::container::{Container, Process, SourceSpec, words};
use crate::error::{Result, Unsupported, require};
use crate::paths::Resolver;
use crate::{INIT, Id};

/// The copy needs a few descriptors while it is built.
const SPARE_FDS: usize = 16;

/// All file tables of a container.
pub(super) struct Survey<'a> {
    pub(super) container: &'a Container,
    pub(super) spec: &'a SourceSpec,
    pub(super) resolver: &'a Resolver,
    pub(super) tables: BTreeMap<Id, Table>,
    /// By the address of the `struct file`.
    pub(super) ids_by_address: HashMap<u64, FileId>,
    pub(super) homes: Vec<Home<'a>>,
    pidfds: BTreeMap<Id, OwnedFd>,
    /// Counts the inotify watches.
    pub(super) watches: AtomicUsize,
    pub(super) option_cache: OptionCache,
    loopback: &'a Loopback,
}

/// Blocks a task's loopback traffic, from its first local connection until all its containers are
/// read.
pub(crate) type Loopback = OnceLock<Option<LoopbackBlock>>;

/// The first descriptor of a file.
#[derive(Clone, Copy)]
pub(super) struct Home<'a> {
    process: &'a Process,
    fd: i32,
    address: u64,
}

/// One open file description of the original.
pub(super) struct RawFile<'a> {
    pub(super) survey: &'a Survey<'a>,
    pub(super) process: &'a Process,
    pub(super) fd: i32,
    pub(super) file: KernelStruct,
    pub(super) inode: KernelStruct,
}

impl<'a> Survey<'a> {
    pub(super) fn new(
        container: &'a Container,
        resolver: &'a Resolver,
        loopback: &'a Loopback,
    ) -> Result<Self> {
        let mut survey = Self {
            container,
            spec: &resolver.spec,
            resolver,
            tables: BTreeMap::new(),
            ids_by_address: HashMap::new(),
            homes: Vec::new(),
            pidfds: BTreeMap::new(),
            watches: AtomicUsize::new(0),
            option_cache: OptionCache::default(),
            loopback,
        };
        for process in container.0.values() {
            survey.add_file_table(process)?;
        }

        Ok(survey)
    }

    /// TCP inside a task goes on while the task is frozen, and could move data between two
    /// readings.
    pub(super) fn block_loopback(&self) -> io::Result<()> {
        match self.loopback.get_or_init(|| LoopbackBlock::new(self.spec.container.init).ok()) {
            Some(_) => Ok(()),
            None => Err(io::Error::other("failed to block loopback traffic")),
        }
    }

    /// Reads a process's descriptor table from kernel memory, and gives each open file an ID.
    /// Descriptors that share a `struct file`, through dup(2) or fork(2), get the same ID. The
    /// first such descriptor is the file's *home*, through which the file is inspected later.
    fn add_file_table(&mut self, process: &'a Process) -> Result<()> {
        // Bounds the copy of a descriptor table to 32 MiB, at eight bytes per entry.
        const TABLE_SIZE_MAX: usize = 1 << 22;

        let fdtable = process.file_table()?;
        let size: usize = fdtable.get("max_fds")?;
        require(size <= TABLE_SIZE_MAX, Unsupported::Size)?;
        let file_addresses = words(&read_kernel(fdtable.get("fd")?, size * 8)?);
        let close_on_exec_bits = read_kernel(fdtable.get("close_on_exec")?, size.div_ceil(8))?;

        let mut table = Table::new();
        for (index, address) in file_addresses.into_iter().enumerate() {
            // The descriptor isn't open.
            if address == 0 {
                continue;
            }
            let fd = i32::try_from(index).map_err(|_| Unsupported::Size)?;

            // A file that is seen for the first time gets the next ID, which is its index in
            // `homes`.
            let next_id = self.homes.len();
            let file = *self.ids_by_address.entry(address).or_insert(next_id);
            if file == next_id {
                self.homes.push(Home { process, fd, address });
            }

            let closes_on_exec = close_on_exec_bits[index / 8] & (1 << (index % 8)) != 0;
            table.insert(fd, Descriptor { file, closes_on_exec });
        }

        self.tables.insert(process.id, table);
        self.pidfds.insert(process.id, pidfd(process.pid)?);
        Ok(())
    }

    /// While it is built, a process holds a pidfd of each that it takes files from, and init holds
    /// all files without a name.
    pub(super) fn ensure_spare_fds(&self) -> Result<()> {
        for (&id, table) in &self.tables {
            let donors: BTreeSet<_> =
                table.values().map(|one| self.homes[one.file].process.id).collect();
            let unnamed = if id == INIT { self.resolver.unnamed_files().len() } else { 0 };

            let needed = table.len() + donors.len() + unnamed + SPARE_FDS;
            require(needed as u64 <= self.spec.sandbox.open_files, Unsupported::FullFileTable)?;
        }
        Ok(())
    }

    pub(super) fn open(&self, Home { process, fd, address }: Home<'a>) -> Result<RawFile<'_>> {
        let file = KernelStruct::read("file", address)?;
        Ok(RawFile { survey: self, process, fd, inode: file.follow("f_inode", "inode")?, file })
    }
}

impl RawFile<'_> {
    pub(super) fn duplicate(&self) -> io::Result<OwnedFd> {
        duplicate_fd(&self.survey.pidfds[&self.process.id], self.fd)
    }

    pub(super) fn flags(&self) -> io::Result<i32> {
        self.file.get("f_flags")
    }
}
