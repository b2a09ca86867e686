//! An instance's local resources: its shim, files, logs and volumes.
//!
//! An instance is a task at a given fencing epoch on this node (`redis-0@3`). This module only
//! locates and removes resources. Running and migrating containers is the job of `lifecycle`,
//! `send` and `receive`.

mod boot_id;
mod containers;
mod counters;
mod demand;
mod dump;
mod generation;
mod headroom;
mod io_limits;
mod logs;
mod oom_score;
mod priority;
mod registry;
mod shim;
mod trees;
mod volumes;

pub(crate) use boot_id::{ensure_boot_id_file, read_boot_id, remove_boot_id, restore_boot_id};
pub(crate) use containers::{
    ContainerName, InstanceContainer, active_containers, exit_cause, instance_of, list_containers,
    record_exit_cause, remove_container_list, write_container_list,
};
pub(crate) use counters::{Links, continue_totals, read_totals};
pub(crate) use demand::TaskDemand;
pub(crate) use dump::{criu_logs, dump_dir, dump_free_bytes, recreate_dir, remove_dump};
pub(crate) use generation::{first_generation, write_new_generation_ids};
pub(crate) use headroom::{restore_cpu_and_memory_limits, restore_cpu_limits};
pub(crate) use io_limits::{UnlimitedIo, lift_io_limits, restore_io_limits};
pub(crate) use logs::{log_dir, log_trees, previous_log_dir};
pub(crate) use oom_score::{given_oom_score, record_oom_score, update_oom_score};
pub(crate) use priority::{FreezePriority, cpu_shares, reset_priorities};
pub(crate) use registry::InstanceMap;
pub(crate) use shim::{live_container, reconnect_to_shim, runtime_id};
pub(crate) use trees::{archive_of, disk_bytes, trees, upper_dir, writable_dir, writable_layer};
pub(crate) use volumes::fill::fill_volumes;
pub(crate) use volumes::space::{allocate_copy, spare_bytes, thick_bytes};
pub(crate) use volumes::{
    LocalVolume, VolumeContents, attach_volume, close_volumes, close_volumes_except,
    complete_imports, discard, explain_mount_failure, grow_mounted_volumes, local_volume,
    lost_writes, may_warm_up, mount_used_volumes, notices_opens, open_volumes, stored_volumes,
    sweep_imports, thaw_all, volume_dir, volumes,
};
