//! Makes, enters and removes the network and mount namespaces of members.
//!
//! Each namespace has a *pin*: a file that it is mounted on, and that keeps it alive without a process. The pins of
//! network namespaces are where `ip netns` has them. The mount namespaces of nodes have pins because an agent that is
//! started again must find its `/run` and its containers' mounts as they were. Those pins are in a private mount, because
//! the kernel doesn't propagate a mount namespace into another one.

use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result, anyhow};
use container_network::NetNs;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};

use super::files::{entries, remove};
use super::layout::{Layout, Member, NETNS_DIR, Role};

/// An argument of mount(2) without a value.
const NONE: Option<&str> = None;

/// Opens the network namespace with this pin, or makes one.
pub(crate) fn ensure_netns(pin: &Path) -> Result<NetNs> {
    let _held = lock_netns_dir()?;
    if is_mount_point(pin)? {
        return Ok(NetNs::open(pin)?);
    }
    ensure_netns_dir()?;
    let namespace = NetNs::create()?;
    bind_namespace(&namespace, pin)?;
    Ok(namespace)
}

/// Removes pins, and so the namespaces without processes. If no network namespace is left, the mount on their directory
/// is removed, too; it is made again when it is needed. If one pin can't be removed, the others are tried all the same.
/// Returns all failures.
pub(crate) fn remove_pins(pins: &[PathBuf]) -> Result<Vec<anyhow::Error>> {
    let _held = lock_netns_dir()?;
    let failures = pins.iter().filter_map(|pin| remove_pin(pin).err()).collect();
    if entries(Path::new(NETNS_DIR))?.is_empty() {
        unmount(Path::new(NETNS_DIR))?;
    }
    Ok(failures)
}

/// Waits until no other cluster changes the directory with the pins of network namespaces.
fn lock_netns_dir() -> Result<Flock<File>> {
    fs::create_dir_all(NETNS_DIR).with_context(|| format!("make {NETNS_DIR}"))?;
    let dir = File::open(NETNS_DIR).with_context(|| format!("open {NETNS_DIR}"))?;
    let locked = Flock::lock(dir, FlockArg::LockExclusive).map_err(|(_, errno)| errno);
    locked.with_context(|| format!("lock {NETNS_DIR}"))
}

fn remove_pin(pin: &Path) -> Result<()> {
    unmount(pin)?;
    remove(pin)
}

/// Makes the mount namespace of a node, if it has none: a copy of this process's, with a tmpfs on `/run`. What is mounted
/// in it doesn't appear outside.
pub(crate) fn ensure_mount_namespace(layout: &Layout, node: Member) -> Result<()> {
    let pin = layout.mount_pin(node);
    if is_mount_point(&pin)? {
        return Ok(());
    }
    ensure_private_mount(&layout.pins())?;
    let namespace = on_thread(make_mount_namespace).context("make a mount namespace")?;
    bind_namespace(&namespace, &pin)
}

/// The pins of a cluster's network namespaces that exist, whatever the cluster's size was.
pub(crate) fn find_netns(layout: &Layout) -> Result<Vec<PathBuf>> {
    let is_owned = |pin: &PathBuf| {
        pin.file_name().and_then(|name| name.to_str()).is_some_and(|name| layout.owns_netns(name))
    };
    let mut found: Vec<_> = entries(Path::new(NETNS_DIR))?.into_iter().filter(is_owned).collect();
    found.sort_unstable();
    Ok(found)
}

/// Runs `work` on a thread of its own in a member's namespaces. Processes that it starts are in them, too.
pub(crate) fn inside<T: Send>(
    layout: &Layout,
    member: Member,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    let open = |pin: &Path| File::open(pin).with_context(|| format!("open {}", pin.display()));
    let network = open(&layout.netns(member))?;
    let mounts = match member.role {
        Role::Node => Some(open(&layout.mount_pin(member))?),
        Role::Scheduler | Role::Client => None,
    };
    on_thread(move || {
        setns(&network, CloneFlags::CLONE_NEWNET).with_context(|| format!("join {member}'s network"))?;
        if let Some(mounts) = mounts {
            join_mounts(&mounts).with_context(|| format!("join {member}'s mounts"))?;
        }
        work()
    })
}

/// Thaws the volumes below `dir` in the mount namespace with this pin. An agent that was killed may have left one frozen. The
/// kernel would keep that volume's loop device for ever.
pub(crate) fn thaw_volumes(pin: &Path, dir: &Path) -> Result<()> {
    if !is_mount_point(pin)? {
        return Ok(());
    }
    on_thread(|| {
        join_mounts(&File::open(pin)?)?;
        for point in mount_points()?.iter().filter(|point| point.starts_with(dir) && point.ends_with("files"))
        {
            let _no_volume = container_volume::thaw(point);
        }
        Ok(())
    })
    .with_context(|| format!("thaw the volumes of {}", pin.display()))
}

fn join_mounts(namespace: &File) -> nix::Result<()> {
    // The kernel refuses this to a thread that shares its root and working directory with others.
    unshare(CloneFlags::CLONE_FS)?;
    setns(namespace, CloneFlags::CLONE_NEWNS)
}

/// Moves the calling thread into a new mount namespace with a `/run` of its own. The namespace's mounts are slaves: what a
/// node mounts doesn't appear on the machine, but what the machine unmounts disappears from the node, too.
fn make_mount_namespace() -> Result<OwnedFd> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE).context("make / a slave")?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), "/run", Some("tmpfs"), flags, Some("mode=0755")).context("mount /run")?;
    Ok(File::open("/proc/thread-self/ns/mnt")?.into())
}

/// Makes the directory for pins of network namespaces a shared mount, as `ip netns add` does. So a pin that is removed
/// disappears from all mount namespaces.
fn ensure_netns_dir() -> Result<()> {
    let dir = Path::new(NETNS_DIR);
    let share = || mount(NONE, dir, NONE, MsFlags::MS_SHARED | MsFlags::MS_REC, NONE);
    match share() {
        Err(Errno::EINVAL) => {
            mount(Some(dir), dir, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)
                .with_context(|| format!("bind {NETNS_DIR}"))?;
            share().with_context(|| format!("share {NETNS_DIR}"))
        }
        shared => shared.with_context(|| format!("share {NETNS_DIR}")),
    }
}

fn ensure_private_mount(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("make {}", dir.display()))?;
    if !is_mount_point(dir)? {
        mount(Some(dir), dir, NONE, MsFlags::MS_BIND, NONE)
            .with_context(|| format!("bind {}", dir.display()))?;
    }
    mount(NONE, dir, NONE, MsFlags::MS_PRIVATE, NONE)
        .with_context(|| format!("make {} private", dir.display()))
}

/// Makes a pin for an open namespace.
fn bind_namespace(namespace: &impl AsFd, pin: &Path) -> Result<()> {
    File::create(pin).with_context(|| format!("make {}", pin.display()))?;
    let source = format!("/proc/self/fd/{}", namespace.as_fd().as_raw_fd());
    mount(Some(source.as_str()), pin, NONE, MsFlags::MS_BIND, NONE)
        .with_context(|| format!("pin a namespace to {}", pin.display()))
}

/// Unmounts everything that is mounted on a path. A path where nothing is mounted is no error.
fn unmount(path: &Path) -> Result<()> {
    loop {
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(errno) => return Err(errno).with_context(|| format!("unmount {}", path.display())),
        }
    }
}

/// Unmounts everything on and below a directory. The deepest mounts come first.
pub(crate) fn unmount_below(dir: &Path) -> Result<()> {
    let mut points: Vec<_> = mount_points()?.into_iter().filter(|point| point.starts_with(dir)).collect();
    points.sort_unstable();
    points.iter().rev().try_for_each(|point| unmount(point))
}

fn is_mount_point(path: &Path) -> Result<bool> {
    Ok(mount_points()?.iter().any(|point| point == path))
}

fn mount_points() -> Result<Vec<PathBuf>> {
    let table = fs::read_to_string("/proc/thread-self/mountinfo").context("read the table of mounts")?;
    Ok(table.lines().filter_map(|line| line.split(' ').nth(4)).map(unescape).collect())
}

/// Reads a path from `mountinfo`, where the kernel writes space, tab, newline and backslash as octal numbers.
fn unescape(field: &str) -> PathBuf {
    let plain = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    plain.iter().fold(field.to_owned(), |text, (from, to)| text.replace(from, to)).into()
}

/// Runs `work` on a thread of its own, which may change its namespaces because it ends afterwards.
fn on_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| {
        let worker = thread::Builder::new().spawn_scoped(scope, work).context("start a thread")?;
        worker.join().map_err(|_| anyhow!("a thread panicked"))?
    })
}
