//! Streaming calls that several commands share.

pub(crate) mod container;
pub(crate) mod forward;
pub(crate) mod upload;
