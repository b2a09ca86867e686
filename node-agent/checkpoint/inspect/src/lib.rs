//! Checks before and after a migration: preflight, image validation and verification.

pub mod manifest;
pub mod preflight;
mod proc;
pub mod spec;
pub mod validation;
pub mod verify;
