//! The node agent's BPF programs, and the kernel's type information (BTF).
//!
//! Each `NAME.bpf.c` is compiled by the build script, and embedded in the module `NAME`, which
//! loads it with libbpf. A struct that both sides use is declared in both files.
//!
//! The programs must pass the verifier of Linux 6.1, which `make test-vm` boots. Loading takes
//! milliseconds, so [`kernel`]'s programs are loaded before a container is frozen.

pub mod btf;
pub mod devices;
pub mod fail_closed;
pub mod kernel;
mod object;
pub mod peers;
pub mod services;
mod sys;
#[cfg(test)]
mod testing;
