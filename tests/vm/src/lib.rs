//! Tests Dray on full virtual machines: QEMU without KVM, and Debian 12 or 13 with its stock
//! kernel, cgroup v2 only and systemd, connected by an Ethernet switch in this process.
//!
//! - [`payload`] builds the installation disk, [`machine`] boots and powers off VMs, and [`guest`]
//!   runs commands in them.
//! - [`cluster`] installs Dray on three VMs as described in `docs/install.md`.
//! - [`steps::kernel`] holds the single-VM tests.
//! - [`steps`] holds the three-VM tests, including rolling upgrades (`upgrade`), power failures
//!   ([`steps::power`]) and migration between kernel versions ([`steps::cross_kernel`]).
//!
//! `image/build.sh` builds the VM images.

#![allow(clippy::missing_errors_doc, reason = "any error fails the test")]

pub mod cluster;
pub mod counter;
pub mod guest;
pub mod machine;
pub mod payload;
pub mod steps;
pub mod switch;
