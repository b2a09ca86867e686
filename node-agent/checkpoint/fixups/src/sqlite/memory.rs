//! Reads and writes 64-bit words of another process.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::unix::fs::FileExt;

use nix::sys::uio::{RemoteIoVec, process_vm_readv, process_vm_writev};
use nix::unistd::Pid;

use checkpoint_process::ranges::PAGE;

#[derive(Debug, Clone, Copy)]
pub(super) struct ProcessMemory(Pid);

impl ProcessMemory {
    pub(super) fn of(pid: i32) -> Self {
        Self(Pid::from_raw(pid))
    }

    /// Reads up to `bytes`, and stops at the first page that isn't readable.
    pub(super) fn read(self, address: u64, bytes: u64) -> Vec<u64> {
        let mut words = vec![[0; 8]; usize::try_from(bytes / 8).unwrap_or(0)];
        let buffer = words.as_flattened_mut();
        let remote = remote(address, buffer.len());
        // process_vm_readv(2) ends copy-on-write sharing, but only it waits for the target's pager.
        let read = match File::open(format!("/proc/{}/mem", self.0))
            .and_then(|file| file.read_at(buffer, address))
        {
            Ok(read) if read == buffer.len() || read >= PAGE => read,
            Ok(_) | Err(_) => process_vm_readv(self.0, &mut [IoSliceMut::new(buffer)], &remote).unwrap_or(0),
        };
        words.truncate(read / 8);
        words.into_iter().map(u64::from_ne_bytes).collect()
    }

    pub(super) fn words<const N: usize>(self, address: u64) -> io::Result<[u64; N]> {
        self.read(address, 8 * N as u64).try_into().map_err(|_| io::Error::from_raw_os_error(libc::EFAULT))
    }

    pub(super) fn write(self, address: u64, words: [u64; 2]) -> io::Result<()> {
        let words = words.map(u64::to_ne_bytes);
        let bytes = words.as_flattened();
        let written = process_vm_writev(self.0, &[IoSlice::new(bytes)], &remote(address, bytes.len()))?;
        if written == bytes.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
    }
}

fn remote(address: u64, len: usize) -> [RemoteIoVec; 1] {
    [RemoteIoVec { base: usize::try_from(address).unwrap_or(0), len }]
}
