//! Pre-restore: builds a container's processes on a migration's target while the container still
//! runs.
//!
//! ```text
//!            Source                              Target
//! once       clocks and platform          ──►    takes over a blank init
//! rounds     layout and changed pages     ──►    forks, maps and writes the difference
//! frozen     one more round               ──►
//!            state                        ──►    opens files, drops privileges, sets registers
//! ```
//!
//! A container has two parts. Its *layout* is slow to build: processes, threads, mappings and their
//! pages. The target's *copy* follows it in rounds. Its *state* is quick to build and changes all
//! the time: open files, signals, credentials and registers. That is read once, during the freeze.
//! So a round may see any mixture of moments, and only the last one has to be exact.
//!
//! Each kind of object has a module, with a `read` for the source and a pure `restore` for the
//! target:
//!
//! - **Reading** copies the kernel's own structs, and runs no code in the container. Whatever isn't
//!   understood is [`Unsupported`], and left to CRIU.
//! - **Restoring** appends system calls to a [`script::Script`], which the copy's threads run in
//!   batches. They are inside the container's namespaces, so that a hostile source can name nothing
//!   outside. They run no instruction of the task, and die with their tracer until they are
//!   complete and frozen.

#![forbid(unsafe_code)]

mod aio;
mod budget;
mod container;
mod credentials;
mod error;
mod files;
mod mappings;
mod namespaces;
mod paths;
mod process;
mod script;
mod seccomp;
mod shared_memory;
mod signals;
mod source;
mod state;
mod system_v;
mod target;
mod threads;
mod timers;
mod tree;
mod unnamed;
mod update;
mod vdso;
mod x86_64;

pub use budget::UPDATE_BYTES_MAX;
pub use container::SourceSpec;
pub use error::{Error, Unsupported};
pub use source::{FrozenScan, Sink, Source, StoppedThreads};
pub use state::TaskState;
pub use target::{BlankInit, Target, dry_run};
pub use update::Update;
pub use vdso::vdso_image;

/// The ID of a process or thread inside its container. IDs on the host are `i32`s named `pid` or
/// `tid`.
type Id = u32;

/// A container's number in its task. The main container has the lowest.
pub type ContainerNumber = u32;

/// The device and inode number of a file on the source.
type Inode = [u64; 2];

const INIT: Id = 1;
