//! Dray on whole machines: in QEMU, without KVM, with Debian's own kernel (soft-dirty, nothing but
//! cgroup v2) and systemd, joined by a wire that this process switches.
//!
//! [`payload`] makes the disk that is installed from, [`machine`] boots and cuts the power, [`guest`] runs commands
//! inside, [`cluster`] is what `docs/install.md` makes of three machines. [`kernel`] is what must be true on one machine
//! alone, [`steps`] on three: they are upgraded (`upgrade`), [`power`] is taken away, [`crossing`] is to another kernel.
//! The images themselves are made by `image/build.sh`.

pub mod cluster;
pub mod counter;
pub mod guest;
pub mod machine;
pub mod payload;
pub mod steps;
pub mod wire;
