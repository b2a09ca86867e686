//! Connects a local cluster to its host: tasks can reach whatever the host can, and their published
//! ports are available on the host's `localhost`.
//!
//! ```text
//! task --> node --> fabric namespace --> pasta --> host sockets --> host loopback and network
//! localhost:PORT <-- clusterctl local ports <-- published port of a node
//! ```
//!
//! The host's links, routes and firewall rules aren't modified: pasta (Debian package passt) uses
//! ordinary sockets there.

use std::ffi::OsStr;
use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dray_network::wire::SWITCH;
use dray_network::{NetNs, Netlink, VirtualSwitch};
use ipnet::Ipv4Net;
use nix::mount::{MsFlags, mount};

use super::layout::{Layout, Member, Role, UNDERLAY_PREFIX};
use super::namespaces;
use super::process::{self, Process};
use crate::binaries::Binaries;

/// The subdirectory of a local cluster's directory that holds the PID file (`process.json`) of
/// pasta, which provides outbound networking. pasta's log has the same name.
const PASTA_DIR: &str = "outside";

/// The subdirectory that holds the PID file of the port forwarder, and the name of its log.
const PORT_FORWARDER_DIR: &str = "ports";

/// The subdirectories of the helper processes, which run in the host's namespaces.
pub(crate) const HELPER_DIRS: [&str; 2] = [PASTA_DIR, PORT_FORWARDER_DIR];

/// The default gateway of a local cluster's simulated machines. It is in the network namespace of
/// the bridge that connects them.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);

/// The address at which pasta (user-mode networking) forwards the nodes' DNS queries to the host's
/// resolver.
const RESOLVER: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 53);

/// How long to wait for pasta (user-mode networking) to set up its network interface. Generous for
/// starting one process on a busy machine.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects a local cluster to the host's network. Idempotent.
pub(crate) async fn connect_to_host(layout: &Layout, binaries: &Binaries) -> Result<()> {
    let fabric = namespaces::ensure_netns(&layout.fabric())?;
    start_pasta(layout, &fabric)?;
    fabric.run(enable_nat)??;

    let wire = VirtualSwitch::ensure(&fabric).await?;
    wire.ensure_address(Ipv4Net::new(GATEWAY, UNDERLAY_PREFIX)?).await?;
    for member in layout.members() {
        connect_member(layout, member).await?;
    }

    let dir = layout.dir.as_os_str();
    let arguments =
        ["local", "--dir"].map(OsStr::new).into_iter().chain([dir, OsStr::new("ports")]);
    ensure_running(layout, PORT_FORWARDER_DIR, &binaries.clusterctl, &arguments.collect::<Vec<_>>())
}

/// Gives one machine its default route and its resolver.
pub(crate) async fn connect_member(layout: &Layout, member: Member) -> Result<()> {
    Netlink::open_in(&NetNs::open(&layout.netns(member))?)?
        .add_default_route(GATEWAY, None)
        .await?;
    if member.role == Role::Node {
        namespaces::inside(layout, member, || replace_resolvers(layout))?;
    }
    Ok(())
}

/// Starts a helper process in the host's namespaces, unless it is already running.
fn ensure_running(layout: &Layout, name: &str, program: &Path, arguments: &[&OsStr]) -> Result<()> {
    let dir = layout.dir.join(name);
    let record = dir.join("process.json");
    if Process::load(&record).is_some_and(Process::is_alive) {
        return Ok(());
    }

    fs::create_dir_all(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
    let log = layout.dir.join("logs").join(format!("{name}.log"));
    process::start(program, arguments, &log)?.store(&record)
}

/// Starts pasta (user-mode networking) in `fabric`, the network namespace of the local cluster's
/// bridge, and waits until that namespace has a default route.
fn start_pasta(layout: &Layout, fabric: &NetNs) -> Result<()> {
    let netns_path = layout.fabric();
    let resolver = RESOLVER.to_string();

    let mut arguments: Vec<&OsStr> = Vec::new();
    // pasta must not daemonize, or the PID that `ensure_running` records would be wrong.
    arguments.extend(["--foreground", "--quiet"].map(OsStr::new));
    // It keeps running as root, and sets up the namespace's addresses and routes.
    arguments.extend(["--runas", "0", "--config-net"].map(OsStr::new));
    arguments.extend([OsStr::new("--dns-forward"), OsStr::new(&resolver)]);
    arguments.extend([OsStr::new("--netns"), netns_path.as_os_str()]);
    ensure_running(layout, PASTA_DIR, &find_pasta()?, &arguments)?;

    let deadline = Instant::now() + LINK_TIMEOUT;
    while !fabric.run(has_default_route)? {
        ensure!(
            Instant::now() < deadline,
            "timed out waiting for pasta to set up its interface; see logs/{PASTA_DIR}.log"
        );
        std::thread::sleep(Duration::from_millis(10));
    }

    Ok(())
}

fn find_pasta() -> Result<PathBuf> {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&search_path)
        .map(|dir| dir.join("pasta"))
        .find(|program| program.exists());
    found.context("pasta not found in PATH; install the passt package and restart the cluster")
}

/// Whether the calling thread's network namespace has a default route (proc_pid_net(5)).
fn has_default_route() -> bool {
    let routes = fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default();
    routes.lines().skip(1).any(|route| route.split_whitespace().nth(1) == Some("00000000"))
}

/// Enables IP forwarding in the calling thread's network namespace, and masquerades traffic that
/// leaves the local cluster's network.
fn enable_nat() -> Result<()> {
    fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("failed to enable IP forwarding")?;
    let rules = format!(
        "table ip outside {{ }}\ndelete table ip outside\ntable ip outside {{\n chain leaving {{\n \
         type nat hook postrouting priority srcnat\n oifname != \"{SWITCH}\" masquerade\n }}\n}}\n"
    );

    let mut nft = Command::new("nft")
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .context("failed to run nft")?;
    nft.stdin.take().context("stdin of nft is not piped")?.write_all(rules.as_bytes())?;
    ensure!(
        nft.wait()?.success(),
        "nft rejected the masquerade rule for the cluster's outbound traffic"
    );

    Ok(())
}

/// Mounts a replacement `resolv.conf` in the calling thread's mount namespace. The host's file may
/// name a resolver on the host's loopback, which other network namespaces can't reach.
fn replace_resolvers(layout: &Layout) -> Result<()> {
    let file = layout.dir.join(PASTA_DIR).join("resolv.conf");
    fs::write(&file, format!("nameserver {RESOLVER}\n"))
        .with_context(|| format!("failed to write {}", file.display()))?;

    let own = Path::new("/etc/resolv.conf");
    let own = fs::canonicalize(own).unwrap_or_else(|_| own.to_owned());
    let none = None::<&str>;
    mount(Some(&file), &own, none, MsFlags::MS_BIND, none)
        .with_context(|| format!("failed to mount {}", own.display()))
}
