//! Reads the file tables, and finds out what each file is.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::OnceLock;
use std::sync::atomic::AtomicUsize;

use dray_fixups::locks::held_locks;
use dray_fixups::loopback::LoopbackBlock;
use dray_linux::process::{duplicate_fd, pidfd};
use dray_process::kernel::{KernelStruct, read_kernel};
use dray_process::sys::process::{IoSignals, io_signals};
use dray_process::threads::map_in_parallel;

use super::epoll::Epoll;
use super::events::{EventFile, EventKind};
use super::inet::{self, InetSocket};
use super::inotify::Inotify;
use super::locks::Lock;
use super::option_cache::OptionCache;
use super::pipes::Pipe;
use super::socket::RawSocket;
use super::unix::{self, UnixSocket};
use super::{Descriptor, FileId, Files, Object, OpenFile, SignalRecipient, Table};
use crate::container::{Container, Process, SourceSpec, words};
use crate::error::{Result, Unsupported, require};
use crate::paths::{Linked, Resolver};
use crate::{INIT, Id};

/// The number of files that are worth another thread.
const FILES_PER_JOB: usize = 64;
/// The copy needs a few descriptors while it is built.
const SPARE_FDS: usize = 16;

/// All file tables of a container.
pub(super) struct Survey<'a> {
    pub(super) container: &'a Container,
    pub(super) spec: &'a SourceSpec,
    resolver: &'a Resolver,
    pub(super) tables: BTreeMap<Id, Table>,
    /// By the address of the `struct file`.
    pub(super) ids: HashMap<u64, FileId>,
    homes: Vec<Home<'a>>,
    pidfds: BTreeMap<Id, OwnedFd>,
    /// Counts the inotify watches.
    pub(super) watches: AtomicUsize,
    pub(super) option_cache: OptionCache,
    loopback: &'a Loopback,
}

/// Blocks a task's loopback traffic, from its first local connection until all its containers are read.
pub(crate) type Loopback = OnceLock<Option<LoopbackBlock>>;

/// The first descriptor of a file.
#[derive(Clone, Copy)]
struct Home<'a> {
    process: &'a Process,
    fd: i32,
    address: u64,
}

/// One open file description of the original.
pub(super) struct RawFile<'a> {
    pub(super) survey: &'a Survey<'a>,
    pub(super) process: &'a Process,
    fd: i32,
    pub(super) file: KernelStruct,
    pub(super) inode: KernelStruct,
}

enum Kind {
    /// Needs no further reading.
    Plain(Object),
    Pipe,
    Event(EventKind),
    Epoll,
    Socket(Box<RawSocket>),
}

struct Found {
    file: OpenFile,
    pipe: Option<(u64, Pipe)>,
    may_be_locked: bool,
}

/// Fails if a running container has a kind of file that isn't supported. This touches none of them.
pub(crate) fn check(container: &Container, resolver: &Resolver) -> Result<()> {
    let untouched = Loopback::new();
    let survey = Survey::new(container, resolver, &untouched)?;
    survey.homes.iter().try_for_each(|home| survey.open(*home)?.kind().map(drop))?;
    survey.ensure_room()
}

/// Reads the files of a frozen container, whose network must be cut off.
#[tracing::instrument(name = "files", level = "debug", skip_all)]
pub(crate) fn read(container: &Container, resolver: &Resolver, loopback: &Loopback) -> Result<Files> {
    let survey = Survey::new(container, resolver, loopback)?;
    let found = map_in_parallel(survey.homes.chunks(FILES_PER_JOB), |homes| {
        homes.iter().map(|home| survey.open(*home)?.read()).collect::<Result<Vec<_>>>()
    });

    let found = found.into_iter().collect::<Result<Vec<_>>>()?;
    survey.ensure_room()?;

    let mut files =
        Files { tables: survey.tables, open: Vec::new(), pipes: BTreeMap::new(), locks: Vec::new() };
    let mut may_have_locks = false;
    for Found { file, pipe, may_be_locked } in found.into_iter().flatten() {
        if let Some((inode, pipe)) = pipe
            && (pipe.has_data() || !files.pipes.contains_key(&inode))
        {
            files.pipes.insert(inode, pipe);
        }
        may_have_locks |= may_be_locked;
        files.open.push(file);
    }

    unix::check_connections(&files.open)?;
    if may_have_locks {
        let held = held_locks(&resolver.spec.container.freezer).map_err(io::Error::other)?;
        files.locks = held.into_iter().map(Lock::try_from).collect::<Result<_>>()?;
    }
    Ok(files)
}

impl<'a> Survey<'a> {
    fn new(container: &'a Container, resolver: &'a Resolver, loopback: &'a Loopback) -> Result<Self> {
        let mut survey = Self {
            container,
            spec: &resolver.spec,
            resolver,
            tables: BTreeMap::new(),
            ids: HashMap::new(),
            homes: Vec::new(),
            pidfds: BTreeMap::new(),
            watches: AtomicUsize::new(0),
            option_cache: OptionCache::default(),
            loopback,
        };
        for process in container.0.values() {
            survey.add(process)?;
        }
        Ok(survey)
    }

    /// TCP inside a task goes on while the task is frozen, and could move data between two readings.
    pub(super) fn block_loopback(&self) -> io::Result<()> {
        match self.loopback.get_or_init(|| LoopbackBlock::new(self.spec.container.init).ok()) {
            Some(_) => Ok(()),
            None => Err(io::Error::other("failed to block loopback traffic")),
        }
    }

    fn add(&mut self, process: &'a Process) -> Result<()> {
        const TABLE_SIZE_MAX: usize = 1 << 22;

        let raw = process.file_table()?;
        let size = raw.get("max_fds")?;
        require(size <= TABLE_SIZE_MAX, Unsupported::Size)?;
        let addresses = words(&read_kernel(raw.get("fd")?, size * 8)?);
        let on_exec = read_kernel(raw.get("close_on_exec")?, usize::div_ceil(size, 8))?;

        let mut table = Table::new();
        for (fd, (index, address)) in (0..).zip(addresses.into_iter().enumerate()) {
            if address == 0 {
                continue;
            }
            let file = *self.ids.entry(address).or_insert(self.homes.len());
            if file == self.homes.len() {
                self.homes.push(Home { process, fd, address });
            }
            table.insert(fd, Descriptor { file, closes_on_exec: on_exec[index / 8] >> (index % 8) & 1 == 1 });
        }

        self.tables.insert(process.id, table);
        self.pidfds.insert(process.id, pidfd(process.pid)?);
        Ok(())
    }

    /// While it is built, a process holds a pidfd of each that it takes files from, and init holds all
    /// files without a name.
    fn ensure_room(&self) -> Result<()> {
        for (&id, table) in &self.tables {
            let donors: BTreeSet<_> = table.values().map(|one| self.homes[one.file].process.id).collect();
            let unnamed = if id == INIT { self.resolver.unnamed_files().len() } else { 0 };

            let needed = table.len() + donors.len() + unnamed + SPARE_FDS;
            require(needed as u64 <= self.spec.sandbox.open_files, Unsupported::FullFileTable)?;
        }
        Ok(())
    }

    fn open(&self, Home { process, fd, address }: Home<'a>) -> Result<RawFile<'_>> {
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

    fn kind(&self) -> Result<Kind> {
        let file_type = self.inode.get::<u32>("i_mode")? & libc::S_IFMT;
        let is_usable = self.flags()? & libc::O_PATH == 0;
        if is_usable && file_type == libc::S_IFSOCK {
            let socket = RawSocket::read(&self.file)?;
            match socket.family {
                libc::AF_UNIX => unix::check_features(&socket)?,
                _ => inet::check_features(&socket)?,
            }
            return Ok(Kind::Socket(Box::new(socket)));
        }

        require(!self.has_lease()?, Unsupported::Lock)?;
        let key = [self.file.get("f_path.mnt")?, self.file.get("f_path.dentry")?];
        let linked =
            self.survey.resolver.resolve(key, || self.process.proc_path(format_args!("fd/{}", self.fd)))?;
        let name = match &linked {
            Linked::Unnamed(file) if file.directory.is_none() && self.is_uncounted_writer()? => {
                return Ok(Kind::Plain(Object::Memfd(file.inode())));
            }
            Linked::Unnamed(file) => {
                let is_linkable =
                    file.directory.is_some() && self.process.threads[0].handle.is_linkable(self.fd)?;
                return Ok(Kind::Plain(Object::Unnamed { inode: file.inode(), is_linkable }));
            }
            Linked::Other(name) if is_usable => name.to_str().unwrap_or_default(),
            _ => "",
        };

        Ok(match name {
            "anon_inode:inotify" => Kind::Plain(Object::Inotify(Inotify::read(self)?)),
            "anon_inode:[pidfd]" => {
                Kind::Plain(Object::Pidfd(self.pidfd_process()?.ok_or(Unsupported::File(name.into()))?))
            }
            "anon_inode:[eventpoll]" => Kind::Epoll,
            "anon_inode:[eventfd]" => Kind::Event(EventKind::Counter),
            "anon_inode:[signalfd]" => Kind::Event(EventKind::Signals),
            "anon_inode:[timerfd]" => Kind::Event(EventKind::Timer),
            _ if name.starts_with("pipe:") && self.flags()? & libc::O_DIRECT == 0 => Kind::Pipe,
            _ => {
                let file = linked.named()?;
                // A position in a directory may mean another entry on the target.
                let is_being_listed = file_type == libc::S_IFDIR && self.file.is_set("f_pos")?;
                require(!is_being_listed, Unsupported::File(file.path().into()))?;
                Kind::Plain(Object::Named(file))
            }
        })
    }

    fn read(&self) -> Result<Found> {
        let mut pipe = None;
        let mut position = 0;
        let object = match self.kind()? {
            Kind::Plain(object) => {
                if self.inode.get::<u32>("i_mode")? & libc::S_IFMT == libc::S_IFREG {
                    position = self.file.get("f_pos")?;
                }
                object
            }
            Kind::Pipe => {
                let inode = self.inode.get("i_ino")?;
                pipe = Some((inode, Pipe::read(self, inode)?));
                Object::Pipe { inode }
            }
            Kind::Event(kind) => Object::Event(EventFile::read(kind, self)?),
            Kind::Epoll => Object::Epoll(Epoll::read(self)?),
            Kind::Socket(socket) if socket.family == libc::AF_UNIX => {
                Object::Unix(Box::new(UnixSocket::read(&socket, self)?))
            }
            Kind::Socket(socket) => Object::Inet(Box::new(InetSocket::read(&socket, self)?)),
        };

        let file = OpenFile { flags: self.flags()?, position, recipient: self.recipient()?, object };
        self.survey.resolver.budget.charge((&file, &pipe))?;
        Ok(Found { file, pipe, may_be_locked: self.inode.is_set("i_flctx")? })
    }

    fn is_uncounted_writer(&self) -> io::Result<bool> {
        const FMODE_WRITE: u32 = 1 << 1;
        const FMODE_WRITER: u32 = 1 << 16;
        Ok(self.file.get::<u32>("f_mode")? & (FMODE_WRITE | FMODE_WRITER) == FMODE_WRITE)
    }

    /// Also finds one that is being broken, which `/proc` shows as unlocked.
    fn has_lease(&self) -> io::Result<bool> {
        if !self.inode.is_set("i_flctx")? {
            return Ok(false);
        }
        let locks = self.inode.follow("i_flctx", "file_lock_context")?;
        Ok(locks.get::<u64>("flc_lease.next")? != locks.address_of("flc_lease")?)
    }

    /// Returns `None` for a process that has exited, or a single thread (`PIDFD_THREAD`, which is `O_EXCL`).
    fn pidfd_process(&self) -> io::Result<Option<Id>> {
        if self.flags()? & libc::O_EXCL != 0 {
            return Ok(None);
        }
        let info = std::fs::read_to_string(self.process.proc_path(format_args!("fdinfo/{}", self.fd)))?;
        let pid = info.lines().find_map(|line| line.strip_prefix("Pid:")?.trim().parse().ok());
        Ok(pid.and_then(|pid| self.survey.container.by_pid(pid)).map(|process| process.id))
    }

    fn recipient(&self) -> Result<Option<SignalRecipient>> {
        // Since Linux 6.12, this is a pointer that stays null until it is needed.
        let is_used = match self.file.is_set("f_owner.pid") {
            Ok(has_owner) => has_owner || self.file.is_set("f_owner.signum")?,
            Err(_) => self.file.is_set("f_owner")?,
        };
        if !is_used {
            return Ok(None);
        }

        let IoSignals { signal, owner: [kind, pid], users } = io_signals(self.duplicate()?.as_fd())?;
        let mut recipient = SignalRecipient { kind: kind.unsigned_abs(), process: 0, users: [0; 2], signal };
        if pid != 0 {
            let Survey { container, spec, .. } = self.survey;
            recipient.process = container.by_pid(pid).ok_or(Unsupported::Signal(libc::SIGIO))?.id;
            recipient.users = [spec.inside(users[0])?, spec.inside(users[1])?];
        }
        Ok(Some(recipient))
    }
}
