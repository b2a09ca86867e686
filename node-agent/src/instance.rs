//! An instance's local resources: its shim, files, logs and volumes.
//!
//! An instance is a task at a given epoch on this node (`redis-0@3`). This module only locates and removes
//! resources. Running and migrating containers is the job of `life`, `send` and `receive`.

mod dump;
mod generation;
mod io_limits;
mod logs;
mod members;
mod priority;
mod registry;
mod shim;
mod trees;
mod volumes;
mod written;

pub(crate) use dump::{criu_logs, dump_dir, dump_room, forget_dump, fresh_dir};
pub(crate) use generation::{first_generation, next_generation};
pub(crate) use io_limits::{UnlimitedIo, lift_io_limits, restore_io_limits};
pub(crate) use logs::{log_dir, log_trees, previous_log_dir};
pub(crate) use members::{
    ContainerName, Member, active, cause, forget_members, instance_of, members, note_cause, note_members,
};
pub(crate) use priority::{FreezePriority, cpu_shares, reset_priorities};
pub(crate) use registry::Registry;
pub(crate) use shim::{find, live, runtime_id};
pub(crate) use trees::{disk_bytes, trees, upper_dir};
pub(crate) use volumes::fill::fill_volumes;
pub(crate) use volumes::{
    Contents, Home, close_volumes, copy_dir, discard, grow_in_use, home as volume_home, open_volumes,
    remove_file, stored_volumes, sweep_imports, thaw_all, volumes,
};
pub(crate) use written::{Demand, written_bytes};
