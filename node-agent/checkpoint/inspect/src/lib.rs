//! Checks before and after a migration: preflight, image validation and verification.

pub mod manifest;
pub mod preflight;
pub mod spec;
pub mod validation;
pub mod verify;
