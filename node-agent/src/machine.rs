//! The machine's facilities for running and migrating containers: configuration, certificates,
//! container runtime, cgroups, image store, CRIU and network. State of ongoing operations is not
//! kept here, but in the modules that perform them.

mod config;
mod criu;
mod devices;
mod equipment;
pub(crate) mod failpoint;
mod format;
mod hardware;
mod host;
mod host_users;
mod ids;
mod kernel_files;
mod limits;
mod node_info;
mod ports;
mod shares;
pub(crate) mod volume_links;

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
pub(crate) use config::{Config, Encryption, MaintenanceConfig};
pub(crate) use criu::untested_criu_warning;
pub(crate) use devices::{ANONYMOUS_MINORS, any_loop_minor, kernel_id};
use dray_image::ImageStore;
use dray_linux::error::OsContext as _;
use dray_linux::mount::is_mount_point;
use dray_migration::criu::Criu;
use dray_model::ClusterCidr;
use dray_model::address::ID_RANGE;
use dray_model::ids::InstanceId;
use dray_model::node::NodeInfo;
use dray_network::{NodeNetwork, NodeSpec};
use dray_pki::tls::Credentials;
use dray_runtime::{CgroupRoot, CgroupVersion, Runtime};
pub(crate) use equipment::Equipment;
pub(crate) use host::{HOST_READ_INTERVAL, HostFacts};
use limits::NodeLimits;
use node_info::describe_node;
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_bind, mount_change};
use serde::{Deserialize, Serialize};
pub(crate) use shares::{Shares, mounted_share, share_seen_by, watch_shares};
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinHandle;
use tracing::Span;
use volume_links::VolumeLinks;

/// Shared handle to the node's configuration, container runtime, cgroups, image store, CRIU and
/// network. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Machine(Arc<Facilities>);

#[derive(Debug)]
pub(crate) struct Facilities {
    pub(crate) config: Config,
    /// Lacks the shared paths and the host's facts, which change: see [`Machine::current_info`].
    pub(crate) about: NodeInfo,
    pub(crate) shares: watch::Sender<Shares>,
    pub(crate) host: watch::Sender<HostFacts>,
    pub(crate) limits: NodeLimits,
    pub(crate) credentials: Credentials,
    pub(crate) runtime: Runtime,
    pub(crate) cgroups: CgroupRoot,
    pub(crate) images: ImageStore,
    pub(crate) volume_links: VolumeLinks,
    /// `None` if no usable CRIU is installed, in which case tasks can't migrate to or from this
    /// node.
    pub(crate) criu: Option<Criu>,
    network: OnceCell<(NodeAddressing, NodeNetwork)>,
}

/// This node's addressing in the cluster's overlay network. The leader assigns it when the node
/// first joins, and it never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeAddressing {
    /// The cluster's address range.
    pub(crate) cidr: ClusterCidr,
    /// The node's own IP address within `cidr`.
    pub(crate) overlay_ip: Ipv4Addr,
}

impl std::ops::Deref for Machine {
    type Target = Facilities;
    fn deref(&self) -> &Facilities {
        &self.0
    }
}

impl Machine {
    /// Initializes the node's container runtime, cgroups, image store and everything else that
    /// doesn't depend on a scheduler.
    pub(crate) async fn open(config: Config) -> Result<Machine> {
        // Refuse a data directory of another format or machine before using it.
        format::ensure_supported(&config.data_dir)?;
        hardware::ensure_same_machine(&config.data_dir, "/sys".as_ref())?;
        let run_dir = config.run_dir.join("containers");
        create_dirs(&config, &run_dir)?;

        let (criu, criu_version) = criu::find(&config.data_dir).unzip();
        let cgroups = open_cgroups(&config)?;
        ids::ensure_first_id_unchanged(&config)?;
        let limits = NodeLimits::from_config(&config)?;

        // The version is empty if the node has no CRIU.
        let criu_version = criu_version.unwrap_or_default();
        let about = describe_node(&config, &limits, &criu_version, cgroup_layout(&cgroups))?;
        let host = HostFacts::read(&config, &HostFacts::default()).await?;

        let machine = Machine(Arc::new(Facilities {
            about,
            shares: watch::Sender::new(Shares::read(&config)),
            host: watch::Sender::new(host),
            credentials: Credentials::load(&config.tls)?,
            runtime: Runtime::new(config.data_dir.join("containers"), run_dir)?,
            cgroups,
            images: ImageStore::open(config.data_dir.join("images"))
                .context("failed to open the image store")?
                .with_reserve(&limits.reserve),
            limits,
            criu,
            volume_links: VolumeLinks::default(),
            network: OnceCell::default(),
            config,
        }));
        machine.reserve_device_numbers()?;

        Ok(machine)
    }

    /// Describes the node, with the shared paths and the network that it has now.
    pub(crate) fn current_info(&self) -> NodeInfo {
        let mut info = self.about.clone();
        self.shares.borrow().add_to(&mut info.capabilities);
        self.host.borrow().add_to(&mut info.capabilities);
        info
    }

    /// Sets up the node's network with the addressing assigned by the leader. Idempotent; fails if
    /// the addressing has changed.
    pub(crate) async fn join_network(&self, addressing: NodeAddressing) -> Result<()> {
        let spec = NodeSpec {
            overlay: ipnet::Ipv4Net::new(addressing.overlay_ip, addressing.cidr.prefix_len())?,
            resolver: addressing.cidr.resolver(),
            services: addressing.cidr.services().into(),
            underlay: self.config.underlay_ip,
            vni: self.config.vxlan.vni,
            port: self.config.vxlan.port,
            is_encrypted: self.config.encryption == Encryption::Wireguard,
        };

        let set_up = || async {
            ids::check_id_ranges(self.config.first_id, addressing.cidr)?;
            anyhow::Ok((addressing, NodeNetwork::ensure(spec).await?))
        };

        let (first_addressing, _) = self
            .network
            .get_or_try_init(set_up)
            .await
            .context("failed to set up the node's network")?;

        anyhow::ensure!(
            *first_addressing == addressing,
            "the cluster assigned this node a different address: restart the agent"
        );

        Ok(())
    }

    /// The combined CPU limit of all containers in millicores, if `[capacity]` is less than the
    /// machine has.
    pub(crate) fn cpu_limit_millis(&self) -> Option<u64> {
        Some(self.about.capacity.cpu_millis)
            .filter(|millis| *millis < u64::from(self.about.capabilities.cpus) * 1000)
    }

    /// The node's network. Fails until the node has joined its cluster.
    pub(crate) fn network(&self) -> Result<&NodeNetwork> {
        Ok(&self.joined()?.1)
    }

    /// The host UID and GID of root in a task's containers. It is derived from the task's IP
    /// address, so it is the same on every node.
    pub(crate) fn root_id(&self, ip: Ipv4Addr) -> Result<u32> {
        let (addressing, _) = self.joined()?;
        let base = addressing.cidr.id_base(ip).map(|base| base - ID_RANGE + self.config.first_id);
        base.context("the task's IP address is outside the cluster CIDR")
    }

    fn joined(&self) -> Result<&(NodeAddressing, NodeNetwork)> {
        self.network.get().context("this node has not joined its cluster yet")
    }

    /// Runs blocking work on tokio's blocking thread pool, passing it a clone of this [`Machine`].
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Machine) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let machine = self.clone();
        blocking(move || work(&machine)).await
    }

    /// Runs blocking work that concerns one task instance on tokio's blocking thread pool.
    pub(crate) async fn blocking_for<T: Send + 'static>(
        &self,
        id: &InstanceId,
        work: impl FnOnce(&Machine, &InstanceId) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let machine = self.clone();
        let id = id.clone();
        blocking(move || work(&machine, &id)).await
    }

    /// Runs the action that a test has configured for a [`failpoint`] on this node, if any.
    pub(crate) async fn failpoint(&self, point: &str) -> Result<()> {
        failpoint::reach(&self.config.name, point).await
    }

    /// [`Machine::failpoint`] for a blocking thread.
    pub(crate) fn failpoint_blocking(&self, point: &str) -> Result<()> {
        Handle::current().block_on(self.failpoint(point))
    }
}

fn create_dirs(config: &Config, containers_run_dir: &Path) -> Result<()> {
    searchable_dir(&config.run_dir)?;
    searchable_dir(containers_run_dir)?;
    // A restored mount must have the same flags as on the source, however `run_dir` is mounted.
    ensure_tmpfs("dray-boot-ids", &config.boot_ids_dir())?;
    private_dir(&config.data_dir.join("previous"))?;

    let volumes_dir = config.data_dir.join("volumes");
    private_dir(&volumes_dir)?;
    // An incoming container's shim already has its own mount namespace when its volumes are
    // mounted, so the mounts must propagate.
    share_mounts(&volumes_dir)
}

/// Creates the parent cgroup of all containers, and restricts its access to devices if possible.
fn open_cgroups(config: &Config) -> Result<CgroupRoot> {
    let cgroups = CgroupRoot::discover(&config.cgroup)
        .context("failed to discover the cgroup hierarchies")?;
    cgroups.ensure().context("failed to create the agent's cgroup")?;

    if let Err(error) = cgroups.cgroup().confine_devices() {
        tracing::warn!(
            "failed to restrict device access by cgroup; only the containers' mounts restrict it \
             now: {:#}",
            anyhow!(error)
        );
    }
    Ok(cgroups)
}

/// Runs blocking work on tokio's blocking thread pool, so that it doesn't stall the async workers.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    // Boxing compiles tokio's task code once per result type instead of once per caller.
    let work: Box<dyn FnOnce() -> _ + Send> = Box::new(work);
    spawn_blocking(work).await.with_context(|| "worker thread panicked")?
}

/// Starts work on tokio's blocking thread pool, in the caller's tracing span.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let span = Span::current();
    tokio::task::spawn_blocking(move || span.in_scope(work))
}

/// Creates a directory that container users can traverse but not list (mode 0711).
pub(crate) fn searchable_dir(path: &Path) -> Result<()> {
    make_dir(path, 0o711)
}

/// Creates a directory that only root can enter (mode 0700), regardless of the modes of its
/// contents.
pub(crate) fn private_dir(path: &Path) -> Result<()> {
    make_dir(path, 0o700)
}

fn make_dir(path: &Path, mode: u32) -> Result<()> {
    std::fs::create_dir_all(path).path_context("create", path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
        .path_context("set the mode of", path)?;
    Ok(())
}

/// Mounts a dedicated tmpfs named `name` at `dir`, because `run_dir` may be on disk or mounted
/// `noexec`. The `noswap` option needs Linux 6.4.
pub(crate) fn ensure_tmpfs(name: &str, dir: &Path) -> Result<()> {
    private_dir(dir)?;
    if is_mount_point(dir) {
        return Ok(());
    }

    let with = |options| mount(name, dir, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, options);
    let mounted = with(c"mode=700,noswap").or_else(|_| with(c"mode=700"));
    Ok(mounted.path_context("mount a tmpfs at", dir)?)
}

/// Makes `dir` a shared mount, so that later mounts below it propagate to mount namespaces copied
/// from this one.
fn share_mounts(dir: &Path) -> Result<()> {
    let failed = || format!("failed to make {} a shared mount", dir.display());
    if !is_mount_point(dir) {
        mount_bind(dir, dir).with_context(failed)?;
    }
    mount_change(dir, MountPropagationFlags::SHARED).with_context(failed)
}

/// The machine's cgroup layout: `v1`, `v2` or `hybrid`.
fn cgroup_layout(cgroups: &CgroupRoot) -> &'static str {
    let versions = cgroups.cgroup().hierarchies.iter().map(|hierarchy| hierarchy.version);
    let (v1, v2): (Vec<_>, Vec<_>) = versions.partition(|version| *version == CgroupVersion::V1);
    match (v1.is_empty(), v2.is_empty()) {
        (true, _) => "v2",
        (false, true) => "v1",
        (false, false) => "hybrid",
    }
}
