//! Migrates process memory: dirty page tracking, the page store (which holds the received pages on
//! the target node) and the pager (the userfaultfd handler that copies them into restored
//! processes).

pub mod dirty;
pub mod exclude;
pub mod pager;
pub mod pages;
