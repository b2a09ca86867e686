//! Validates that all processes are restored into the container's namespaces, with the UID and GID
//! maps that this node assigns.
//!
//! The CRIU images give each namespace an ID, and `inventory.img` holds the IDs of the dumping
//! CRIU's own namespaces. If the container's init has the same ID as CRIU for a namespace, it stays
//! in the restoring CRIU's namespace, which is the host's. Field numbers come from CRIU's
//! `inventory.proto`, `core.proto` and `userns.proto`.

use std::collections::BTreeSet;

use dray_criu::SharedNamespaces;
use dray_criu::wire::{MalformedMessage, RawMessage};

use super::images::ImageDir;
use super::processes::DumpedProcess;
use super::{ImageValidationError, require};

const INVENTORY_VERSION: u32 = 1;
const INVENTORY_IDS: u32 = 3;
const INVENTORY_NAMES_BY_ID: u32 = 4;
const INVENTORY_NETWORK_LOCK: u32 = 11;
const INVENTORY_PLUGINS: u32 = 12;

/// Required field values in CRIU's `inventory.img`, as (field number, value). Other values would
/// make CRIU read different bytes or image files than were validated, or run iptables.
const REQUIRED_INVENTORY: [(u32, u32); 3] =
    [(INVENTORY_VERSION, 2), (INVENTORY_NAMES_BY_ID, 1), (INVENTORY_NETWORK_LOCK, 2)];

const PID: u32 = 5;
const NETWORK: u32 = 6;
const MOUNT: u32 = 9;
const USER: u32 = 10;
/// Protobuf field numbers and names of the namespaces that are validated in the CRIU images. The
/// cgroup namespace is omitted: the container inherits the one that its shim created for CRIU.
const NAMESPACES: [(u32, &str); 7] = [
    (PID, "pid"),
    (NETWORK, "network"),
    (7, "IPC"),
    (8, "UTS"),
    (MOUNT, "mount"),
    (USER, "user"),
    (12, "time"),
];

/// Protobuf field numbers of the UID map and the GID map in CRIU's `userns.proto`.
const ID_MAPS: [u32; 2] = [1, 2];

/// Validates the namespaces of all processes in the CRIU images and returns the ID of the mount
/// namespace.
pub(super) fn validate(
    images: &mut ImageDir<'_>,
    shares: Option<SharedNamespaces>,
    ids: &[[u32; 3]],
    processes: &[DumpedProcess],
) -> Result<u32, ImageValidationError> {
    let (first, others) = processes.split_first().ok_or(MalformedMessage::Corrupt)?;
    let inventory = images.read("inventory")?;
    let own = images.read(&format!("ids-{}", first.pid))?;
    let inventory = inventory.first()?;
    let own = own.first()?;
    check_inventory(&inventory)?;
    check_own_namespaces(&own, &inventory.message(INVENTORY_IDS)?, shares)?;

    // CRIU creates a PID namespace only for PID 1, and joins an existing one if there is a `pidns`
    // image for it.
    let shares_pids = shares == Some(SharedNamespaces::Processes);
    let enters = images.has(&format!("pidns-{}", own.number(PID)?));
    require!(
        enters == shares_pids && (first.pid != 1) == shares_pids,
        "the PID namespace in the CRIU images does not match the container's \
         shareProcessNamespace setting"
    );

    for process in others.iter() {
        check_same(images, process, &own)?;
    }

    check_id_maps(images, own.number(USER)?, ids)?;
    Ok(own.number(MOUNT)?)
}

fn check_inventory(inventory: &RawMessage<'_>) -> Result<(), ImageValidationError> {
    for (field, value) in REQUIRED_INVENTORY {
        require!(
            inventory.number(field)? == value,
            "the checkpoint was dumped with CRIU options that Dray does not use"
        );
    }

    let has_plugins =
        inventory.has(INVENTORY_PLUGINS) && !inventory.bytes(INVENTORY_PLUGINS)?.is_empty();
    require!(!has_plugins, "the checkpoint requires a CRIU plugin, which is unsupported");

    Ok(())
}

fn check_own_namespaces(
    own: &RawMessage<'_>,
    of_criu: &RawMessage<'_>,
    shares: Option<SharedNamespaces>,
) -> Result<(), ImageValidationError> {
    for (field, name) in NAMESPACES {
        let is_new = own.has(field) && own.number(field)? != of_criu.number(field)?;
        if field == NETWORK && shares.is_some() {
            // The shim joins the process to the task's network namespace when CRIU creates the user
            // namespace (`criu::join`).
            require!(
                own.has(field) && !is_new,
                "the container is not in its task's network namespace"
            );
        } else {
            require!(is_new, "the container has no {name} namespace of its own");
        }
    }

    Ok(())
}

fn check_same(
    images: &ImageDir<'_>,
    DumpedProcess { pid, threads }: &DumpedProcess,
    own: &RawMessage<'_>,
) -> Result<(), ImageValidationError> {
    let name = format!("ids-{pid}");
    if threads.is_empty() && !images.has(&name) {
        return Ok(());
    }

    let image = images.read(&name)?;
    let ids = image.first()?;
    for (field, name) in NAMESPACES {
        let is_same = ids.has(field) && ids.number(field)? == own.number(field)?;
        require!(is_same, "process {pid} is not in the container's {name} namespace");
    }

    Ok(())
}

fn check_id_maps(
    images: &mut ImageDir<'_>,
    namespace: u32,
    assigned: &[[u32; 3]],
) -> Result<(), ImageValidationError> {
    let image = images.read(&format!("userns-{namespace}"))?;
    let maps = image.first()?;
    let found = [extents(&maps, ID_MAPS[0])?, extents(&maps, ID_MAPS[1])?];
    let is_assigned = found.iter().all(|map| map.iter().eq(BTreeSet::from_iter(assigned)));
    require!(
        is_assigned,
        "the container's UID or GID map differs from the one assigned by this node"
    );
    Ok(())
}

fn extents(maps: &RawMessage<'_>, map: u32) -> Result<BTreeSet<[u32; 3]>, MalformedMessage> {
    let numbers =
        |extent: RawMessage<'_>| Ok([extent.number(1)?, extent.number(2)?, extent.number(3)?]);
    maps.messages(map).map(|extent| numbers(extent?)).collect()
}
