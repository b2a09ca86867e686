//! Inspects the kernel objects behind a thread's file descriptors.

use std::io;

use super::KernelThread;
use super::memory::{Address, POINTER_BYTES};

/// How many datagrams of a socket are searched for an empty one.
const SEARCHED_DATAGRAMS_MAX: usize = 1024;
/// `TCP_LISTEN`, which Unix sockets use too.
const LISTENING: u8 = 10;

impl KernelThread {
    /// Counts the unread datagrams of a socket. Peeking can't: it shows an empty one only once.
    pub fn unread_datagrams(self, fd: i32) -> io::Result<u32> {
        let queue = self.socket(fd)?.member("sock", "sk_receive_queue")?;
        queue.member("sk_buff_head", "qlen")?.read_u32()
    }

    /// Returns whether one of the first unread datagrams of a socket is empty.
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

    fn socket(self, fd: i32) -> io::Result<Address> {
        self.file(fd)?.follow("file", "private_data")?.follow("socket", "sk")
    }

    /// Returns the `struct file` of an open descriptor.
    fn file(self, fd: i32) -> io::Result<Address> {
        let table = self.task.follow("task_struct", "files")?.follow("files_struct", "fdt")?;
        table.follow("fdtable", "fd")?.plus(u64::from(fd.cast_unsigned()) * POINTER_BYTES).read_pointer()
    }
}
