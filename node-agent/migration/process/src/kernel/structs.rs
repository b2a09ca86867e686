//! Copies whole structs out of the kernel, with one system call each.

use std::io::{self, ErrorKind};
use std::sync::OnceLock;

use dray_bpf::btf::{Depth, Layout, Layouts, Member, read_layouts};

use super::memory::{cached, read_kernel};

/// The structs that can be read. The whole BTF would take megabytes of memory.
const STRUCTS: &str = "\
    bpf_prog cred dentry epitem eventfd_ctx eventpoll fdtable file file_lock_context files_struct \
    fs_struct fsnotify_group fsnotify_mark_connector group_info hrtimer_clock_base inet_sock inode \
    inotify_inode_mark ip_options_rcu ipc_namespace ipv6_pinfo k_itimer kioctx kioctx_table \
    mm_struct nsproxy pid seccomp_filter sighand_struct signal_struct sigqueue sk_buff sock \
    sock_fprog_kern sock_reuseport socket super_block task_exec_state task_struct tcp_sock \
    timerfd_ctx unix_address unix_sock uts_namespace";

/// A copy of one of the kernel's structs. Members are named as in C, such as `pending.signal`. One
/// that this kernel lacks causes [`ErrorKind::Unsupported`].
pub struct KernelStruct {
    layout: &'static Layout,
    address: u64,
    bytes: Vec<u8>,
}

impl KernelStruct {
    /// Parses the kernel's BTF, which is too slow for a freeze. The first read reports a failure.
    pub fn prepare() {
        let _ = layout("task_struct");
    }

    /// Copies the `struct name` at a kernel address.
    ///
    /// # Errors
    /// Fails with `Unsupported` if `name` isn't in `STRUCTS` or in the kernel's BTF. Also fails if
    /// the memory can't be read.
    pub fn read(name: &str, address: u64) -> io::Result<Self> {
        let layout = layout(name)?;
        Ok(Self { layout, address, bytes: read_kernel(address, layout.bytes)? })
    }

    /// Reads the struct whose member `path` is at `address`, like the kernel's `container_of`.
    ///
    /// # Errors
    /// Fails with `Unsupported` if the struct or the member is unknown. Also fails if the memory
    /// can't be read.
    pub fn read_around(name: &str, path: &str, address: u64) -> io::Result<Self> {
        let offset = member(layout(name)?, path)?.offset_bits as u64 / 8;
        Self::read(name, address.wrapping_sub(offset))
    }

    /// Identifies the struct for as long as it exists. The address must not leave this machine.
    pub fn address(&self) -> u64 {
        self.address
    }

    /// Whether the struct has this member in the running kernel, whatever its value.
    pub fn has_member(&self, path: &str) -> bool {
        self.layout.members.contains_key(path)
    }

    /// Returns the kernel address of a member in the original struct.
    ///
    /// # Errors
    /// Fails with `Unsupported` if this kernel lacks the member.
    pub fn address_of(&self, path: &str) -> io::Result<u64> {
        Ok(self.address + member(self.layout, path)?.offset_bits as u64 / 8)
    }

    /// Returns the raw bytes of a member of any size, such as an array.
    ///
    /// # Errors
    /// Fails with `Unsupported` if this kernel lacks the member.
    pub fn bytes(&self, path: &str) -> io::Result<&[u8]> {
        let Member { offset_bits, bits } = member(self.layout, path)?;
        Ok(&self.bytes[offset_bits / 8..(offset_bits + bits).div_ceil(8)])
    }

    /// Returns an unsigned integer, a bit field or a pointer.
    ///
    /// # Errors
    /// Fails with `Unsupported` if the member is missing, empty or wider than 64 bits. Also fails
    /// if its value doesn't fit in `T`.
    pub fn get<T: TryFrom<u64>>(&self, path: &str) -> io::Result<T> {
        let Member { offset_bits, bits } = member(self.layout, path)?;
        if !(1..=64).contains(&bits) {
            return Err(lacks(self.layout.name, path));
        }

        let bytes = &self.bytes[offset_bits / 8..(offset_bits + bits).div_ceil(8)];
        let word = bytes.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte));
        let value = (word >> (offset_bits % 8)) & (u64::MAX >> (64 - bits));
        T::try_from(value)
            .map_err(|_| io::Error::other(format!("{}.{path} is out of range", self.layout.name)))
    }

    /// Returns whether a member isn't zero.
    ///
    /// # Errors
    /// Fails with `Unsupported` if the member is missing, empty or wider than 64 bits.
    pub fn is_set(&self, path: &str) -> io::Result<bool> {
        Ok(self.get::<u64>(path)? != 0)
    }

    /// Reads the struct that a member points to.
    ///
    /// # Errors
    /// Fails with `Unsupported` if the member or the struct is unknown. Also fails if the pointer
    /// is null or its target can't be read.
    pub fn follow(&self, path: &str, name: &str) -> io::Result<Self> {
        Self::read(name, self.get(path)?)
    }

    /// Reads the entries of a `list_head` or an `hlist_head`: structs `name` that are linked by
    /// `link`.
    ///
    /// # Errors
    /// Fails with `Unsupported` if a member or the struct is unknown. Also fails if an entry can't
    /// be read, or the list has more than 32,768 entries.
    pub fn list(&self, head: &str, name: &str, link: &str) -> io::Result<Vec<Self>> {
        /// Ends the walk of a list that changes meanwhile. An ordinary task's lists are far
        /// shorter.
        const ENTRIES_MAX: usize = 1 << 15;

        let end = self.address_of(head)?;

        let mut entries = Vec::new();
        let mut next: u64 = self.get(&format!("{head}.next")).or_else(|_| self.get(head))?;
        while next != end && next != 0 {
            if entries.len() == ENTRIES_MAX {
                return Err(io::Error::other(format!("{}.{head} is too long", self.layout.name)));
            }
            let entry = Self::read_around(name, link, next)?;
            next = entry.get(&format!("{link}.next"))?;
            entries.push(entry);
        }
        Ok(entries)
    }
}

fn layout(name: &str) -> io::Result<&'static Layout> {
    static LAYOUTS: OnceLock<Layouts> = OnceLock::new();

    let layouts = cached(&LAYOUTS, load_layouts).map_err(|cause| {
        io::Error::new(ErrorKind::Unsupported, format!("failed to read the kernel's BTF: {cause}"))
    })?;
    layouts.get(name).ok_or_else(|| lacks(name, "*"))
}

fn load_layouts() -> io::Result<Layouts> {
    let names: Vec<_> = STRUCTS.split_ascii_whitespace().collect();
    read_layouts(&names, Depth::Nested)
}

fn member(layout: &Layout, path: &str) -> io::Result<Member> {
    layout.members.get(path).copied().ok_or_else(|| lacks(layout.name, path))
}

fn lacks(name: &str, path: &str) -> io::Error {
    io::Error::new(
        ErrorKind::Unsupported,
        format!("unsupported kernel: its BTF lacks {name}.{path}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::KernelThread;

    #[test]
    fn members_agree_with_system_calls() {
        nix::sys::prctl::set_name(c"structs").unwrap();
        nix::sys::prctl::set_timerslack(12345).unwrap();
        let task = KernelThread::get(nix::unistd::gettid().as_raw()).unwrap().read().unwrap();

        assert!(task.bytes("comm").unwrap().starts_with(b"structs\0"));
        assert_eq!(task.get::<u64>("timer_slack_ns").unwrap(), 12345);
        assert!(task.list("pending.list", "sigqueue", "list").unwrap().is_empty());
        assert_eq!(task.is_set("nonsense").unwrap_err().kind(), ErrorKind::Unsupported);
        assert!(read_kernel(8, 8).is_err());
    }

    #[test]
    fn reads_of_every_length_agree() {
        let task = KernelThread::get(nix::unistd::gettid().as_raw()).unwrap().read().unwrap();
        let constants: u64 = task
            .follow("mm", "mm_struct")
            .unwrap()
            .follow("exe_file", "file")
            .unwrap()
            .get("f_op")
            .unwrap();
        let bytewise: Vec<u8> =
            (0..5000).flat_map(|at| read_kernel(constants + at, 1).unwrap()).collect();

        for length in 0..bytewise.len() {
            assert_eq!(read_kernel(constants, length).unwrap(), bytewise[..length]);
        }
    }
}
