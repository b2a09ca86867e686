//! Starts a local cluster: creates its certificates, configuration and namespaces, and starts its daemons.
//!
//! Every step is idempotent, so the same command creates a cluster, restarts a stopped one with its data,
//! adds nodes, or resumes an interrupted `up`.

use crate::binaries::Programs;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use container_network::Wire;
use ipnet::Ipv4Net;

use super::config::{self, Choices};
use super::layout::{Layout, Member, Role, UNDERLAY_PREFIX};
use super::process::{self, Daemon, Process};
use super::state::{self, Record};
use super::{cgroup, namespaces, outside, owner, tls};

/// Default size and per-node capacity of a new cluster.
const SCHEDULERS: u8 = 3;
const NODES: u8 = 3;
const CPU: &str = "2000m";
const MEMORY: &str = "4Gi";

/// Options for starting a local cluster. For a field that is `None`, an existing cluster keeps its value and
/// a new one uses the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wish {
    /// Number of schedulers.
    pub schedulers: Option<u8>,
    /// Number of nodes.
    pub nodes: Option<u8>,
    /// Number of additional hollow nodes. A hollow node holds a session with a scheduler but runs no
    /// containers.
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
}

/// Computes the desired cluster record from the existing record, if any, and the user's options.
pub(crate) fn plan_cluster(dir: &Path, existing: Option<Record>, wish: &Wish) -> Result<Record> {
    let Some(mut record) = existing else { return new_cluster(dir, wish) };
    let Layout { schedulers, nodes, .. } = record.layout;
    let wanted = (wish.schedulers.unwrap_or(schedulers), wish.nodes.unwrap_or(nodes));
    if wanted.0 != schedulers || wanted.1 < nodes {
        bail!(
            "cannot resize the cluster in {}: it has {schedulers} schedulers and {nodes} nodes, and only adding nodes is supported; \
            remove it first with `clusterctl local down`",
            dir.display(),
        );
    }
    if wish.timing.as_ref().is_some_and(|timing| *timing != record.choices.timing) {
        bail!(
            "cannot change the timing of the existing cluster in {}: schedulers with different timing could run a \
            task twice; remove the cluster first with `clusterctl local down`",
            dir.display(),
        );
    }
    record.layout.nodes = wanted.1;
    choose(&mut record.choices, wish);
    Ok(record)
}

fn new_cluster(dir: &Path, wish: &Wish) -> Result<Record> {
    let layout = Layout {
        dir: dir.to_owned(),
        schedulers: wish.schedulers.unwrap_or(SCHEDULERS),
        nodes: wish.nodes.unwrap_or(NODES),
    };
    let place = cgroup::place(&layout.cgroup())?;
    let mut choices = Choices {
        cpu: CPU.to_owned(),
        memory: MEMORY.to_owned(),
        cgroup: place.configured,
        ..Choices::default()
    };
    choose(&mut choices, wish);
    choices.timing = config::timing(wish.timing.as_deref().unwrap_or_default(), choices.hollow);
    Ok(Record { layout, choices, cgroups: place.dirs, is_bootstrapped: false })
}

fn choose(choices: &mut Choices, wish: &Wish) {
    let Wish { hollow, labels, cpu, memory, isolated, .. } = wish.clone();
    choices.is_isolated = isolated.unwrap_or(choices.is_isolated);
    choices.hollow = hollow.unwrap_or(choices.hollow);
    choices.labels = labels.unwrap_or_else(|| std::mem::take(&mut choices.labels));
    choices.cpu = cpu.unwrap_or_else(|| std::mem::take(&mut choices.cpu));
    choices.memory = memory.unwrap_or_else(|| std::mem::take(&mut choices.memory));
}

/// Creates the cluster's missing resources and starts the daemons that aren't running. Calls `say` with a
/// description of each step.
pub(crate) async fn bring_up(
    record: &Record,
    programs: &Programs,
    say: &mut dyn FnMut(String),
) -> Result<()> {
    let layout = &record.layout;
    owner::claim(layout)?;
    // Persist the record before creating anything, so that `down` finds everything if a later step fails.
    record.store()?;
    say("generating certificates and configuration".to_owned());
    make_files(record)?;
    say("creating network namespaces and the underlay network".to_owned());
    make_network(layout).await?;
    let joined = if record.choices.is_isolated { Ok(()) } else { outside::join(layout, programs).await };
    for member in layout.members() {
        if start_member(layout, member, programs)?.is_some() {
            say(format!("started {member}"));
        }
    }
    if let Err(error) = joined {
        say(format!("tasks will have no external network access: {error:#}"));
    }
    Ok(())
}

/// Starts a member's daemon. Returns `None` if it is already running or the member has no daemon.
pub(crate) fn start_member(layout: &Layout, member: Member, programs: &Programs) -> Result<Option<Process>> {
    let Some(program) = programs.of(member.role) else { return Ok(None) };
    // The client member has a daemon, and so a config file, only if the cluster has hollow nodes.
    if Process::of(layout, member).is_some() || !layout.config(member).exists() {
        return Ok(None);
    }
    ensure!(program.exists(), "{} not found; build it, or install it next to clusterctl", program.display());
    let (config, log) = (layout.config(member), layout.log(member));
    let arguments = [OsStr::new("--config"), config.as_os_str()];
    let daemon = Daemon { program, arguments: &arguments, log: &log };
    let process = namespaces::inside(layout, member, || process::start(&daemon))?;
    process.store(&layout.process_record(member))?;
    Ok(Some(process))
}

/// Creates the cluster's directory, readable only by root, and locks the cluster.
pub(crate) fn open_dir(dir: &Path) -> Result<state::Lock> {
    ensure!(
        !dir.starts_with("/run"),
        "invalid directory {}: must be outside of /run, because each node mounts its own /run",
        dir.display()
    );
    make_dir(dir)?;
    state::lock(dir)
}

fn make_files(record: &Record) -> Result<()> {
    let layout = &record.layout;
    make_dir(&layout.dir.join("logs"))?;
    for member in layout.members() {
        let Some(text) = config::config(layout, member, &record.choices) else { continue };
        make_dir(&layout.data_dir(member))?;
        let file = layout.config(member);
        fs::write(&file, text).with_context(|| format!("failed to write {}", file.display()))?;
    }
    tls::ensure_certificates(layout)
}

async fn make_network(layout: &Layout) -> Result<()> {
    let wire = Wire::ensure(&namespaces::ensure_netns(&layout.fabric())?).await?;
    for member in layout.members() {
        let machine = namespaces::ensure_netns(&layout.netns(member))?;
        let address = Ipv4Net::new(member.underlay(), UNDERLAY_PREFIX)?;
        wire.ensure_cable(&member.to_string(), &machine, address).await?;
        if member.role == Role::Node {
            namespaces::ensure_mount_namespace(layout, member)?;
        }
    }
    Ok(())
}

fn make_dir(dir: &Path) -> Result<()> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(dir).with_context(|| format!("failed to create {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_has_defaults_and_an_old_one_keeps_its_choices() {
        let dir = Path::new("/tmp/a-cluster");
        let first = plan_cluster(dir, None, &Wish { nodes: Some(2), ..Wish::default() }).unwrap();
        assert_eq!((first.layout.schedulers, first.layout.nodes), (SCHEDULERS, 2));
        assert_eq!(first.choices.memory, MEMORY);
        assert_eq!(plan_cluster(dir, Some(first.clone()), &Wish::default()).unwrap(), first);

        let wish = Wish { nodes: Some(4), cpu: Some("500m".to_owned()), ..Wish::default() };
        let grown = plan_cluster(dir, Some(first), &wish).unwrap();
        assert_eq!((grown.layout.nodes, grown.choices.cpu.as_str()), (4, "500m"));
        assert_eq!(grown.choices.memory, MEMORY);
    }

    #[test]
    fn the_timing_of_a_cluster_stays_as_it_was() {
        let dir = Path::new("/tmp/a-cluster");
        let record = plan_cluster(dir, None, &Wish::default()).unwrap();
        let grown =
            plan_cluster(dir, Some(record.clone()), &Wish { hollow: Some(9), ..Wish::default() }).unwrap();
        assert_eq!((grown.choices.hollow, grown.choices.timing), (9, Vec::new()));
        let other = Wish { timing: Some(vec![("lease_ms".to_owned(), 9_000)]), ..Wish::default() };
        assert!(plan_cluster(dir, Some(record), &other).is_err());
        assert_eq!(
            plan_cluster(dir, None, &Wish { hollow: Some(9), ..other }).unwrap().choices.timing.len(),
            1
        );
    }

    #[test]
    fn voters_are_fixed_and_nodes_are_not_taken_away() {
        let dir = Path::new("/tmp/a-cluster");
        let record = plan_cluster(dir, None, &Wish::default()).unwrap();
        for wish in [
            Wish { schedulers: Some(5), ..Wish::default() },
            Wish { schedulers: Some(1), ..Wish::default() },
            Wish { nodes: Some(2), ..Wish::default() },
        ] {
            let error = plan_cluster(dir, Some(record.clone()), &wish).unwrap_err().to_string();
            assert!(error.contains("3 schedulers and 3 nodes"), "{error}");
        }
    }

    #[test]
    fn a_directory_that_nodes_would_not_see_is_refused() {
        let error = open_dir(Path::new("/run/dray-local")).unwrap_err();
        assert!(error.to_string().contains("outside of /run"), "{error}");
    }
}
