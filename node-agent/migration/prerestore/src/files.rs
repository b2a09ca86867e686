//! Descriptors, and the open file descriptions that they refer to (open(2)).
//!
//! Each open file is created in its *home*, the first process that has it, and the other processes
//! take it from there. A new descriptor is either *installed* at the numbers that the task has for
//! the file, or *parked* at a number that the task doesn't use.
//!
//! The *copy* is the container that is being built on the migration's target. Restoring makes no
//! system calls itself: `call!` appends each to a [`Script`], which the copy runs later.

mod epoll;
mod events;
mod inet;
mod inotify;
mod locks;
mod option_cache;
mod pipes;
mod read;
mod segment;
mod socket;
mod socket_settings;
mod survey;
mod tables;
mod tcp;
mod unix;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dray_fixups::locks::HeldLock;
use serde::{Deserialize, Serialize};

use self::epoll::Epoll;
use self::events::EventFile;
use self::inet::InetSocket;
use self::inotify::Inotify;
use self::locks::Lock;
use self::pipes::Pipe;
pub(crate) use self::read::{check, read};
pub(crate) use self::survey::Loopback;
use self::tables::{Place, Tables};
use self::unix::UnixSocket;
use crate::error::{Error, Result};
use crate::mappings::SharedFds;
use crate::paths::NamedFile;
use crate::script::{Script, call};
use crate::timers::Clocks;
use crate::{INIT, Id, Inode};

/// Where the copy's init keeps its standard streams.
const STREAM_FDS: [i32; 3] = [3, 1, 2];

/// The flags that only open(2) sets, and those that `F_SETFL` sets.
const OPEN_FLAGS: i32 =
    libc::O_ACCMODE | libc::O_PATH | libc::O_SYNC | libc::O_DIRECTORY | libc::O_NOFOLLOW;
const STATUS_FLAGS: i32 = libc::O_APPEND | libc::O_DIRECT | libc::O_NOATIME | libc::O_NONBLOCK;

/// An index into [`Files::open`].
type FileId = usize;

/// The descriptors of one process.
type Table = BTreeMap<i32, Descriptor>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Files {
    tables: BTreeMap<Id, Table>,
    open: Vec<OpenFile>,
    /// By inode number on the source.
    pipes: BTreeMap<u64, Pipe>,
    locks: Vec<Lock>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Descriptor {
    file: FileId,
    closes_on_exec: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct OpenFile {
    flags: i32,
    position: u64,
    recipient: Option<SignalRecipient>,
    object: Object,
}

#[derive(Debug, Serialize, Deserialize)]
enum Object {
    Named(Arc<NamedFile>),
    Unnamed {
        inode: Inode,
        is_linkable: bool,
    },
    Inotify(Inotify),
    Pidfd(Id),
    Pipe {
        inode: u64,
    },
    Event(EventFile),
    Epoll(Epoll),
    Inet(Box<InetSocket>),
    Unix(Box<UnixSocket>),
    /// The description that memfd_create(2) has returned. Any other writable one would prevent an
    /// exec.
    Memfd(Inode),
}

/// Who gets `SIGIO` (`F_SETOWN_EX`, `F_SETSIG`).
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct SignalRecipient {
    kind: u32,
    process: Id,
    /// The real and the effective user, whose rights the signal has.
    users: [u32; 2],
    signal: i32,
}

/// The order in which files are created. A listener keeps other sockets from binding its port, and
/// a connection needs its listener.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    First,
    Listeners,
    /// A newer connection may have the same addresses.
    FinishedConnections,
    Connections,
}

/// Frees [`crate::script::SCRATCH_FD`] in the blank init.
pub(crate) fn set_streams_aside(script: &mut Script) {
    script.keep_scratch_as(STREAM_FDS[0]);
}

impl Files {
    pub(crate) fn processes(&self) -> impl Iterator<Item = &Id> {
        self.tables.keys()
    }

    pub(crate) fn locks(&self) -> Vec<HeldLock> {
        self.locks.iter().map(HeldLock::from).collect()
    }

    pub(crate) fn is_connected(&self, process: Id, fd: i32) -> bool {
        let object =
            self.tables[&process].get(&fd).map(|descriptor| &self.open[descriptor.file].object);
        matches!(object, Some(Object::Inet(socket)) if socket.stage() == Stage::Connections)
    }

    pub(crate) fn forget_locks(&mut self) {
        self.locks.clear();
    }

    pub(crate) fn linkable(&self) -> BTreeSet<Inode> {
        let inodes = self.open.iter().filter_map(|file| match file.object {
            Object::Unnamed { inode, is_linkable: true } => Some(inode),
            _ => None,
        });
        inodes.collect()
    }

    /// Appends the creation of all files to `script`. Returns a second script that activates them,
    /// and may run only once the files of all containers exist. `unnamed_fds` are the descriptors
    /// by which init holds the files without a name.
    pub(crate) fn restore(
        &self,
        unnamed_fds: &SharedFds,
        now: Clocks,
        script: &mut Script,
    ) -> Result<Script> {
        // Init already holds the standard streams and the unnamed files. Move them to descriptors
        // that the task doesn't use, so that they aren't in the way of the task's own.
        let held_by_init = STREAM_FDS.iter().chain(unnamed_fds.values()).copied();
        let mut tables = Tables::new(&self.tables, self.open.len(), held_by_init, script)?;
        tables.script.switch_to(INIT);
        let streams = STREAM_FDS.map(|fd| tables.park(fd));
        let unnamed = unnamed_fds.iter().map(|(inode, fd)| (*inode, tables.park(*fd))).collect();

        // Create each file in its home, the first process that has it. Then pass it to the others.
        self.create_pipes(&streams, &mut tables)?;
        let mut files: Vec<_> = self.open.iter().enumerate().collect();
        // Sockets depend on the order: a connection needs its listener, for example.
        files.sort_by_key(|(_, file)| file.stage());
        for (id, file) in files {
            // Pipes exist already, and so does a Unix socket that was created with its peer.
            if !tables.is_created(id) {
                tables.switch_to_home(id);
                self.create(id, file, &unnamed, now, &mut tables)?;
            }
        }
        tables.install_in_other_processes();

        self.plan_activation(&mut tables)
    }

    /// Plans the script that activates each file in its home, and takes the file locks.
    fn plan_activation(&self, tables: &mut Tables<'_>) -> Result<Script> {
        let mut activation = Script::default();
        for (id, file) in self.open.iter().enumerate() {
            let fd = tables.switch_to_home(id);
            activation.switch_to(tables.script.thread());
            file.activate(fd, tables.lowest_free_fd(), &mut activation)?;
        }
        // Closing any descriptor of a file would release its locks, so they come last.
        for lock in &self.locks {
            lock.restore(&mut activation)?;
        }
        Ok(activation)
    }

    /// Creates each pipe once, and then all open files that refer to one of its ends. `streams` are
    /// the container's standard streams, which exist already.
    fn create_pipes(&self, streams: &[Place], tables: &mut Tables<'_>) -> Result<()> {
        let mut by_pipe = BTreeMap::<u64, Vec<FileId>>::new();
        for (id, file) in self.open.iter().enumerate() {
            if let Object::Pipe { inode } = file.object {
                by_pipe.entry(inode).or_default().push(id);
            }
        }

        for (inode, ids) in by_pipe {
            // The pipe is created in the first process that has one of its ends.
            tables.switch_to_home(ids[0]);
            let pipe = self.pipes.get(&inode).ok_or(Error::Invalid("pipe"))?;
            let ends = pipe.create(streams, tables)?;

            for id in ids {
                tables.switch_to_home(id);
                let fd = ends.open(self.open[id].flags, tables);
                tables.install(id, fd);
            }
            ends.close(tables);
        }
        Ok(())
    }

    /// Creates one open file in the current process, and installs it at its descriptors there.
    /// `unnamed` is where init holds the files without a name.
    fn create(
        &self,
        id: FileId,
        file: &OpenFile,
        unnamed: &BTreeMap<Inode, Place>,
        now: Clocks,
        tables: &mut Tables<'_>,
    ) -> Result<()> {
        let flags = file.flags & OPEN_FLAGS;
        let held_by_init =
            |inode| unnamed.get(inode).copied().ok_or(Error::Invalid("unnamed file"));
        let fd = match &file.object {
            Object::Named(named) => tables.open(|fd, script| named.open(flags, fd, script))?,
            Object::Unnamed { inode, .. } => tables.reopen(held_by_init(inode)?, flags),
            // A memfd isn't reopened, because another writable description would prevent an exec of
            // the file.
            Object::Memfd(inode) => tables.duplicate(held_by_init(inode)?),
            // `create_pipes` has created every valid pipe, so none should be left.
            Object::Pipe { .. } => return Err(Error::Invalid("pipe")),
            Object::Event(event) => tables.open(|fd, script| event.create(fd, now, script))?,
            Object::Inotify(_) => tables.open(Inotify::create)?,
            Object::Pidfd(process) => {
                let fd = tables.reserve_next_fd();
                call!(tables.script, pidfd_open(*process, 0)).returning(fd);
                fd
            }
            Object::Epoll(_) => tables.open(Epoll::create)?,
            Object::Inet(socket) => {
                let fd = tables.reserve_next_fd();
                socket.create(fd, tables.lowest_free_fd(), tables.script)?;
                fd
            }
            // A Unix socket may be created by another process, so it installs itself.
            Object::Unix(socket) => return socket.create(id, &self.open, tables),
        };
        tables.install(id, fd);

        Ok(())
    }
}

impl OpenFile {
    fn stage(&self) -> Stage {
        match &self.object {
            Object::Inet(socket) => socket.stage(),
            Object::Unix(socket) if socket.is_connection() => Stage::Connections,
            _ => Stage::First,
        }
    }

    /// Restores what needs the other files to exist, such as watches and traffic, and then the
    /// position, the recipient of `SIGIO` and the status flags. `spare_fd` is the lowest free
    /// descriptor.
    fn activate(&self, fd: i32, spare_fd: i32, script: &mut Script) -> Result<()> {
        const F_SETSIG: i32 = 10;
        const F_SETOWN_EX: i32 = 15;

        match &self.object {
            Object::Inotify(inotify) => inotify.restore_watches(fd, script)?,
            Object::Epoll(epoll) => epoll.restore_watches(fd, script),
            Object::Inet(socket) => socket.activate(fd, spare_fd, script)?,
            Object::Unix(socket) => socket.activate(fd, script)?,
            _ => {}
        }

        if self.position != 0 {
            call!(script, lseek(fd, self.position, libc::SEEK_SET)).returning(self.position);
        }
        if let Some(SignalRecipient { kind, process, users, signal }) = self.recipient {
            // `F_SETOWN_EX` records the caller's user IDs, which limit whom the signal may reach.
            let [real_user, effective_user] = users;
            call!(script, setresuid(real_user, effective_user, -1));
            call!(script, fcntl(fd, F_SETOWN_EX, [kind, process]));
            call!(script, fcntl(fd, F_SETSIG, signal));
            call!(script, setresuid(0, 0, -1));
        }
        // `F_SETFL` fails on an `O_PATH` descriptor.
        if self.flags & libc::O_PATH == 0 {
            call!(script, fcntl(fd, libc::F_SETFL, self.flags & (STATUS_FLAGS | libc::O_ASYNC)));
        }
        Ok(())
    }
}
