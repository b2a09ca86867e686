//! Starts a local cluster: creates its certificates, configuration and namespaces, and starts its
//! daemons.
//!
//! Every step is idempotent, so the same command creates a cluster, restarts a stopped one with its
//! data, adds schedulers and nodes, or resumes an interrupted `up`.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use dray_network::VirtualSwitch;
use ipnet::Ipv4Net;
use nix::fcntl::Flock;

use super::config::{self, ClusterSettings};
use super::layout::{Layout, Member, Role, UNDERLAY_PREFIX};
use super::process::{self, Process};
use super::state::{self, ClusterRecord};
use super::{cgroup, external, namespaces, owner, tls};
use crate::binaries::Binaries;

/// Default number of schedulers in a new local cluster. The fewest that survive the loss of one.
const DEFAULT_SCHEDULERS: u8 = 3;
/// The fewest with which a migration has a choice of targets.
const DEFAULT_NODES: u8 = 3;
const DEFAULT_NODE_CPU: &str = "2000m";
const DEFAULT_NODE_MEMORY: &str = "4Gi";

/// Options for starting a local cluster. For a field that is `None`, an existing cluster keeps its
/// value and a new one uses the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UpOptions {
    /// Number of schedulers.
    pub schedulers: Option<u8>,
    /// Number of nodes.
    pub nodes: Option<u8>,
    /// Number of additional hollow (simulated) nodes, for scalability tests. A hollow node stays
    /// connected to a scheduler but runs no containers.
    pub hollow: Option<u32>,
    /// Entries for the `timing` section of the scheduler configuration.
    pub timing: Option<Vec<(String, u64)>>,
    /// Node labels, as node number, key and value.
    pub labels: Option<Vec<(u8, String, String)>>,
    /// CPU capacity of each node.
    pub cpu: Option<String>,
    /// Memory capacity of each node.
    pub memory: Option<String>,
    /// Whether the cluster is isolated from the host's network.
    pub isolated: Option<bool>,
    /// Whether migrations copy files and volumes from now on, instead of handing their mounts over.
    pub copy_files: bool,
    /// See [`Layout::colocated`]. Only for a new cluster.
    pub colocated: bool,
}

/// Computes the desired size and settings of a local cluster from its existing description, if any,
/// and the user's options.
pub(crate) fn plan_cluster(
    dir: &Path,
    existing: Option<ClusterRecord>,
    options: &UpOptions,
) -> Result<ClusterRecord> {
    let Some(mut record) = existing else { return new_cluster(dir, options) };
    let Layout { schedulers, nodes, .. } = record.layout;
    let wanted_schedulers = options.schedulers.unwrap_or(schedulers);
    let wanted_nodes = options.nodes.unwrap_or(nodes);
    if wanted_schedulers < schedulers || wanted_nodes < nodes {
        bail!(
            "cannot resize the cluster in {}: it has {schedulers} schedulers and {nodes} nodes, \
             and can only grow; remove it first with `clusterctl local down`",
            dir.display(),
        );
    }

    ensure!(
        record.layout.colocated || !options.colocated,
        "only a new cluster can be colocated; run `clusterctl local down` first"
    );

    if options.timing.as_ref().is_some_and(|timing| !is_same_timing(timing, &record.choices.timing))
    {
        bail!(
            "cannot change the timing of the existing cluster in {}: schedulers with different \
             timing could run a task twice; remove the cluster first with `clusterctl local down`",
            dir.display(),
        );
    }

    record.layout.schedulers = wanted_schedulers;
    record.layout.nodes = wanted_nodes;
    apply_options(&mut record.choices, options);
    Ok(record)
}

/// Whether the user's `chosen` timing results in the `stored` one. The stored timing includes the
/// defaults for hollow nodes if the cluster had any when it was created, whatever it has now.
fn is_same_timing(chosen: &[(String, u64)], stored: &[(String, u64)]) -> bool {
    chosen == stored || config::timing(chosen, 1) == stored
}

fn new_cluster(dir: &Path, options: &UpOptions) -> Result<ClusterRecord> {
    let layout = Layout {
        dir: dir.to_owned(),
        schedulers: options.schedulers.unwrap_or(DEFAULT_SCHEDULERS),
        nodes: options.nodes.unwrap_or(DEFAULT_NODES),
        colocated: options.colocated,
    };
    let parent_cgroup = cgroup::locate(&layout.cgroup())?;

    let mut settings = ClusterSettings {
        cpu: DEFAULT_NODE_CPU.to_owned(),
        memory: DEFAULT_NODE_MEMORY.to_owned(),
        cgroup: parent_cgroup.path_in_config,
        ..ClusterSettings::default()
    };
    apply_options(&mut settings, options);

    // `apply_options` leaves the timing alone, because only a new cluster may choose it.
    let chosen_timing = options.timing.as_deref().unwrap_or_default();
    settings.timing = config::timing(chosen_timing, settings.hollow);

    Ok(ClusterRecord {
        layout,
        choices: settings,
        cgroups: parent_cgroup.dirs,
        joined: 0,
        removed: BTreeSet::new(),
    })
}

fn apply_options(choices: &mut ClusterSettings, options: &UpOptions) {
    let UpOptions { hollow, labels, cpu, memory, isolated, .. } = options.clone();
    choices.is_isolated = isolated.unwrap_or(choices.is_isolated);
    choices.copies_files |= options.copy_files;
    choices.hollow = hollow.unwrap_or(choices.hollow);
    choices.labels = labels.unwrap_or_else(|| std::mem::take(&mut choices.labels));
    choices.cpu = cpu.unwrap_or_else(|| std::mem::take(&mut choices.cpu));
    choices.memory = memory.unwrap_or_else(|| std::mem::take(&mut choices.memory));
}

/// Creates the local cluster's missing certificates, configuration files and namespaces, and starts
/// the daemons that aren't running. Calls `on_progress` with a description of each step.
pub(crate) async fn bring_up(
    record: &ClusterRecord,
    binaries: &Binaries,
    on_progress: &mut dyn FnMut(String),
) -> Result<()> {
    let layout = &record.layout;
    owner::claim_host_names(layout)?;

    // Persist the record before creating anything, so that `down` finds everything if a later step
    // fails.
    record.store()?;

    on_progress("generating certificates and configuration".to_owned());
    write_files(record, binaries)?;

    on_progress("creating network namespaces and the underlay network".to_owned());
    for member in layout.members() {
        // A colocated scheduler has no machine of its own: it shares that of a node.
        let has_own_machine = layout.machine(member) == member;
        if has_own_machine {
            connect_machine(layout, member).await?;
        }
    }

    // The cluster also works without access to the host's network, so a failure is only reported,
    // after the daemons have started.
    let external_access = if record.choices.is_isolated {
        Ok(())
    } else {
        external::connect_to_host(layout, binaries).await
    };

    for member in layout.members() {
        if member.role == Role::Scheduler && record.removed.contains(&member.number) {
            continue;
        }

        let started = start_member(layout, member, binaries)?;
        if started.is_some() {
            on_progress(format!("started {member}"));
        }
    }

    if let Err(error) = external_access {
        on_progress(format!("tasks will have no external network access: {error:#}"));
    }

    Ok(())
}

/// Starts the daemon of one member (simulated machine) of a local cluster. Returns `None` if it is
/// already running or the member has no daemon.
pub(crate) fn start_member(
    layout: &Layout,
    member: Member,
    binaries: &Binaries,
) -> Result<Option<Process>> {
    let config = layout.config(member);
    let is_running = Process::of(layout, member).is_some();
    // The client member has a daemon, and so a config file, only if the cluster has hollow nodes.
    if is_running || !config.exists() {
        return Ok(None);
    }

    let program = binaries.of(member.role);
    ensure!(
        program.exists(),
        "{} not found; build it, or install it next to clusterctl",
        program.display()
    );

    let log = layout.log(member);
    let arguments = [OsStr::new("--config"), config.as_os_str()];

    let process = namespaces::inside(layout, member, || process::start(program, &arguments, &log))?;
    process.store(&layout.process_record(member))?;
    Ok(Some(process))
}

/// Creates the cluster's directory, readable only by root, and locks the cluster.
pub(crate) fn create_and_lock_dir(dir: &Path) -> Result<Flock<fs::File>> {
    ensure!(
        !dir.starts_with("/run"),
        "invalid directory {}: must be outside of /run, because each node mounts its own /run",
        dir.display()
    );
    create_private_dir(dir)?;
    state::lock(dir)
}

fn write_files(record: &ClusterRecord, binaries: &Binaries) -> Result<()> {
    let layout = &record.layout;
    create_private_dir(&layout.dir.join("logs"))?;
    for member in layout.members() {
        let Some(text) = config::config(layout, member, &record.choices, &binaries.clusterctl)
        else {
            continue;
        };

        create_private_dir(&layout.data_dir(member))?;
        let file = layout.config(member);
        // A daemon that is starting may be reading the file.
        dray_host::file::replace_file(&file, text.as_bytes())
            .with_context(|| format!("failed to write {}", file.display()))?;
    }

    tls::ensure_certificates(layout)
}

/// Creates a machine's namespaces unless they exist, and connects it to the underlay network.
pub(crate) async fn connect_machine(layout: &Layout, member: Member) -> Result<()> {
    let switch = VirtualSwitch::ensure(&namespaces::ensure_netns(&layout.fabric())?).await?;
    let netns = namespaces::ensure_netns(&layout.netns(member))?;

    // The machine gets the address of each member on it, such as a colocated scheduler. Its own
    // address comes first, which makes that the primary one.
    let mut addresses = vec![member.underlay()];
    for colocated in layout.members_on(member).filter(|other| *other != member) {
        addresses.push(colocated.underlay());
    }
    for address in addresses {
        let with_prefix = Ipv4Net::new(address, UNDERLAY_PREFIX)?;
        switch.ensure_cable(&member.to_string(), &netns, with_prefix).await?;
    }

    if member.role == Role::Node {
        namespaces::ensure_mount_namespace(layout, member)?;
    }

    Ok(())
}

fn create_private_dir(dir: &Path) -> Result<()> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.with_context(|| format!("failed to create {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_cluster_uses_defaults_and_existing_keeps_settings() {
        let dir = Path::new("/tmp/a-cluster");
        let first =
            plan_cluster(dir, None, &UpOptions { nodes: Some(2), ..UpOptions::default() }).unwrap();
        assert_eq!((first.layout.schedulers, first.layout.nodes), (DEFAULT_SCHEDULERS, 2));
        assert_eq!(first.choices.memory, DEFAULT_NODE_MEMORY);
        assert_eq!(plan_cluster(dir, Some(first.clone()), &UpOptions::default()).unwrap(), first);

        let options =
            UpOptions { nodes: Some(4), cpu: Some("500m".to_owned()), ..UpOptions::default() };
        let grown = plan_cluster(dir, Some(first), &options).unwrap();
        assert_eq!((grown.layout.nodes, grown.choices.cpu.as_str()), (4, "500m"));
        assert_eq!(grown.choices.memory, DEFAULT_NODE_MEMORY);
    }

    #[test]
    fn timing_is_immutable() {
        let dir = Path::new("/tmp/a-cluster");
        let record = plan_cluster(dir, None, &UpOptions::default()).unwrap();
        let grown = plan_cluster(
            dir,
            Some(record.clone()),
            &UpOptions { hollow: Some(9), ..UpOptions::default() },
        )
        .unwrap();
        assert_eq!((grown.choices.hollow, grown.choices.timing), (9, Vec::new()));

        let other = UpOptions {
            timing: Some(vec![("lease_ms".to_owned(), 9_000)]),
            ..UpOptions::default()
        };
        assert!(plan_cluster(dir, Some(record), &other).is_err());

        assert_eq!(
            plan_cluster(dir, None, &UpOptions { hollow: Some(9), ..other })
                .unwrap()
                .choices
                .timing
                .len(),
            1
        );
    }

    #[test]
    fn same_timing_can_be_repeated_with_hollow_nodes() {
        let dir = Path::new("/tmp/a-cluster");
        let with_tick = |tick_ms| UpOptions {
            hollow: Some(9),
            timing: Some(vec![("tick_ms".to_owned(), tick_ms)]),
            ..UpOptions::default()
        };
        let record = plan_cluster(dir, None, &with_tick(20)).unwrap();

        assert_eq!(plan_cluster(dir, Some(record.clone()), &with_tick(20)).unwrap(), record);
        assert!(plan_cluster(dir, Some(record), &with_tick(30)).is_err());
    }

    #[test]
    fn rejects_removing_schedulers_or_nodes() {
        let dir = Path::new("/tmp/a-cluster");
        let record = plan_cluster(dir, None, &UpOptions::default()).unwrap();
        for options in [
            UpOptions { schedulers: Some(1), ..UpOptions::default() },
            UpOptions { nodes: Some(2), ..UpOptions::default() },
        ] {
            let error = plan_cluster(dir, Some(record.clone()), &options).unwrap_err().to_string();
            assert!(error.contains("3 schedulers and 3 nodes"), "{error}");
        }
    }

    #[test]
    fn rejects_directory_under_run() {
        let error = create_and_lock_dir(Path::new("/run/dray-local")).unwrap_err();
        assert!(error.to_string().contains("outside of /run"), "{error}");
    }
}
