//! Linux facilities that several crates share. Each has exactly one wrapper, here.

pub mod bpf;
pub mod clock;
pub mod file;
pub mod mountinfo;
pub mod perf;
