//! A cgroup for the tests of programs that are attached to one.

use std::fs::{self, File};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::thread;

/// Runs `test` on a thread in a new cgroup, below this process's own, and passes it that cgroup.
pub(crate) fn in_cgroup(name: &str, test: fn(BorrowedFd<'_>)) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    let mount = mounts.lines().find(|line| line.contains(" cgroup2 ")).unwrap();
    let mount = mount.split(' ').nth(1).unwrap();
    let own = fs::read_to_string("/proc/self/cgroup").unwrap();
    let own = own.lines().find_map(|line| line.strip_prefix("0::/")).unwrap();

    let dir = Path::new(mount).join(own).join(format!("dray-test-{name}-{}", std::process::id()));
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("cgroup.type"), "threaded").unwrap();

    let run = || {
        // Zero stands for the thread that writes.
        fs::write(dir.join("cgroup.threads"), "0").unwrap();
        test(File::open(&dir).unwrap().as_fd());
    };
    let result = thread::scope(|scope| scope.spawn(run).join());

    // The thread may not have left the cgroup yet.
    while fs::remove_dir(&dir).is_err_and(|error| error.raw_os_error() == Some(libc::EBUSY)) {
        thread::yield_now();
    }
    result.unwrap();
}
