//! Inspects a process that has more sockets than our `RLIMIT_NOFILE` allows. A separate binary,
//! because the test lowers that limit.
#![expect(unreachable_pub, reason = "the module is shared by several test binaries")]
#![expect(dead_code, reason = "this binary doesn't use all of that module")]

mod program;

use std::net::UdpSocket;

use dray_migration::{preflight, sockets};
use nix::sys::resource::{Resource, setrlimit};
use program::{Cgroup, TestProcess, print_line, role};

/// Not a test: the entry point when this binary runs as the process with the sockets.
#[test]
fn program() {
    if role().is_some() {
        let _sockets: Vec<_> =
            (0..200).map(|_| UdpSocket::bind("127.0.0.1:0").expect("a socket")).collect();
        print_line("ready");
        loop {
            std::thread::park();
        }
    }
}

#[test]
fn handles_more_sockets_than_descriptor_limit() {
    let program = TestProcess::start("sockets");
    let cgroup = Cgroup::make();
    cgroup.take(&program);
    setrlimit(Resource::RLIMIT_NOFILE, 64, 64).expect("a lower limit");
    assert_eq!(
        preflight::quick_inspect(program.pid(), &cgroup.0, &[]).expect("a report").counts.processes,
        1
    );
    assert_eq!(sockets::leave_repair(&cgroup.0).expect("all sockets"), 0);
}
