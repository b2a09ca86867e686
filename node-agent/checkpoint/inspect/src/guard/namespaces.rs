//! Checks that all processes get the container's namespaces, and this node's ids for it.
//!
//! The images give each namespace a number. The inventory has those of the CRIU that dumped. Where the first process has the same
//! number, it stays in the namespace of the CRIU that restores, which is the node's. The numbers of the fields are those of CRIU's
//! `inventory.proto`, `core.proto` and `userns.proto`.

use std::collections::BTreeSet;

use super::images::Images;
use super::processes::Process;
use super::{GuardError, require};
use checkpoint_criu::Shares;
use checkpoint_criu::wire::{Malformed, Message};

const INVENTORY_VERSION: u32 = 1;
const INVENTORY_IDS: u32 = 3;
const INVENTORY_NAMES_BY_ID: u32 = 4;
const INVENTORY_NETWORK_LOCK: u32 = 11;
const INVENTORY_PLUGINS: u32 = 12;

/// What the inventory must say. With other values CRIU would read other bytes or images than the guard, or start iptables.
const INVENTORY: [(u32, u32); 3] =
    [(INVENTORY_VERSION, 2), (INVENTORY_NAMES_BY_ID, 1), (INVENTORY_NETWORK_LOCK, 2)];

const PID: u32 = 5;
const NETWORK: u32 = 6;
const MOUNT: u32 = 9;
const USER: u32 = 10;
/// The cgroup namespace isn't among them: the container inherits the one that the shim has made for CRIU.
const NAMESPACES: [(u32, &str); 7] = [
    (PID, "pid"),
    (NETWORK, "network"),
    (7, "IPC"),
    (8, "UTS"),
    (MOUNT, "mount"),
    (USER, "user"),
    (12, "time"),
];

/// The maps of users and of groups.
const ID_MAPS: [u32; 2] = [1, 2];

/// Returns the number of the mount namespace.
pub(super) fn admit(
    images: &mut Images<'_>,
    shares: Option<Shares>,
    ids: &[[u32; 3]],
    processes: &[Process],
) -> Result<u32, GuardError> {
    let (first, others) = processes.split_first().ok_or(Malformed::Damaged)?;
    let (inventory, own) = (images.read("inventory")?, images.read(&format!("ids-{}", first.pid))?);
    let (inventory, own) = (inventory.first()?, own.first()?);
    check_inventory(&inventory)?;
    check_new(&own, &inventory.message(INVENTORY_IDS)?, shares)?;
    // CRIU makes a pid namespace only for process 1, and enters another one if there is an image for it.
    let shares_pids = shares == Some(Shares::Processes);
    let enters = images.has(&format!("pidns-{}", own.number(PID)?));
    require!(
        enters == shares_pids && (first.pid != 1) == shares_pids,
        "the container has the wrong pid namespace"
    );
    others.iter().try_for_each(|process| check_same(images, process, &own))?;
    admit_ids(images, own.number(USER)?, ids)?;
    Ok(own.number(MOUNT)?)
}

fn check_inventory(inventory: &Message<'_>) -> Result<(), GuardError> {
    for (field, value) in INVENTORY {
        require!(inventory.number(field)? == value, "the images were made with other options than Dray's");
    }
    let has_plugins = inventory.has(INVENTORY_PLUGINS) && !inventory.bytes(INVENTORY_PLUGINS)?.is_empty();
    require!(!has_plugins, "the images need a plugin of CRIU");
    Ok(())
}

fn check_new(own: &Message<'_>, of_criu: &Message<'_>, shares: Option<Shares>) -> Result<(), GuardError> {
    for (field, name) in NAMESPACES {
        let is_new = own.has(field) && own.number(field)? != of_criu.number(field)?;
        if field == NETWORK && shares.is_some() {
            // The shim brings the process into that network when CRIU makes the user namespace (`criu::join`).
            require!(own.has(field) && !is_new, "the container isn't in the network of its task");
        } else {
            require!(is_new, "the container has no {name} namespace of its own");
        }
    }
    Ok(())
}

fn check_same(
    images: &Images<'_>,
    Process { pid, threads }: &Process,
    own: &Message<'_>,
) -> Result<(), GuardError> {
    let name = format!("ids-{pid}");
    if threads.is_empty() && !images.has(&name) {
        return Ok(());
    }
    let image = images.read(&name)?;
    let ids = image.first()?;
    for (field, name) in NAMESPACES {
        let is_same = ids.has(field) && ids.number(field)? == own.number(field)?;
        require!(is_same, "process {pid} isn't in the container's {name} namespace");
    }
    Ok(())
}

fn admit_ids(images: &mut Images<'_>, namespace: u32, granted: &[[u32; 3]]) -> Result<(), GuardError> {
    let image = images.read(&format!("userns-{namespace}"))?;
    let maps = image.first()?;
    let found = [extents(&maps, ID_MAPS[0])?, extents(&maps, ID_MAPS[1])?];
    let is_granted = found.iter().all(|map| map.iter().eq(BTreeSet::from_iter(granted)));
    require!(is_granted, "the container has other user or group ids than this node gives to it");
    Ok(())
}

fn extents(maps: &Message<'_>, map: u32) -> Result<BTreeSet<[u32; 3]>, Malformed> {
    let numbers = |extent: Message<'_>| Ok([extent.number(1)?, extent.number(2)?, extent.number(3)?]);
    maps.messages(map).map(|extent| numbers(extent?)).collect()
}
