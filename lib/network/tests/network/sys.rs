//! Stand-ins for the container runtime and CRIU: a network namespace owned by a user namespace, and
//! moving an established TCP connection between namespaces with `TCP_REPAIR`
//! (<https://lwn.net/Articles/495304/>).

#![expect(
    unsafe_code,
    reason = "TCP_REPAIR's socket options and unsharing in a child have no safe binding"
)]

use std::fs::File;
use std::io::{self, Read};
use std::net::{SocketAddrV4, TcpStream};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use dray_network::NetNs;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, socket};

const OFF: i32 = 0;
const ON: i32 = 1;
const RECEIVE_QUEUE: i32 = 1;
const SEND_QUEUE: i32 = 2;
const OPTION_MSS: u32 = 2;
const OPTION_WINDOW_SCALE: u32 = 3;
const OPTION_SACK: u32 = 4;
const OPTION_TIMESTAMPS: u32 = 8;

/// Starts a process in a new user namespace that owns a new network namespace.
pub(crate) fn start_in_user_namespace() -> Child {
    let mut command = Command::new("sleep");
    command.arg("60");
    let leave = || Ok(unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET)?);
    // SAFETY: unshare(2) is one system call; nothing in the child allocates or locks.
    unsafe { command.pre_exec(leave) }.spawn().unwrap()
}

/// The state needed to restore a TCP connection with empty queues in another namespace.
#[derive(Debug)]
pub(crate) struct Connection {
    local: SocketAddrV4,
    peer: SocketAddrV4,
    sent: u32,
    received: u32,
    mss: u32,
    window_scales: u32,
    timestamp: u32,
    window: [u32; 5],
}

/// Saves a connection's state and closes its socket in repair mode, so that the peer notices
/// nothing.
pub(crate) fn dump_connection(stream: TcpStream) -> Connection {
    let fd = stream.as_raw_fd();
    set(fd, libc::TCP_REPAIR, &ON);
    let sequence = |queue: i32| {
        set(fd, libc::TCP_REPAIR_QUEUE, &queue);
        get::<u32>(fd, libc::TCP_QUEUE_SEQ)
    };
    let received = sequence(RECEIVE_QUEUE);

    let sent = sequence(SEND_QUEUE);
    // Byte 6 of tcp_info holds both window scales, the peer's in its lower half.
    let scales = u32::from(get::<[u8; 8]>(fd, libc::TCP_INFO)[6]);
    Connection {
        local: crate::lab::v4(stream.local_addr().unwrap()),
        peer: crate::lab::v4(stream.peer_addr().unwrap()),
        sent,
        received,
        mss: get(fd, libc::TCP_MAXSEG),
        window_scales: (scales & 15) | (scales >> 4) << 16,
        timestamp: get(fd, libc::TCP_TIMESTAMP),
        window: get(fd, libc::TCP_REPAIR_WINDOW),
    }
}

/// Restores a connection in the calling thread's network namespace.
pub(crate) fn restore_connection(connection: &Connection) -> TcpStream {
    let fd = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
    let raw = fd.as_raw_fd();
    set(raw, libc::TCP_REPAIR, &ON);
    bind(raw, &SockaddrIn::from(connection.local)).unwrap();

    for (queue, sequence) in [(SEND_QUEUE, connection.sent), (RECEIVE_QUEUE, connection.received)] {
        set(raw, libc::TCP_REPAIR_QUEUE, &queue);
        set(raw, libc::TCP_QUEUE_SEQ, &sequence);
    }

    connect(raw, &SockaddrIn::from(connection.peer)).unwrap();
    let options = [
        [OPTION_MSS, connection.mss],
        [OPTION_WINDOW_SCALE, connection.window_scales],
        [OPTION_SACK, 0],
        [OPTION_TIMESTAMPS, 0],
    ];
    set(raw, libc::TCP_REPAIR_OPTIONS, &options);
    set(raw, libc::TCP_TIMESTAMP, &connection.timestamp);
    set(raw, libc::TCP_REPAIR_WINDOW, &connection.window);
    set(raw, libc::TCP_REPAIR, &OFF);

    TcpStream::from(fd)
}

fn set<T>(fd: i32, option: i32, value: &T) {
    let length = libc::socklen_t::try_from(size_of::<T>()).unwrap();
    // SAFETY: `value` outlives the call, and the length passed is its size.
    let done = unsafe {
        libc::setsockopt(fd, libc::IPPROTO_TCP, option, (&raw const *value).cast(), length)
    };
    assert_eq!(done, 0, "setsockopt {option}: {}", io::Error::last_os_error());
}

fn get<T: Copy>(fd: i32, option: i32) -> T {
    let mut value = std::mem::MaybeUninit::<T>::zeroed();
    let mut length = libc::socklen_t::try_from(size_of::<T>()).unwrap();
    // SAFETY: the kernel writes at most `length` bytes, which is the value's size.
    let done = unsafe {
        libc::getsockopt(fd, libc::IPPROTO_TCP, option, value.as_mut_ptr().cast(), &raw mut length)
    };
    assert_eq!(done, 0, "getsockopt {option}: {}", io::Error::last_os_error());

    // SAFETY: only used with numbers and arrays of them, for which all patterns are valid.
    unsafe { value.assume_init() }
}

/// Opens a packet socket for all protocols on a container's `eth0`.
fn packet_socket(container: &NetNs) -> OwnedFd {
    let open = || {
        let every = libc::c_int::from(u16::try_from(libc::ETH_P_ALL).unwrap().to_be());
        // SAFETY: socket(2) takes no pointers; the descriptor is new.
        let fd = unsafe {
            OwnedFd::from_raw_fd(libc::socket(
                libc::AF_PACKET,
                libc::SOCK_RAW | libc::SOCK_CLOEXEC,
                every,
            ))
        };

        // SAFETY: the structure contains only integers, for which zero is valid.
        let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
        address.sll_family = u16::try_from(libc::AF_PACKET).unwrap();
        address.sll_protocol = u16::try_from(libc::ETH_P_ALL).unwrap().to_be();
        address.sll_ifindex =
            i32::try_from(nix::net::if_::if_nametoindex("eth0").unwrap()).unwrap();

        let length = libc::socklen_t::try_from(size_of_val(&address)).unwrap();
        // SAFETY: `address` outlives the call, and the length passed is its size.
        assert_eq!(unsafe { libc::bind(fd.as_raw_fd(), (&raw const address).cast(), length) }, 0);
        fd
    };

    container.run(open).unwrap()
}

/// Sends a raw frame from a container.
pub(crate) fn send_frame(container: &NetNs, frame: &[u8]) {
    assert_eq!(nix::unistd::write(packet_socket(container), frame).unwrap(), frame.len());
}

/// Runs `send` and returns whether `frame` then arrives at the container.
pub(crate) fn arrives(container: &NetNs, frame: &[u8], send: impl FnOnce()) -> bool {
    let mut heard = File::from(packet_socket(container));
    send();
    let mut buffer = [0; 2048];
    let deadline = Instant::now() + Duration::from_millis(150);
    while let Some(left) = deadline.checked_duration_since(Instant::now()) {
        let left = PollTimeout::try_from(left).unwrap();
        if poll(&mut [PollFd::new(heard.as_fd(), PollFlags::POLLIN)], left).unwrap() == 0 {
            return false;
        }

        let length = heard.read(&mut buffer).unwrap();
        if buffer[..length].starts_with(frame) {
            return true;
        }
    }

    false
}
