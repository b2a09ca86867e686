//! Migrates process memory: dirty page tracking, the page store and the pager.

pub mod dirty;
pub mod exclude;
pub mod pager;
pub mod pages;
