//! Overrides the peer credentials (`SO_PEERCRED`, unix(7)) of chosen sockets.
//!
//! On those sockets, `SO_PEERGROUPS` fails. So does `SO_PEERCRED` with a buffer that is too short,
//! which tells such a socket from others. The kernel runs no BPF program for `SO_PEERPIDFD`.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use libbpf_rs::{MapCore, MapFlags, MapHandle, ProgramAttachType};

use crate::object::{Object, encode};
use crate::sys;

const ELF: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/peers.bpf.o"));

/// The overridden peer credentials of one cgroup's sockets.
pub struct PeerOverrides(MapHandle);

impl PeerOverrides {
    /// Intercepts getsockopt(2) on the sockets of a cgroup v2, for the lifetime of the cgroup.
    ///
    /// # Errors
    /// Fails if the kernel rejects the program or the cgroup.
    pub fn attach(cgroup: BorrowedFd<'_>) -> io::Result<Self> {
        let object = Object::load("peers", ELF, &[])?;
        let program = object.program("override_peer")?;

        let hook = ProgramAttachType::CgroupGetsockopt;
        sys::attach_to_cgroup(program.as_fd(), cgroup, hook, libbpf_sys::BPF_F_ALLOW_MULTI)?;
        object.map("overrides").map(Self)
    }

    /// Sets the PID, UID and GID of a socket's peer, for the lifetime of the socket.
    ///
    /// # Errors
    /// Fails if `socket` isn't a socket, or the kernel has no memory.
    pub fn set(&self, socket: BorrowedFd<'_>, credentials: [u32; 3]) -> io::Result<()> {
        let key = socket.as_raw_fd().to_ne_bytes();
        self.0.update(&key, &encode(&credentials), MapFlags::ANY).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use nix::sys::socket::{getsockopt, sockopt};

    use super::*;
    use crate::testing::in_cgroup;

    #[expect(unsafe_code, reason = "nix has neither SO_PEERGROUPS nor short buffers")]
    fn has_answer(socket: &UnixStream, option: i32, mut length: u32) -> bool {
        let mut buffer = vec![0_u8; length as usize];
        let fd = socket.as_raw_fd();
        let value = buffer.as_mut_ptr().cast();

        // SAFETY: the kernel writes at most `length` bytes, which is the size of the buffer.
        unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, option, value, &raw mut length) == 0 }
    }

    #[test]
    fn overrides_only_the_peer_of_chosen_sockets() {
        in_cgroup("peers", |cgroup| {
            let (chosen, other) = UnixStream::pair().unwrap();
            PeerOverrides::attach(cgroup).unwrap().set(chosen.as_fd(), [7, 8, 9]).unwrap();

            let peer = getsockopt(&chosen, sockopt::PeerCredentials).unwrap();
            assert_eq!((peer.pid(), peer.uid(), peer.gid()), (7, 8, 9));
            assert!(!has_answer(&chosen, libc::SO_PEERGROUPS, 1024));
            assert!(!has_answer(&chosen, libc::SO_PEERCRED, 1));
            assert!(getsockopt(&chosen, sockopt::RcvBuf).unwrap() > 0);

            let peer = getsockopt(&other, sockopt::PeerCredentials).unwrap();
            assert_eq!(peer.pid().cast_unsigned(), std::process::id());
            assert!(has_answer(&other, libc::SO_PEERGROUPS, 1024));
            assert!(has_answer(&other, libc::SO_PEERCRED, 1));
        });
    }
}
