//! What this machine has for running and moving containers: configuration, certificates, the container runtime,
//! cgroups, images, CRIU and the network. Nothing of what is going on is kept here: that belongs to the part of the
//! agent that does it.

mod about;
mod bounds;
mod config;
mod criu;
mod format;
mod ids;
mod ports;

pub(crate) use config::{Config, Encryption};

use about::about;
use anyhow::{Context as _, Result, anyhow};
use bounds::Bounds;
use container_checkpoint::criu::Criu;
use container_image::ImageStore;
use container_network::{NodeNetwork, NodeSpec, ensure_encryption, overlay_mtu};
use container_runtime::{CgroupRoot, Runtime, Version};
use dray_model::ClusterCidr;
use dray_model::address::ID_RANGE;
use dray_model::node::About;
use dray_proto::tls::{Credentials, Files};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The machine's facilities. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Machine(Arc<Facilities>);

#[derive(Debug)]
pub(crate) struct Facilities {
    pub(crate) config: Config,
    pub(crate) about: About,
    pub(crate) bounds: Bounds,
    pub(crate) credentials: Credentials,
    pub(crate) runtime: Runtime,
    pub(crate) cgroups: CgroupRoot,
    pub(crate) images: ImageStore,
    /// Missing if no CRIU works here: then nothing can move to or from this machine.
    pub(crate) criu: Option<Criu>,
    network: OnceCell<(Place, NodeNetwork)>,
}

/// This node's place in the cluster's network. The leader gives it when the node joins for the first time; it never
/// changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    /// The cluster's address range.
    pub(crate) cidr: ClusterCidr,
    /// The node's own address in it.
    pub(crate) overlay_ip: Ipv4Addr,
}

impl std::ops::Deref for Machine {
    type Target = Facilities;
    fn deref(&self) -> &Facilities {
        &self.0
    }
}

impl Machine {
    /// Opens everything that needs no scheduler.
    pub(crate) async fn open(config: Config) -> Result<Machine> {
        format::ensure_supported(&config.data_dir)?;
        let dir = |name: &str| config.data_dir.join(name);
        let run_dir = config.run_dir.join("containers");
        searchable_dir(&config.run_dir)?;
        searchable_dir(&run_dir)?;
        private_dir(&dir("previous"))?;
        private_dir(&dir("volumes"))?;
        // The shim of a container that is to arrive has mounts of its own by the time when its volumes are mounted.
        share_mounts(&dir("volumes"))?;
        let (criu, version) = criu::find(&config.allow_untested_criu).unzip();
        let cgroups = CgroupRoot::discover(&config.cgroup).context("find the cgroups")?;
        cgroups.ensure().context("make the agent's cgroup")?;
        if let Err(error) = cgroups.cgroup().confine_devices() {
            tracing::warn!(
                "keep containers from devices by a cgroup; now only their mounts do that: {:#}",
                anyhow!(error)
            );
        }
        ids::ensure_unchanged(&config)?;
        let bounds = Bounds::of(&config)?;
        let files =
            Files { ca: config.tls.ca.clone(), cert: config.tls.cert.clone(), key: config.tls.key.clone() };
        let mut about = about(&config, &bounds, &version.unwrap_or_default(), layout(&cgroups))?;
        let is_encrypted = config.encryption == Encryption::Wireguard;
        about.capabilities.mtu = overlay_mtu(config.underlay_ip, is_encrypted).await?;
        if is_encrypted {
            let encrypted = ensure_encryption(config.underlay_ip, config.vxlan.port).await;
            about.capabilities.public_key = encrypted.context("encrypt what tasks send to other nodes")?;
        }
        Ok(Machine(Arc::new(Facilities {
            about,
            credentials: Credentials::load(&files)?,
            runtime: Runtime::new(dir("containers"), run_dir)?,
            cgroups,
            images: ImageStore::open(dir("images"))
                .context("open the image store")?
                .with_reserve(bounds.reserve.bytes),
            bounds,
            criu,
            network: OnceCell::default(),
            config,
        })))
    }

    /// Makes the node's network, once the node's place in the cluster is known. May be repeated with the same place.
    pub(crate) async fn join(&self, place: Place) -> Result<()> {
        let spec = NodeSpec {
            overlay: ipnet::Ipv4Net::new(place.overlay_ip, place.cidr.prefix_len())?,
            resolver: place.cidr.resolver(),
            services: place.cidr.services().into(),
            underlay: self.config.underlay_ip,
            vni: self.config.vxlan.vni,
            port: self.config.vxlan.port,
            is_encrypted: self.config.encryption == Encryption::Wireguard,
        };
        let make = || async {
            ids::check(self.config.first_id, place.cidr)?;
            anyhow::Ok((place, NodeNetwork::ensure(spec).await?))
        };
        let (joined, _) = self.network.get_or_try_init(make).await.context("make the node's network")?;
        anyhow::ensure!(
            *joined == place,
            "the cluster gave this node another address: start the agent again"
        );
        Ok(())
    }

    /// The CPU that all containers together are limited to, if `[capacity]` offers less than the machine has.
    pub(crate) fn cpu_limit_millis(&self) -> Option<u64> {
        Some(self.about.capacity.cpu_millis)
            .filter(|millis| *millis < u64::from(self.about.capabilities.cpus) * 1000)
    }

    /// The node's network. An error before the node has joined its cluster.
    pub(crate) fn network(&self) -> Result<&NodeNetwork> {
        Ok(&self.joined()?.1)
    }

    /// The user id, and the group id, that the root of a task's container has on every node. It follows from the
    /// task's address.
    pub(crate) fn root_id(&self, ip: Ipv4Addr) -> Result<u32> {
        let (place, _) = self.joined()?;
        let base = place.cidr.id_base(ip).map(|base| base - ID_RANGE + self.config.first_id);
        base.context("the task's address is outside of the cluster's range")
    }

    fn joined(&self) -> Result<&(Place, NodeNetwork)> {
        self.network.get().context("this node has not joined its cluster yet")
    }

    /// Runs work that blocks on a thread of its own, so that it doesn't hold up the async threads.
    pub(crate) async fn blocking<T, F>(&self, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&Machine) -> Result<T> + Send + 'static,
    {
        let machine = self.clone();
        tokio::task::spawn_blocking(move || work(&machine)).await.context("a worker panicked")?
    }
}

/// Makes a directory that the users of containers may pass through but not list.
pub(crate) fn searchable_dir(path: &Path) -> Result<()> {
    make_dir(path, 0o711)
}

/// Makes a directory that only root may enter, whatever the modes of what is in it.
pub(crate) fn private_dir(path: &Path) -> Result<()> {
    make_dir(path, 0o700)
}

fn make_dir(path: &Path, mode: u32) -> Result<()> {
    std::fs::create_dir_all(path).with_context(|| format!("create {}", path.display()))?;
    let mode = std::fs::Permissions::from_mode(mode);
    std::fs::set_permissions(path, mode).with_context(|| format!("set the mode of {}", path.display()))
}

/// Lets what is mounted below a directory appear in the mount namespaces that are copied from this one, too.
fn share_mounts(dir: &Path) -> Result<()> {
    let share = || {
        if !is_mount_point(dir)? {
            mount_bind(dir, dir)?;
        }
        mount_change(dir, MountPropagationFlags::SHARED)
    };
    share().with_context(|| format!("share the mounts below {}", dir.display()))
}

/// Whether something is mounted at a directory.
pub(crate) fn is_mount_point(dir: &Path) -> rustix::io::Result<bool> {
    let about = statx(CWD, dir, AtFlags::empty(), StatxFlags::BASIC_STATS)?;
    Ok(about.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Names the cgroup interfaces that the machine uses.
fn layout(cgroups: &CgroupRoot) -> &'static str {
    let versions = cgroups.cgroup().hierarchies.iter().map(|hierarchy| hierarchy.version);
    let (v1, v2): (Vec<_>, Vec<_>) = versions.partition(|version| *version == Version::V1);
    match (v1.is_empty(), v2.is_empty()) {
        (true, _) => "v2",
        (false, true) => "v1",
        (false, false) => "hybrid",
    }
}
