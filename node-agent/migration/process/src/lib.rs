//! Access to other processes: the cgroup freezer, ptrace, syscall injection and address ranges.

#[cfg(not(target_arch = "x86_64"))]
compile_error!(
    "the node agent supports only x86-64: dirty page tracking and syscall injection depend on its \
     ABI"
);

pub mod bounded;
pub mod checksums;
pub mod error;
pub mod freezer;
pub mod inject;
pub mod interrupted;
pub mod kernel;
pub mod locks;
pub mod maps;
pub mod name;
pub mod netlink;
pub mod ranges;
pub mod sys;
pub mod threads;
pub mod traced;
pub mod vmas;
