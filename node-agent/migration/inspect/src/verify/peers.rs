//! Preserves the peer credentials (PID, UID, GID) of Unix sockets (`SO_PEERCRED`, unix(7)).
//!
//! The kernel records the caller of `connect`, `listen` or `socketpair`. CRIU makes these calls
//! while all processes are still root, so a server that checks credentials would see every client
//! as root.
//!
//! - A **listener** updates its credentials when `listen` is called again, so its process repeats
//!   the call as the original user.
//! - No system call updates a **connection**, so a BPF program on the container's cgroup overrides
//!   `SO_PEERCRED` for these sockets. The program rejects `SO_PEERGROUPS` on them, because the
//!   result would be wrong.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;

use dray_bpf::peers::PeerOverrides;
use dray_process::inject::{InjectError, InjectionSession, inject_syscalls};
use dray_process::sys::socket;

use super::Row;
use super::container::Container;
use super::options::Socket;
use super::property::Property;
use super::snapshot::{Fact, FactSubject, Snapshot, join_values};

const PEER_CREDENTIALS: (i32, i32) = (libc::SOL_SOCKET, libc::SO_PEERCRED);

/// `struct ucred`, with IDs as seen inside the container.
type Credentials = [u32; 3];

pub(super) fn record(
    socket: &Socket<'_>,
    subject: FactSubject,
    container: &Container,
    into: &mut Snapshot,
) -> io::Result<()> {
    match credentials(socket.fd, container)? {
        Some([_, user, group]) if socket.listens => into.record(
            Row::Peers,
            subject,
            Property::ListenerCredentials,
            join_values([user, group]),
        ),
        Some(peer) => {
            into.record(Row::Peers, subject, Property::PeerCredentials, join_values(peer))
        }
        None => {}
    }
    Ok(())
}

/// Makes each restored process call `listen` again on its Unix listeners as the original user, so
/// that clients see the right peer credentials. The processes must still have all capabilities, as
/// they do in CRIU's `post-restore` hook.
pub(super) fn restore_listener_credentials(
    expected: &Snapshot,
    container: &Container,
) -> io::Result<()> {
    let listeners =
        expected.facts(Row::Peers).filter(|fact| fact.property == Property::ListenerCredentials);
    for fact in listeners {
        let [user, group] = fact.numbers::<u64, 2>()?;
        let FactSubject::Descriptor(_, fd) = fact.subject else { continue };
        // CRIU has called `listen` as root, so a listener of root has the right credentials.
        if [user, group] == [0, 0] {
            continue;
        }

        // `listen` also sets the backlog, so the original one must be passed again. The recorded
        // value is wrapped in a `Fact` only to be parsed as a number.
        let value =
            expected.value(Row::Sockets, fact.subject, Property::Backlog).unwrap_or_default();
        let backlog_fact = Fact { value, ..fact };
        let [backlog] = backlog_fact.numbers::<u64, 1>()?;

        let pid = container.pid_of(fact.subject)?;
        inject_syscalls(pid, |session| listen_as(session, user, group, fd, backlog))
            .map_err(io::Error::other)?;
    }

    Ok(())
}

/// Makes a process switch its effective IDs, call listen(2), and switch back to root.
fn listen_as(
    session: &mut InjectionSession,
    user: u64,
    group: u64,
    fd: i32,
    backlog: u64,
) -> Result<(), InjectError> {
    const UNCHANGED: u64 = u64::MAX;
    const ROOT: u64 = 0;

    session.syscall(libc::SYS_setresgid, [UNCHANGED, group, UNCHANGED, 0, 0, 0])?;
    session.syscall(libc::SYS_setresuid, [UNCHANGED, user, UNCHANGED, 0, 0, 0])?;
    session.syscall(libc::SYS_listen, [fd.cast_unsigned().into(), backlog, 0, 0, 0, 0])?;
    session.syscall(libc::SYS_setresuid, [UNCHANGED, ROOT, UNCHANGED, 0, 0, 0])?;
    session.syscall(libc::SYS_setresgid, [UNCHANGED, ROOT, UNCHANGED, 0, 0, 0])?;

    Ok(())
}

/// Makes `SO_PEERCRED` on each Unix connection return the original peer credentials.
pub(super) fn restore_peer_credentials(
    had: &Snapshot,
    container: &Container,
    cgroups: &[PathBuf],
) -> io::Result<()> {
    let mut overrides = None;
    for fact in had.facts(Row::Peers).filter(|fact| fact.property == Property::PeerCredentials) {
        let socket = container.fetch(fact.subject)?;
        let peer = fact.numbers()?;
        if credentials(socket.as_fd(), container)? != Some(peer) {
            let overrides = match &mut overrides {
                Some(installed) => installed,
                None => overrides.insert(install(cgroups)?),
            };
            overrides.set(socket.as_fd(), peer)?;
        }
    }
    Ok(())
}

/// Returns a socket's peer credentials as seen inside the container, or `None` if the socket never
/// had a peer.
fn credentials(socket: BorrowedFd<'_>, container: &Container) -> io::Result<Option<Credentials>> {
    let mut bytes = [0; size_of::<Credentials>()];
    // Detect our BPF program: it rejects a short buffer, whereas the kernel truncates the result.
    let is_ours = socket::get(socket, PEER_CREDENTIALS, &mut bytes[..1]).is_err();
    socket::get(socket, PEER_CREDENTIALS, &mut bytes)?;
    Ok(match [0, 1, 2].map(|at| u32::from_ne_bytes(bytes.as_chunks().0[at])) {
        [_, u32::MAX, _] => None,
        stored if is_ours => Some(stored),
        [pid, user, group] => Some([
            container.id_of(pid.cast_signed()),
            container.users.inside(user),
            container.groups.inside(group),
        ]),
    })
}

/// Attaches the BPF program that overrides `SO_PEERCRED` to the container's cgroup, for the
/// cgroup's lifetime.
fn install(cgroups: &[PathBuf]) -> io::Result<PeerOverrides> {
    let unified = cgroups.iter().find(|dir| dir.join("cgroup.events").exists());
    let Some(unified) = unified else {
        return Err(io::Error::other(
            "restoring Unix socket peer credentials requires cgroup v2, which is not mounted on \
             this node",
        ));
    };

    let cgroup = File::open(unified)?;
    PeerOverrides::attach(cgroup.as_fd())
}
