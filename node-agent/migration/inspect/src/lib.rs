//! Checks around a migration: preflight checks of the running container, validation of the CRIU
//! images, and verification of the restored processes.

mod directory;
mod eventfd;
pub mod manifest;
pub mod preflight;
mod proc;
pub mod spec;
pub mod validation;
pub mod verify;
