//! Validates that all processes are restored into the container's namespaces, with the UID and GID
//! maps that this node assigns.
//!
//! The CRIU images give each namespace an ID, and `inventory.img` holds the IDs of the dumping
//! CRIU's own namespaces. If the container's init has the same ID as CRIU for a namespace, it stays
//! in the restoring CRIU's namespace, which is the host's.

use std::collections::BTreeSet;
use std::fmt;

use dray_criu::SharedNamespaces;
use dray_criu::messages::{IdExtent, Inventory, NamespaceIds, UserNamespace};
use dray_criu::wire::MalformedMessage;

use super::images::ImageDir;
use super::processes::DumpedProcess;
use super::{ImageValidationError, require};

/// The only version of CRIU's image format that validation can read.
const IMAGE_VERSION: u32 = 2;
/// CRIU's code for not locking the network.
const NETWORK_LOCK_SKIP: u32 = 2;

/// The namespaces that are validated in the CRIU images. The cgroup namespace is omitted: the
/// container inherits the one that its shim created for CRIU.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Namespace {
    Pid,
    Network,
    Ipc,
    Uts,
    Mount,
    User,
    Time,
}

impl Namespace {
    const ALL: [Self; 7] =
        [Self::Pid, Self::Network, Self::Ipc, Self::Uts, Self::Mount, Self::User, Self::Time];

    fn id(self, ids: &NamespaceIds<'_>) -> Result<Option<u32>, MalformedMessage> {
        match self {
            Self::Pid => ids.pid(),
            Self::Network => ids.network(),
            Self::Ipc => ids.ipc(),
            Self::Uts => ids.uts(),
            Self::Mount => ids.mount(),
            Self::User => ids.user(),
            Self::Time => ids.time(),
        }
    }

    fn required_id(self, ids: &NamespaceIds<'_>) -> Result<u32, MalformedMessage> {
        self.id(ids)?.ok_or(MalformedMessage::Incomplete)
    }
}

impl fmt::Display for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pid => "pid",
            Self::Network => "network",
            Self::Ipc => "IPC",
            Self::Uts => "UTS",
            Self::Mount => "mount",
            Self::User => "user",
            Self::Time => "time",
        })
    }
}

/// Validates the namespaces of all processes in the CRIU images and returns the ID of the mount
/// namespace. `shares` is what the container shares with its task's main container, and
/// `assigned_id_map` the UID and GID map that this node gives it.
pub(super) fn validate(
    images: &mut ImageDir<'_>,
    shares: Option<SharedNamespaces>,
    assigned_id_map: &[[u32; 3]],
    processes: &[DumpedProcess],
) -> Result<u32, ImageValidationError> {
    let (init, other_processes) = processes.split_first().ok_or(MalformedMessage::Corrupt)?;
    let inventory_image = images.read("inventory")?;
    let init_ids_image = images.read(&format!("ids-{}", init.pid))?;
    let inventory: Inventory<'_> = inventory_image.first()?;
    let init_ids: NamespaceIds<'_> = init_ids_image.first()?;

    check_inventory(&inventory)?;
    check_own_namespaces(&init_ids, &inventory.criu_namespaces()?, shares)?;
    check_pid_namespace(images, init, &init_ids, shares)?;
    for process in other_processes {
        check_in_init_namespaces(images, process, &init_ids)?;
    }
    check_id_maps(images, Namespace::User.required_id(&init_ids)?, assigned_id_map)?;

    Ok(Namespace::Mount.required_id(&init_ids)?)
}

fn check_inventory(inventory: &Inventory<'_>) -> Result<(), ImageValidationError> {
    // Other values would make CRIU read different bytes or image files than were validated, or run
    // iptables.
    let has_our_options = inventory.version()? == IMAGE_VERSION
        && inventory.names_images_by_id()? == 1
        && inventory.network_lock()? == NETWORK_LOCK_SKIP;
    require!(has_our_options, "the checkpoint was dumped with CRIU options that Dray does not use");

    let has_plugins = inventory.plugins()?.is_some_and(|plugins| !plugins.is_empty());
    require!(!has_plugins, "the checkpoint requires a CRIU plugin, which is unsupported");

    Ok(())
}

/// Requires that each namespace of the container's init differs from CRIU's, so that the restore
/// creates a new one. The exception is a network namespace shared with the task's main container.
fn check_own_namespaces(
    init_ids: &NamespaceIds<'_>,
    criu_ids: &NamespaceIds<'_>,
    shares: Option<SharedNamespaces>,
) -> Result<(), ImageValidationError> {
    for namespace in Namespace::ALL {
        let id = namespace.id(init_ids)?;
        // CRIU reads a missing ID as zero.
        let criu_id = namespace.id(criu_ids)?.unwrap_or(0);
        if namespace == Namespace::Network && shares.is_some() {
            // CRIU must not create a network namespace here, so the IDs must be equal. The process
            // doesn't stay in the host's namespace: the shim joins it to the task's when CRIU
            // creates the user namespace (`criu::join`).
            require!(id == Some(criu_id), "the container is not in its task's network namespace");
        } else {
            let is_new = id.is_some_and(|id| id != criu_id);
            require!(is_new, "the container has no {namespace} namespace of its own");
        }
    }

    Ok(())
}

/// Requires that CRIU joins the task's PID namespace if the container shares it, and otherwise
/// creates a new one.
fn check_pid_namespace(
    images: &ImageDir<'_>,
    init: &DumpedProcess,
    init_ids: &NamespaceIds<'_>,
    shares: Option<SharedNamespaces>,
) -> Result<(), ImageValidationError> {
    // CRIU creates a PID namespace only for PID 1, and joins an existing one if there is a `pidns`
    // image for it.
    let creates_new = init.pid == 1;
    let joins_existing = images.has(&format!("pidns-{}", Namespace::Pid.required_id(init_ids)?));

    let matches_setting = if shares == Some(SharedNamespaces::Processes) {
        joins_existing && !creates_new
    } else {
        creates_new && !joins_existing
    };
    require!(
        matches_setting,
        "the PID namespace in the CRIU images does not match the container's \
         shareProcessNamespace setting"
    );

    Ok(())
}

fn check_in_init_namespaces(
    images: &ImageDir<'_>,
    DumpedProcess { pid, threads }: &DumpedProcess,
    own: &NamespaceIds<'_>,
) -> Result<(), ImageValidationError> {
    let name = format!("ids-{pid}");
    if threads.is_empty() && !images.has(&name) {
        return Ok(());
    }

    let image = images.read(&name)?;
    let ids = image.first()?;
    for namespace in Namespace::ALL {
        let is_same = namespace.id(&ids)? == Some(namespace.required_id(own)?);
        require!(is_same, "process {pid} is not in the container's {namespace} namespace");
    }

    Ok(())
}

fn check_id_maps(
    images: &mut ImageDir<'_>,
    namespace: u32,
    assigned: &[[u32; 3]],
) -> Result<(), ImageValidationError> {
    let image = images.read(&format!("userns-{namespace}"))?;
    let maps: UserNamespace<'_> = image.first()?;
    let found = [extents(maps.uid_map())?, extents(maps.gid_map())?];
    let is_assigned = found.iter().all(|map| map.iter().eq(BTreeSet::from_iter(assigned)));
    require!(
        is_assigned,
        "the container's UID or GID map differs from the one assigned by this node"
    );
    Ok(())
}

fn extents<'a>(
    map: impl Iterator<Item = Result<IdExtent<'a>, MalformedMessage>>,
) -> Result<BTreeSet<[u32; 3]>, MalformedMessage> {
    let mut extents = BTreeSet::new();
    for extent in map {
        let extent = extent?;
        extents.insert([extent.first()?, extent.first_on_host()?, extent.count()?]);
    }
    Ok(extents)
}
