//! `cluster init` and `cluster certificate`: make a cluster's certificate authority, and the certificates of its
//! schedulers, nodes and users. Both only read and write files, and need no scheduler.

use crate::output::Out;
use dray_model::NodeName;
use dray_proto::authority::{Authority, Holder};
use dray_proto::tls::Peer;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The directory of the authority and its certificates without `--dir`.
const DEFAULT_DIR: &str = "dray-authority";

const INIT_EXAMPLES: &str = "\
Examples:
  clusterctl cluster init                          make ./dray-authority, with a certificate for admin
  clusterctl cluster init --dir /root/dray-authority";
const CERTIFICATE_EXAMPLES: &str = "\
Examples:
  clusterctl cluster certificate --scheduler 1 --address 192.0.2.1
  clusterctl cluster certificate --node node-1 --address 192.0.2.11
  clusterctl cluster certificate --user alice";

/// The directory of the authority.
#[derive(Debug, Clone, clap::Args)]
struct Place {
    /// Directory with the authority in ca/, and certificates in scheduler/ID, node/NAME and user/NAME
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

/// The arguments of `cluster init`.
#[derive(Debug, clap::Args)]
#[command(after_help = INIT_EXAMPLES)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    place: Place,
}

/// The arguments of `cluster certificate`.
#[derive(Debug, clap::Args)]
#[command(after_help = CERTIFICATE_EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    place: Place,
    #[command(flatten)]
    holder: HolderArgs,
    /// IP address at which others reach the scheduler or the node; may be given several times
    #[arg(long, value_name = "IP", conflicts_with = "user")]
    address: Vec<IpAddr>,
}

/// Whom the certificate is for.
#[derive(Debug, Clone, clap::Args)]
#[group(required = true, multiple = false)]
struct HolderArgs {
    /// Make the certificate of the scheduler with this id
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    scheduler: Option<u64>,
    /// Make the certificate of the node with this name
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,
    /// Make the certificate of a person, or of a program that uses the cluster
    #[arg(long, value_name = "NAME", value_parser = user_name)]
    user: Option<String>,
}

impl HolderArgs {
    fn peer(&self) -> Peer {
        match (&self.scheduler, &self.node, &self.user) {
            (Some(id), _, _) => Peer::Scheduler(*id),
            (_, Some(name), _) => Peer::Node(name.clone()),
            (_, _, user) => Peer::User(user.clone().unwrap_or_default()),
        }
    }
}

/// Runs `cluster init`. An authority that exists is kept.
pub(crate) fn init(args: &InitArgs, out: &mut Out) -> anyhow::Result<ExitCode> {
    let dir = &args.place.dir;
    let authority = Authority::ensure(&dir.join("ca"))?;
    authority.ensure_secrets_key()?;
    let admin = Holder { peer: Peer::User("admin".to_owned()), addresses: Vec::new() };
    authority.ensure_issued(&admin, &place_of(&admin.peer, dir))?;
    out.line(format!("the cluster's certificate authority is in {}", dir.display()))?;
    out.line("keep it away from the cluster's machines: whoever has ca/ca-key.pem can make a certificate for anybody")?;
    Ok(ExitCode::SUCCESS)
}

/// Runs `cluster certificate`.
pub(crate) fn issue(args: &Args, out: &mut Out) -> anyhow::Result<ExitCode> {
    let dir = &args.place.dir;
    let holder = Holder { peer: args.holder.peer(), addresses: args.address.clone() };
    let authority = Authority::load(&dir.join("ca"))?;
    let to = place_of(&holder.peer, dir);
    authority.issue(&holder, &to)?;
    out.line(format!("{} has the certificate and the key of {}", to.display(), holder.peer))?;
    Ok(ExitCode::SUCCESS)
}

/// The directory of a certificate. Schedulers, nodes and users have separate ones, because a node and a user may
/// have the same name.
fn place_of(peer: &Peer, dir: &Path) -> PathBuf {
    match peer {
        Peer::Scheduler(id) => dir.join("scheduler").join(id.to_string()),
        Peer::Node(name) => dir.join("node").join(name.to_string()),
        Peer::User(name) => dir.join("user").join(name),
    }
}

/// Checks a user's name, which is also the name of a directory.
fn user_name(text: &str) -> Result<String, String> {
    let fine = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if !text.is_empty() && !text.starts_with('.') && text.chars().all(fine) {
        return Ok(text.to_owned());
    }
    Err("use only letters, digits, -, _, . and @, and no dot at the beginning".to_owned())
}
