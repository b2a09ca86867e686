//! Reads Unix sockets (unix(7)) on a migration's source, and recreates them in the *copy*, the
//! container that the target builds. Each is made again by the system calls, the process and the
//! user that first made it, so that addresses and `SO_PEERCRED` stay the same.
//!
//! A new socket is first *parked* at a descriptor that the task doesn't use, and then *installed*
//! at the descriptors that the task has for it.

mod queue;

use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dray_linux::mount_view::MountView;
use dray_process::kernel::{KernelStruct, read_kernel};
use dray_process::sys::socket as sys;
use rustix::fs::{Mode, OFlags, ResolveFlags, fstat, openat2};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use self::queue::Queue;
use super::socket::{LISTENING, RawSocket, SO_BUF_LOCK, require_unset, resize_buffers};
use super::socket_settings::Settings;
use super::survey::RawFile;
use super::tables::{Place, Tables};
use super::{FileId, Object, OpenFile};
use crate::Id;
use crate::credentials::{Identity, Owner};
use crate::error::{Result, Unsupported, require};
use crate::script::{Script, Step, call};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UnixSocket {
    kind: i32,
    /// A `struct sockaddr_un`. An accepted connection has its listener's.
    address: Option<ByteBuf>,
    role: Role,
    queue: Queue,
    settings: Settings,
    /// Set if the task has chosen a size.
    buffers: Option<[u32; 2]>,
    /// One more than the argument of shutdown(2), or zero.
    shutdown: u32,
}

#[derive(Debug, Serialize, Deserialize)]
enum Role {
    /// `file` is set if the address is a path.
    Unconnected {
        file: Option<Owner>,
        listener: Option<(Actor, u32)>,
    },
    Connected(Link),
    /// A datagram socket without a name that sends to one with a name, as for syslog(3).
    Client {
        server: FileId,
    },
}

#[derive(Debug, Serialize, Deserialize)]
struct Link {
    /// `None` if the other end has been closed.
    peer: Option<FileId>,
    /// Who made the other end.
    maker: Actor,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Actor {
    process: Id,
    identity: Identity,
}

/// How a connection came about.
enum Origin<'a> {
    Pair { peer: Option<End<'a>> },
    Accepted { listener: FileId, address: &'a [u8], server: End<'a>, client: End<'a> },
}

#[derive(Clone, Copy)]
struct End<'a> {
    id: FileId,
    socket: &'a UnixSocket,
    link: &'a Link,
}

/// Refuses datagram clients that have a name or no server, and relative paths.
pub(super) fn check_features(socket: &RawSocket) -> Result<()> {
    let unix = socket.read_as("unix_sock")?;
    if is_datagram_client(socket, &unix)? {
        let has_server = unix.follow("peer", "sock")?.is_set("sk_socket")?;
        require(has_server && !unix.is_set("addr")?, Unsupported::UnixConnection)?;
    }

    if let Some(address) = address(&unix)?
        && let Some(path) = path_of(&address)
    {
        let path = Path::new(OsStr::from_bytes(path.to_bytes()));
        require(path.is_absolute(), Unsupported::File(path.into()))?;
    }
    Ok(())
}

/// Fails if a connection couldn't be made again.
pub(super) fn check_connections(files: &[OpenFile]) -> Result<()> {
    for file in files {
        if let Object::Unix(socket) = &file.object
            && let Role::Client { server } = socket.role
        {
            server_address(server, files)?;
        }
    }

    for id in 0..files.len() {
        if let Some(end) = End::of(id, files) {
            end.origin(files)?;
        }
    }
    Ok(())
}

impl UnixSocket {
    /// Reads a Unix socket with its unread messages.
    pub(super) fn read(socket: &RawSocket, raw: &RawFile<'_>) -> Result<Self> {
        let unix = socket.read_as("unix_sock")?;
        // A pending error, descriptors in flight and out-of-band data can't be restored.
        require_unset(&socket.sock, &["sk_err"])?;
        require_unset(&unix, &["scm_stat.nr_fds"])?;
        if unix.has_member("oob_skb") {
            require_unset(&unix, &["oob_skb"])?;
        }

        let fd = raw.duplicate()?;
        let settings = Settings::read(socket, &fd, raw)?;
        let address = address(&unix)?;
        let queue = Queue::read(socket, &unix, &fd)?;

        let role = if is_datagram_client(socket, &unix)? {
            Role::Client { server: peer(&unix, raw)?.ok_or(Unsupported::UnixConnection)? }
        } else if unix.is_set("peer")? {
            Role::Connected(Link { peer: peer(&unix, raw)?, maker: Actor::read(socket, &fd, raw)? })
        } else {
            // The copy refills the queue by sending to the socket's address.
            require(queue.is_empty() || address.is_some(), Unsupported::UnixMessage)?;
            Role::read_unconnected(socket, address.as_ref(), &fd, raw)?
        };

        Ok(Self {
            kind: socket.kind,
            address,
            role,
            queue,
            settings,
            buffers: socket.has_chosen_buffers()?.then_some(socket.buffers()?),
            shutdown: socket.sock.get("sk_shutdown")?,
        })
    }

    pub(super) fn is_connection(&self) -> bool {
        matches!(self.role, Role::Connected(_) | Role::Client { .. })
    }

    /// Creates the socket and puts it at its descriptors. One end of a connection also creates the
    /// other.
    pub(super) fn create(
        &self,
        id: FileId,
        files: &[OpenFile],
        tables: &mut Tables<'_>,
    ) -> Result<()> {
        match &self.role {
            Role::Connected(link) => End { id, socket: self, link }.create(files, tables),
            Role::Client { server } => {
                let place = self.open_connected_to(server_address(*server, files)?, tables);
                tables.install_parked(id, place);
                Ok(())
            }
            Role::Unconnected { file, listener } => {
                // Clients see the process and the user that called listen(2) in `SO_PEERCRED`.
                if let Some((creator, _)) = listener {
                    tables.script.switch_to(creator.process);
                }

                let place = self.open(tables);
                self.bind(place.fd, *file, tables.script);
                if let Some((creator, backlog)) = listener {
                    creator.identity.assume(tables.script);
                    call!(tables.script, listen(place.fd, *backlog));
                    Identity::ROOT.assume(tables.script);
                }

                // Unread messages are sent again, from a temporary socket.
                if let Some(address) = &self.address
                    && !self.queue.is_empty()
                {
                    let sender = self.open_connected_to(address, tables);
                    self.queue.restore(sender, tables.script);
                    tables.close_parked(sender);
                }

                tables.install_parked(id, place);
                Ok(())
            }
        }
    }

    /// Comes after all connections are made and filled, which options and shutdowns could prevent.
    pub(super) fn activate(&self, fd: i32, script: &mut Script) -> Result<()> {
        self.settings.owner.restore(fd, script);
        if let Some(how) = self.shutdown.checked_sub(1) {
            call!(script, shutdown(fd, how));
        }

        let is_lock = |option| option == (libc::SOL_SOCKET, SO_BUF_LOCK);
        self.settings.set_options(fd, |option| !is_lock(option), script)?;
        resize_buffers(fd, self.buffers, script)?;
        self.settings.set_options(fd, is_lock, script)
    }

    fn listens_at(&self, address: &ByteBuf, maker: &Actor) -> bool {
        self.address.as_ref() == Some(address)
            && matches!(
                &self.role,
                Role::Unconnected { listener: Some((actor, _)), .. } if actor == maker
            )
    }

    fn open(&self, tables: &mut Tables<'_>) -> Place {
        let fd = tables.reserve_next_fd();
        call!(tables.script, socket(libc::AF_UNIX, self.kind | libc::SOCK_NONBLOCK, 0))
            .returning(fd);
        tables.park(fd)
    }

    fn open_connected_to(&self, address: &[u8], tables: &mut Tables<'_>) -> Place {
        let place = self.open(tables);
        call!(tables.script, connect(place.fd, address, address.len()));
        place
    }

    fn bind(&self, fd: i32, file: Option<Owner>, script: &mut Script) {
        let Some(address) = &self.address else { return };
        let file = path_of(address).zip(file);

        if let Some((path, _)) = file {
            // The file has been copied, unless it is in `/dev` or its mount was handed over.
            script.push(Step::ExpectSocket(path.into()));
            call!(script, unlink(path)).tolerating(libc::ENOENT);
        }
        call!(script, bind(fd, &address[..], address.len()));
        if let Some((path, Owner { user, group, mode })) = file {
            call!(script, chown(path, user, group));
            call!(script, chmod(path, mode & 0o777));
        }
    }
}

impl Role {
    fn read_unconnected(
        socket: &RawSocket,
        address: Option<&ByteBuf>,
        fd: &OwnedFd,
        raw: &RawFile<'_>,
    ) -> Result<Self> {
        let path = address.and_then(|address| path_of(address));
        let file = path.map(|path| bound_file_owner(path, fd, raw));
        let listener = if socket.state == LISTENING {
            Some((Actor::read(socket, fd, raw)?, socket.backlog()?))
        } else {
            None
        };

        Ok(Self::Unconnected { file: file.transpose()?, listener })
    }
}

impl<'a> End<'a> {
    fn of(id: FileId, files: &'a [OpenFile]) -> Option<Self> {
        let Object::Unix(socket) = &files.get(id)?.object else { return None };
        let Role::Connected(link) = &socket.role else { return None };
        Some(Self { id, socket, link })
    }

    /// Infers from the addresses whether the connection came from socketpair(2), or from connect(2)
    /// and accept(2). Fails if neither can recreate it.
    fn origin(self, files: &'a [OpenFile]) -> Result<Origin<'a>> {
        let Some(peer_id) = self.link.peer else {
            // The other end is closed, which a socket pair with one closed end can imitate. But the
            // ends of a pair have no address, so this end must not have one.
            require(self.socket.address.is_none(), Unsupported::UnixConnection)?;
            return Ok(Origin::Pair { peer: None });
        };
        let peer = Self::of(peer_id, files).ok_or(Unsupported::UnixConnection)?;
        let is_mutual = peer.link.peer == Some(self.id) && peer.id != self.id;
        require(is_mutual, Unsupported::UnixConnection)?;

        // The ends of a socket pair have no addresses, and the same process and user made both.
        let has_address = self.socket.address.is_some() || peer.socket.address.is_some();
        if !has_address && self.link.maker == peer.link.maker {
            return Ok(Origin::Pair { peer: Some(peer) });
        }

        // An accepted socket has its listener's address, and its client must have none.
        let (address, server, client) = match (&self.socket.address, &peer.socket.address) {
            (Some(address), None) => (address, self, peer),
            (None, Some(address)) => (address, peer, self),
            _ => return Err(Unsupported::UnixConnection.into()),
        };

        // The listener must still exist. The client's peer credentials name who created it.
        let listener = files.iter().position(|file| match &file.object {
            Object::Unix(socket) => socket.listens_at(address, &client.link.maker),
            _ => false,
        });
        Ok(Origin::Accepted {
            listener: listener.ok_or(Unsupported::UnixConnection)?,
            address,
            server,
            client,
        })
    }

    /// Creates both ends of the connection with their unread messages, and puts them at their
    /// descriptors. An end that the task has closed is closed again.
    fn create(self, files: &[OpenFile], tables: &mut Tables<'_>) -> Result<()> {
        match self.origin(files)? {
            Origin::Pair { peer } => {
                let [own_place, peer_place] = self.create_pair(tables);
                self.fill_and_install(own_place, peer, peer_place, tables);
            }
            Origin::Accepted { listener, address, server, client } => {
                let client_place = server.connect_client(address, tables);
                let server_place = accept(listener, tables);
                server.fill_and_install(server_place, Some(client), client_place, tables);
            }
        }

        Ok(())
    }

    /// Gives both ends of a new connection their unread messages and their descriptors. `peer` is
    /// `None` if the task has closed it.
    fn fill_and_install(
        self,
        own_place: Place,
        peer: Option<Self>,
        peer_place: Place,
        tables: &mut Tables<'_>,
    ) {
        // What an end has yet to read is sent from the opposite one.
        self.socket.queue.restore(peer_place, tables.script);
        if let Some(peer) = peer {
            peer.socket.queue.restore(own_place, tables.script);
        }

        tables.install_parked(self.id, own_place);
        match peer {
            Some(peer) => tables.install_parked(peer.id, peer_place),
            None => tables.close_parked(peer_place),
        }
    }

    fn create_pair(self, tables: &mut Tables<'_>) -> [Place; 2] {
        tables.script.switch_to(self.link.maker.process);
        let fds = [tables.reserve_next_fd(), tables.reserve_next_fd()];

        self.link.maker.identity.assume(tables.script);
        call!(tables.script, socketpair(libc::AF_UNIX, self.socket.kind, 0, [0_u32; 2]));
        Identity::ROOT.assume(tables.script);
        fds.map(|fd| tables.park(fd))
    }

    fn connect_client(self, address: &[u8], tables: &mut Tables<'_>) -> Place {
        tables.script.switch_to(self.link.maker.process);
        let client = self.socket.open(tables);

        self.link.maker.identity.assume(tables.script);
        call!(tables.script, connect(client.fd, address, address.len()));
        Identity::ROOT.assume(tables.script);
        client
    }
}

impl Actor {
    /// Reads the process and the user that the socket's `SO_PEERCRED` names. Fails if that process
    /// has exited, since the copy's socket would name whichever process created it instead.
    fn read(socket: &RawSocket, fd: &OwnedFd, raw: &RawFile<'_>) -> Result<Self> {
        const PEER_CREDENTIALS: (i32, i32) = (libc::SOL_SOCKET, libc::SO_PEERCRED);

        require(socket.sock.is_set("sk_peer_cred")?, Unsupported::UnixConnection)?;

        // Ask for the PID alone: the kernel fills a short buffer with just the host PID. But if
        // CRIU has restored the socket earlier, a BPF program may answer `SO_PEERCRED` instead of
        // the kernel. That program rejects a short buffer, and fills a whole one with the PID, UID
        // and GID as the container sees them.
        let mut pid = [0; 4];
        let is_answered_by_bpf = sys::get(fd.as_fd(), PEER_CREDENTIALS, &mut pid).is_err();
        if is_answered_by_bpf {
            let mut stored = [[0; 4]; 3];
            sys::get(fd.as_fd(), PEER_CREDENTIALS, stored.as_flattened_mut())?;
            let [container_pid, user, group] = stored.map(u32::from_ne_bytes);
            let process = raw.survey.container.by_container_pid(container_pid);
            let process = process.ok_or(Unsupported::UnixConnection)?.id;
            return Ok(Self { process, identity: Identity::new(user, group) });
        }

        let host_pid = i32::from_ne_bytes(pid);
        let process = raw.survey.container.by_pid(host_pid).ok_or(Unsupported::UnixConnection)?.id;
        let cred = socket.sock.follow("sk_peer_cred", "cred")?;
        Ok(Self { process, identity: Identity::read(&cred, raw.survey.spec)? })
    }
}

/// Only socketpair(2) gives a datagram socket its peer's credentials.
fn is_datagram_client(socket: &RawSocket, unix: &KernelStruct) -> Result<bool> {
    Ok(socket.kind == libc::SOCK_DGRAM
        && unix.is_set("peer")?
        && !socket.sock.is_set("sk_peer_cred")?)
}

fn server_address(server: FileId, files: &[OpenFile]) -> Result<&[u8]> {
    if let Some(OpenFile { object: Object::Unix(socket), .. }) = files.get(server)
        && let UnixSocket { address: Some(address), role: Role::Unconnected { .. }, .. } = &**socket
    {
        return Ok(address);
    }
    Err(Unsupported::UnixConnection.into())
}

fn accept(listener: FileId, tables: &mut Tables<'_>) -> Place {
    let listener = tables.switch_to_home(listener);
    let fd = tables.reserve_next_fd();
    call!(tables.script, accept4(listener, 0, 0, 0)).returning(fd);
    tables.park(fd)
}

fn address(unix: &KernelStruct) -> Result<Option<ByteBuf>> {
    if !unix.is_set("addr")? {
        return Ok(None);
    }
    let address = unix.follow("addr", "unix_address")?;
    Ok(Some(read_kernel(address.address_of("name")?, address.get::<u8>("len")?.into())?.into()))
}

/// Returns `None` for an abstract address.
fn path_of(address: &[u8]) -> Option<&CStr> {
    CStr::from_bytes_until_nul(address.get(size_of::<libc::sa_family_t>()..)?)
        .ok()
        .filter(|path| !path.is_empty())
}

fn peer(unix: &KernelStruct, raw: &RawFile<'_>) -> Result<Option<FileId>> {
    const SOCK_DEAD: u64 = 1;

    let peer = unix.follow("peer", "sock")?;
    if peer.get::<u64>("__sk_common.skc_flags")? & SOCK_DEAD != 0 {
        return Ok(None);
    }
    require(peer.is_set("sk_socket")?, Unsupported::UnixConnection)?;
    let file = peer.follow("sk_socket", "socket")?.get("file")?;
    Ok(Some(*raw.survey.ids_by_address.get(&file).ok_or(Unsupported::UnixConnection)?))
}

/// Returns the owner of a socket's file, if binding to `path` again gives the file's only name.
fn bound_file_owner(path: &CStr, socket: &OwnedFd, raw: &RawFile<'_>) -> Result<Owner> {
    let name = Path::new(OsStr::from_bytes(path.to_bytes()));
    let bound = File::from(sys::file(socket.as_fd())?).metadata()?;
    let view = MountView::of(raw.process.pid)?;
    let root = File::open(view.root())?;

    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let found = openat2(root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT).and_then(fstat);
    let is_there = found.is_ok_and(|found| {
        (found.st_dev, found.st_ino, found.st_nlink) == (bound.dev(), bound.ino(), 1)
    });
    require(is_there, Unsupported::File(name.into()))?;
    Owner::of(&bound, raw.survey.spec)
}
