//! A YAML tree whose values know where they were written, so that an error can name the line. It
//! holds manifests, the requests of the REST API, and Compose files.
//!
//! Scalars stay text until a reader knows their type, so `mode: 0440` and `value: 1.10` keep their
//! spelling. [`parse`] locates each value by its [`Positions`] in one text. A reader that merges
//! several files substitutes a location type of its own.
//!
//! The text is untrusted. This crate does no I/O.

#![forbid(unsafe_code)]

mod edit;
mod node;
mod parser;
mod read;

pub use node::{Diagnostic, MergeMode, Node, Value};
pub use parser::{Position, Positions, parse, parse_with_cost};
