//! Reads the state of a container's open files on a migration's source, mostly from the kernel's
//! own structs, so that the *copy* of the container on the target can open them again.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;

use dray_fixups::locks::held_locks;
use dray_process::sys::process::{IoSignals, io_signals};
use dray_process::threads::map_in_parallel;

use super::epoll::Epoll;
use super::events::{EventFile, EventKind};
use super::inet::{self, InetSocket};
use super::inotify::Inotify;
use super::locks::Lock;
use super::pipes::Pipe;
use super::socket::RawSocket;
use super::survey::{Loopback, RawFile, Survey};
use super::unix::{self, UnixSocket};
use super::{Files, Object, OpenFile, SignalRecipient};
use crate::Id;
use crate::container::Container;
use crate::error::{Result, Unsupported, require};
use crate::paths::{Linked, Resolver, UnnamedFile};

/// The number of files that are worth another thread. Fewer are read about as quickly as a thread
/// starts.
const FILES_PER_JOB: usize = 64;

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
    for home in survey.homes.iter() {
        survey.open(*home)?.classify().map(drop)?;
    }
    survey.ensure_spare_fds()
}

/// Reads the files of a frozen container, whose network must be cut off.
#[tracing::instrument(name = "files", level = "debug", skip_all)]
pub(crate) fn read(
    container: &Container,
    resolver: &Resolver,
    loopback: &Loopback,
) -> Result<Files> {
    let survey = Survey::new(container, resolver, loopback)?;
    // A home is the first descriptor of an open file, so each file is read once.
    let results = map_in_parallel(survey.homes.chunks(FILES_PER_JOB), |homes| {
        homes.iter().map(|home| survey.open(*home)?.read()).collect::<Result<Vec<_>>>()
    });
    let found = results.into_iter().collect::<Result<Vec<_>>>()?;
    // The copy needs a few extra descriptors while it is built, within its limit of open files.
    survey.ensure_spare_fds()?;

    let mut files = Files {
        tables: survey.tables,
        open: Vec::new(),
        pipes: BTreeMap::new(),
        locks: Vec::new(),
    };
    let mut may_have_locks = false;
    for Found { file, pipe, may_be_locked } in found.into_iter().flatten() {
        // Both ends of a pipe report the pipe, but only a readable end includes the buffered data.
        // So keep the report that has data, or else the first one.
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

impl RawFile<'_> {
    /// Classifies the file, and fails if its kind isn't supported. This has no effect on the file,
    /// so it is safe while the container runs.
    fn classify(&self) -> Result<Kind> {
        let file_type = self.inode.get::<u32>("i_mode")? & libc::S_IFMT;
        // An `O_PATH` descriptor only names a file, whatever the file's type.
        let allows_io = self.flags()? & libc::O_PATH == 0;
        if allows_io && file_type == libc::S_IFSOCK {
            let socket = RawSocket::read(&self.file)?;
            match socket.family {
                libc::AF_UNIX => unix::check_features(&socket)?,
                _ => inet::check_features(&socket)?,
            }
            return Ok(Kind::Socket(Box::new(socket)));
        }

        require(!self.has_lease()?, Unsupported::Lock)?;

        // Find out where the descriptor's link in `/proc` leads. The resolver caches the result by
        // mount and dentry.
        let mount_and_dentry = [self.file.get("f_path.mnt")?, self.file.get("f_path.dentry")?];
        let link = || self.process.proc_path(format_args!("fd/{}", self.fd));
        let linked = self.survey.resolver.resolve(mount_and_dentry, link)?;

        // An unnamed file is a memfd, anonymous shared memory or a deleted file.
        if let Linked::Unnamed(file) = &linked {
            return Ok(Kind::Plain(self.unnamed_object(file)?));
        }
        // The link of a pipe or an anonymous inode has a text such as `pipe:[123]`, not a path.
        if allows_io
            && let Linked::Other(link_text) = &linked
            && let Some(kind) = self.classify_by_link(link_text.to_str().unwrap_or_default())?
        {
            return Ok(kind);
        }

        // All other files must have a path by which the copy can open them.
        let file = linked.require_named()?;
        // Refuse a directory that is partly read, because its position may refer to another entry
        // on the target.
        let is_being_listed = file_type == libc::S_IFDIR && self.file.is_set("f_pos")?;
        require(!is_being_listed, Unsupported::File(file.path().into()))?;
        Ok(Kind::Plain(Object::Named(file)))
    }

    /// Describes this open file of a memfd or a deleted file.
    fn unnamed_object(&self, file: &UnnamedFile) -> Result<Object> {
        let is_memfd = file.directory.is_none();
        // Only the description that memfd_create(2) returns is writable without the kernel counting
        // it as a writer.
        if is_memfd && self.is_uncounted_writer()? {
            return Ok(Object::Memfd(file.inode()));
        }

        let is_linkable = !is_memfd && self.process.threads[0].handle.is_linkable(self.fd)?;
        Ok(Object::Unnamed { inode: file.inode(), is_linkable })
    }

    /// Recognizes the supported pipes and anonymous inodes by the text of their link in `/proc`.
    fn classify_by_link(&self, link_text: &str) -> Result<Option<Kind>> {
        let kind = match link_text {
            "anon_inode:inotify" => Kind::Plain(Object::Inotify(Inotify::read(self)?)),
            "anon_inode:[pidfd]" => {
                let process = self.pidfd_process()?.ok_or(Unsupported::File(link_text.into()))?;
                Kind::Plain(Object::Pidfd(process))
            }
            "anon_inode:[eventpoll]" => Kind::Epoll,
            "anon_inode:[eventfd]" => Kind::Event(EventKind::Counter),
            "anon_inode:[signalfd]" => Kind::Event(EventKind::Signals),
            "anon_inode:[timerfd]" => Kind::Event(EventKind::Timer),
            // A pipe in packet mode (`O_DIRECT`) isn't supported.
            _ if link_text.starts_with("pipe:") && self.flags()? & libc::O_DIRECT == 0 => {
                Kind::Pipe
            }
            _ => return Ok(None),
        };

        Ok(Some(kind))
    }

    /// Reads the state of one open file, and counts its size against the limit for the frozen
    /// state.
    fn read(&self) -> Result<Found> {
        let mut pipe = None;
        let mut position = 0;
        let object = match self.classify()? {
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

        let file =
            OpenFile { flags: self.flags()?, position, recipient: self.sigio_recipient()?, object };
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

    /// Returns `None` for a process that has exited, or a single thread (`PIDFD_THREAD`, which is
    /// `O_EXCL`).
    fn pidfd_process(&self) -> io::Result<Option<Id>> {
        if self.flags()? & libc::O_EXCL != 0 {
            return Ok(None);
        }
        let info =
            std::fs::read_to_string(self.process.proc_path(format_args!("fdinfo/{}", self.fd)))?;
        let pid = info.lines().find_map(|line| line.strip_prefix("Pid:")?.trim().parse().ok());
        Ok(pid.and_then(|pid| self.survey.container.by_pid(pid)).map(|process| process.id))
    }

    /// Returns who gets the file's `SIGIO`, or `None` if the task has set neither an owner nor a
    /// signal.
    fn sigio_recipient(&self) -> Result<Option<SignalRecipient>> {
        // Since Linux 6.12, `f_owner` is a pointer that stays null until it is needed. Reading
        // `f_owner.pid` fails on those kernels, so check the pointer instead.
        let is_used = match self.file.is_set("f_owner.pid") {
            Ok(has_owner) => has_owner || self.file.is_set("f_owner.signum")?,
            Err(_) => self.file.is_set("f_owner")?,
        };
        if !is_used {
            return Ok(None);
        }

        let IoSignals { signal, owner: [kind, pid], users } =
            io_signals(self.duplicate()?.as_fd())?;
        let kind = kind.unsigned_abs();
        // Zero means that the file has no owner, as after `F_SETSIG` alone.
        if pid == 0 {
            return Ok(Some(SignalRecipient { kind, process: 0, users: [0; 2], signal }));
        }

        // The kernel has reported the host's IDs. Translate them into the container's.
        let Survey { container, spec, .. } = self.survey;
        let process = container.by_pid(pid).ok_or(Unsupported::Signal(libc::SIGIO))?.id;
        let [real_user, effective_user] = users;
        let users = [spec.id_in_container(real_user)?, spec.id_in_container(effective_user)?];
        Ok(Some(SignalRecipient { kind, process, users, signal }))
    }
}
