//! Inspects the kernel objects behind a thread's file descriptors.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::OnceLock;

use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{Mode, OFlags, open};

use super::KernelThread;
use super::memory::{Address, POINTER_BYTES, cached};

/// How many datagrams of a socket are searched. Twice the 512 that systemd sets
/// `net.unix.max_dgram_qlen` to.
const SEARCHED_DATAGRAMS_MAX: usize = 1024;
/// `TCP_LISTEN`, which Unix sockets use too.
const LISTENING: u8 = 10;

/// Compares the sequence numbers `snd_up` and `snd_una` of a `tcp_sock`, which wrap around.
#[must_use]
pub fn is_urgent_data_unacknowledged(urgent_end: u32, acknowledged: u32) -> bool {
    urgent_end.wrapping_sub(acknowledged).cast_signed() > 0
}

impl KernelThread {
    /// Counts the unread datagrams of a socket. Peeking can't: it shows an empty one only once.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or a struct can't be read. `fd` isn't checked: unless it
    /// is an open socket, the result is an error or meaningless.
    pub fn unread_datagrams(self, fd: i32) -> io::Result<u32> {
        let queue = self.socket(fd)?.member("sock", "sk_receive_queue")?;
        queue.member("sk_buff_head", "qlen")?.read_u32()
    }

    /// Returns whether one of the first unread datagrams of a socket is empty.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or a struct can't be read. `fd` isn't checked: unless it
    /// is an open socket, the result is an error or meaningless.
    pub fn has_empty_datagram(self, fd: i32) -> io::Result<bool> {
        let socket = self.socket(fd)?;
        let state = socket.member("sock", "__sk_common")?.member("sock_common", "skc_state")?;
        // A listener queues an empty buffer for each client.
        if state.read()? == [LISTENING] {
            return Ok(false);
        }

        let queue = socket.member("sock", "sk_receive_queue")?;
        let mut datagram = queue.follow("sk_buff_head", "next")?;
        for _ in 0..SEARCHED_DATAGRAMS_MAX {
            // The list is circular, and ends at its head.
            if datagram == queue {
                break;
            }
            if datagram.member("sk_buff", "len")?.read_u32()? == 0 {
                return Ok(true);
            }
            datagram = datagram.follow("sk_buff", "next")?;
        }

        Ok(false)
    }

    /// Returns whether a socket has ever been given a key for TCP-MD5 or TCP-AO.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or a struct can't be read. `fd` isn't checked: unless it
    /// is an open socket, the result is an error or meaningless.
    pub fn has_tcp_keys(self, fd: i32) -> io::Result<bool> {
        let socket = self.socket(fd)?;
        let kind = u16::from_ne_bytes(socket.member("sock", "sk_type")?.read()?);
        let protocol = u16::from_ne_bytes(socket.member("sock", "sk_protocol")?.read()?);
        if i32::from(kind) != libc::SOCK_STREAM || i32::from(protocol) != libc::IPPROTO_TCP {
            return Ok(false);
        }

        for member in ["md5sig_info", "ao_info"] {
            // A kernel that is built without the feature lacks its member.
            if let Ok(keys) = socket.member("tcp_sock", member)
                && !keys.read_pointer()?.is_null()
            {
                return Ok(true);
            }
        }

        Ok(false)
    }

    /// Returns whether a BPF program distributes packets among the sockets that share this one's
    /// port (`SO_ATTACH_REUSEPORT_CBPF` or `_EBPF`).
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or a struct can't be read. `fd` isn't checked: unless it
    /// is an open socket, the result is an error or meaningless.
    pub fn has_reuseport_program(self, fd: i32) -> io::Result<bool> {
        let group = self.socket(fd)?.follow("sock", "sk_reuseport_cb")?;
        Ok(!group.is_null() && !group.follow("sock_reuseport", "prog")?.is_null())
    }

    /// Returns whether one of the first unread messages of a Unix socket carries an eventfd that was
    /// created with `EFD_SEMAPHORE`.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or a struct can't be read. `fd` isn't checked: unless it
    /// is an open Unix socket, the result is an error or meaningless.
    pub fn has_unread_semaphore(self, fd: i32) -> io::Result<bool> {
        let queue = self.socket(fd)?.member("sock", "sk_receive_queue")?;
        let mut message = queue.follow("sk_buff_head", "next")?;
        for _ in 0..SEARCHED_DATAGRAMS_MAX {
            if message == queue {
                break;
            }
            let files = message.member("sk_buff", "cb")?.follow("unix_skb_parms", "fp")?;
            if !files.is_null() && contains_semaphore(files)? {
                return Ok(true);
            }
            message = message.follow("sk_buff", "next")?;
        }

        Ok(false)
    }

    /// Returns whether a TCP socket has urgent data that its peer hasn't acknowledged.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or a struct can't be read. `fd` isn't checked: unless it
    /// is an open TCP socket, the result is an error or meaningless.
    pub fn is_sending_urgent_data(self, fd: i32) -> io::Result<bool> {
        let socket = self.socket(fd)?;
        let urgent_end = socket.member("tcp_sock", "snd_up")?.read_u32()?;
        let acknowledged = socket.member("tcp_sock", "snd_una")?.read_u32()?;
        Ok(is_urgent_data_unacknowledged(urgent_end, acknowledged))
    }

    /// Returns whether linkat(2) can name a file that has no name: the file was created with
    /// `O_TMPFILE` and without `O_EXCL`, and has never been linked.
    ///
    /// # Errors
    /// Fails if the file's inode can't be read, or the kernel's `I_LINKABLE` flag can't be found.
    /// Finding it needs two temporary files in `/dev/shm`.
    pub fn is_linkable(self, fd: i32) -> io::Result<bool> {
        static FLAG: OnceLock<u32> = OnceLock::new();
        Ok(self.inode_state(fd)? & cached(&FLAG, linkable_flag)? != 0)
    }

    /// Returns whether an eventfd was created with `EFD_SEMAPHORE`.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or a struct can't be read. `fd` isn't checked: unless it
    /// is an open eventfd, the result is an error or meaningless.
    pub fn is_semaphore(self, fd: i32) -> io::Result<bool> {
        is_semaphore(self.file(fd)?)
    }

    /// Returns whether any process has a read or write with `O_DIRECT` in flight on a file.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or a struct can't be read.
    pub fn has_direct_io(self, fd: i32) -> io::Result<bool> {
        Ok(self.inode(fd)?.member("inode", "i_dio_count")?.read_u32()? != 0)
    }

    /// Identifies the open file description behind a descriptor, for as long as it is open. The
    /// value must not leave this machine.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or a struct can't be read.
    pub fn file_address(self, fd: i32) -> io::Result<u64> {
        Ok(self.file(fd)?.0)
    }

    fn inode_state(self, fd: i32) -> io::Result<u32> {
        self.inode(fd)?.member("inode", "i_state")?.read_u32()
    }

    fn inode(self, fd: i32) -> io::Result<Address> {
        self.file(fd)?.follow("file", "f_inode")
    }

    fn socket(self, fd: i32) -> io::Result<Address> {
        self.file(fd)?.follow("file", "private_data")?.follow("socket", "sk")
    }

    /// Returns the `struct file` of an open descriptor.
    fn file(self, fd: i32) -> io::Result<Address> {
        let table = self.task.follow("task_struct", "files")?.follow("files_struct", "fdt")?;
        table
            .follow("fdtable", "fd")?
            .plus(u64::from(fd.cast_unsigned()) * POINTER_BYTES)
            .read_pointer()
    }
}

/// Searches a `struct scm_fp_list`.
fn contains_semaphore(files: Address) -> io::Result<bool> {
    static OPERATIONS: OnceLock<Address> = OnceLock::new();
    let of_eventfd = *cached(&OPERATIONS, eventfd_operations)?;

    // A message has at most 253 files (`SCM_MAX_FD`).
    let [count] = files.member("scm_fp_list", "count")?.read()?;
    for index in 0..u64::from(count) {
        let file = files.member("scm_fp_list", "fp")?.plus(index * POINTER_BYTES).read_pointer()?;
        if file.follow("file", "f_op")? == of_eventfd && is_semaphore(file)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Takes the `struct file` of an eventfd.
fn is_semaphore(file: Address) -> io::Result<bool> {
    let flags = file.follow("file", "private_data")?.member("eventfd_ctx", "flags")?.read_u32()?;
    Ok(flags & libc::EFD_SEMAPHORE.cast_unsigned() != 0)
}

/// Finds the `f_op` that all eventfds share.
fn eventfd_operations() -> io::Result<Address> {
    let sample = eventfd(0, EventfdFlags::CLOEXEC)?;
    let own = KernelThread::get(std::process::id().cast_signed())?;
    own.file(sample.as_raw_fd())?.follow("file", "f_op")
}

/// Finds `I_LINKABLE`, whose value depends on the kernel's version, by comparing two new files.
fn linkable_flag() -> io::Result<u32> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let linkable = open("/dev/shm", flags, Mode::empty())?;
    let unlinkable = open("/dev/shm", flags | OFlags::EXCL, Mode::empty())?;

    let own = KernelThread::get(std::process::id().cast_signed())?;
    let flag = own.inode_state(linkable.as_raw_fd())? & !own.inode_state(unlinkable.as_raw_fd())?;
    if !flag.is_power_of_two() {
        return Err(io::Error::other("unsupported kernel: failed to find its I_LINKABLE flag"));
    }

    Ok(flag)
}
