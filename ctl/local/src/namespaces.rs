//! Creates, enters and removes the network and mount namespaces of a local cluster's members.
//!
//! Each namespace has a *pin*: a bind mount that keeps it alive without a process. Network
//! namespaces are pinned where `ip netns` expects them. Node mount namespaces are pinned so that a
//! restarted agent finds its `/run` and its containers' mounts intact. Those pins are on a private
//! mount, because the kernel won't propagate a mount namespace file into another mount namespace.

use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result, anyhow};
use dray_network::NetNs;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};

use super::files::{entries, remove};
use super::layout::{BOOT_ID_FILE, Layout, Member, NETNS_DIR, Role};

/// A null argument for mount(2).
const NONE: Option<&str> = None;

/// Opens the network namespace that is bind-mounted at `pin`, creating it if needed.
pub(crate) fn ensure_netns(pin: &Path) -> Result<NetNs> {
    let _held = lock_netns_dir()?;
    if is_mount_point(pin)? {
        return Ok(NetNs::open(pin)?);
    }

    ensure_netns_dir()?;
    let namespace = NetNs::create()?;
    // A new namespace inherits this setting from the host, where Docker or podman may have enabled
    // it. A simulated machine must not be a router just because its host is one.
    namespace
        .run(|| fs::write("/proc/sys/net/ipv4/ip_forward", "0"))?
        .context("failed to disable IP forwarding")?;
    bind_namespace(&namespace, pin)?;

    Ok(namespace)
}

/// Removes bind mounts of namespaces, which destroys those namespaces that have no processes. If no
/// network namespace remains, also unmounts `/run/netns`, which is remounted on demand. Tries every
/// path and returns all failures.
pub(crate) fn remove_pins(pins: &[PathBuf]) -> Result<Vec<anyhow::Error>> {
    let _held = lock_netns_dir()?;
    let failures = pins.iter().filter_map(|pin| remove_pin(pin).err()).collect();
    if entries(Path::new(NETNS_DIR))?.is_empty() {
        unmount(Path::new(NETNS_DIR))?;
    }
    Ok(failures)
}

/// Locks `/run/netns` against changes by other local clusters, blocking until the lock is free.
fn lock_netns_dir() -> Result<Flock<File>> {
    fs::create_dir_all(NETNS_DIR).with_context(|| format!("failed to create {NETNS_DIR}"))?;
    let dir = File::open(NETNS_DIR).with_context(|| format!("failed to open {NETNS_DIR}"))?;
    let locked = Flock::lock(dir, FlockArg::LockExclusive).map_err(|(_, errno)| errno);
    locked.with_context(|| format!("failed to lock {NETNS_DIR}"))
}

fn remove_pin(pin: &Path) -> Result<()> {
    unmount(pin)?;
    remove(pin)
}

/// Creates a node's mount namespace if it has none: a copy of the caller's, with a tmpfs on `/run`.
/// Mounts in it don't propagate to the host.
pub(crate) fn ensure_mount_namespace(layout: &Layout, node: Member) -> Result<()> {
    let pin = layout.mount_pin(node);
    if is_mount_point(&pin)? {
        return Ok(());
    }

    ensure_private_mount(&layout.pins())?;
    let namespace =
        on_thread(create_mount_namespace).context("failed to create a mount namespace")?;
    bind_namespace(&namespace, &pin)
}

/// Lists the bind mounts in `/run/netns` of a local cluster's network namespaces, regardless of the
/// cluster's recorded size.
pub(crate) fn find_netns(layout: &Layout) -> Result<Vec<PathBuf>> {
    let mut pins = entries(Path::new(NETNS_DIR))?;
    pins.retain(|pin| {
        let name = pin.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| layout.owns_netns(name))
    });
    pins.sort_unstable();
    Ok(pins)
}

/// Runs `work` on a new thread inside the namespaces of one of a local cluster's simulated
/// machines. Processes that `work` spawns inherit them.
pub(crate) fn inside<T: Send>(
    layout: &Layout,
    member: Member,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    let open =
        |pin: &Path| File::open(pin).with_context(|| format!("failed to open {}", pin.display()));
    let network = open(&layout.netns(member))?;

    // Only nodes have a mount namespace of their own.
    let mounts = match member.role {
        Role::Node => Some(open(&layout.mount_pin(member))?),
        Role::Scheduler | Role::Client => None,
    };

    on_thread(move || {
        setns(&network, CloneFlags::CLONE_NEWNET)
            .with_context(|| format!("failed to enter the network namespace of {member}"))?;
        if let Some(mounts) = mounts {
            join_mounts(&mounts)
                .with_context(|| format!("failed to enter the mount namespace of {member}"))?;
        }
        work()
    })
}

/// Runs `work` on a new thread outside of all simulated machines: in the host's mount namespace
/// `mounts`, and in the network namespace of the switch.
pub(crate) fn outside<T: Send>(
    layout: &Layout,
    mounts: &File,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    on_thread(|| {
        join_mounts(mounts).context("failed to enter the host's mount namespace")?;
        let network = File::open(layout.fabric()).context("the cluster is stopped")?;
        setns(&network, CloneFlags::CLONE_NEWNET)
            .context("failed to enter the switch's network namespace")?;
        work()
    })
}

/// Thaws the volume file systems under `dir` in the mount namespace that is bind-mounted at `pin`.
/// A killed node agent may have left a volume frozen, and the kernel would then never release its
/// loop device.
pub(crate) fn thaw_volumes(pin: &Path, dir: &Path) -> Result<()> {
    if !is_mount_point(pin)? {
        return Ok(());
    }

    on_thread(|| {
        join_mounts(&File::open(pin)?)?;
        for point in mount_points()?
            .iter()
            .filter(|point| point.starts_with(dir) && point.ends_with("files"))
        {
            let _no_volume = dray_volume::thaw(point);
        }
        Ok(())
    })
    .with_context(|| format!("failed to thaw the volumes of {}", pin.display()))
}

fn join_mounts(namespace: &File) -> nix::Result<()> {
    // setns(CLONE_NEWNS) fails for a thread that shares its root and working directory with other
    // threads.
    unshare(CloneFlags::CLONE_FS)?;
    setns(namespace, CloneFlags::CLONE_NEWNS)
}

/// Moves the calling thread into a new mount namespace with its own `/run`. The mounts are slaves:
/// a node's mounts don't propagate to the host, but the host's unmounts propagate to the node.
fn create_mount_namespace() -> Result<OwnedFd> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)
        .context("failed to make / a slave mount")?;

    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), "/run", Some("tmpfs"), flags, Some("mode=0755"))
        .context("failed to mount /run")?;
    fs::write(BOOT_ID_FILE, fs::read("/proc/sys/kernel/random/uuid")?)
        .context("failed to write a boot ID")?;

    Ok(File::open("/proc/thread-self/ns/mnt")?.into())
}

/// Makes `/run/netns` a shared mount, as `ip netns add` does, so that unmounting a network
/// namespace there takes effect in all mount namespaces.
fn ensure_netns_dir() -> Result<()> {
    let dir = Path::new(NETNS_DIR);
    let share = || mount(NONE, dir, NONE, MsFlags::MS_SHARED | MsFlags::MS_REC, NONE);
    match share() {
        Err(Errno::EINVAL) => {
            mount(Some(dir), dir, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)
                .with_context(|| format!("failed to bind-mount {NETNS_DIR}"))?;
            share().with_context(|| format!("failed to make {NETNS_DIR} a shared mount"))
        }
        shared => shared.with_context(|| format!("failed to make {NETNS_DIR} a shared mount")),
    }
}

fn ensure_private_mount(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
    if !is_mount_point(dir)? {
        mount(Some(dir), dir, NONE, MsFlags::MS_BIND, NONE)
            .with_context(|| format!("failed to bind-mount {}", dir.display()))?;
    }
    mount(NONE, dir, NONE, MsFlags::MS_PRIVATE, NONE)
        .with_context(|| format!("failed to make {} a private mount", dir.display()))
}

/// Keeps an open namespace alive by bind-mounting it on the path `pin`.
fn bind_namespace(namespace: &impl AsFd, pin: &Path) -> Result<()> {
    File::create(pin).with_context(|| format!("failed to create {}", pin.display()))?;
    let source = format!("/proc/self/fd/{}", namespace.as_fd().as_raw_fd());
    mount(Some(source.as_str()), pin, NONE, MsFlags::MS_BIND, NONE)
        .with_context(|| format!("failed to bind-mount a namespace on {}", pin.display()))
}

/// Unmounts every mount stacked on a path. Succeeds if nothing is mounted there.
fn unmount(path: &Path) -> Result<()> {
    loop {
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(errno) => {
                return Err(errno).with_context(|| format!("failed to unmount {}", path.display()));
            }
        }
    }
}

/// Unmounts everything at and below a directory, deepest first.
pub(crate) fn unmount_below(dir: &Path) -> Result<()> {
    let mut points: Vec<_> =
        mount_points()?.into_iter().filter(|point| point.starts_with(dir)).collect();
    points.sort_unstable();
    for point in points.iter().rev() {
        unmount(point)?;
    }
    Ok(())
}

fn is_mount_point(path: &Path) -> Result<bool> {
    Ok(mount_points()?.iter().any(|point| point == path))
}

fn mount_points() -> Result<Vec<PathBuf>> {
    let table = fs::read_to_string("/proc/thread-self/mountinfo")
        .context("failed to read the mount table")?;
    Ok(dray_linux::mountinfo::mounts(&table).map(|mount| mount.point).collect())
}

/// Runs `work` on a temporary thread, so that it can switch namespaces without affecting the
/// caller.
fn on_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| {
        let worker =
            thread::Builder::new().spawn_scoped(scope, work).context("failed to spawn a thread")?;
        worker.join().map_err(|_| anyhow!("the namespace worker thread panicked"))?
    })
}
