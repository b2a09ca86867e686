//! `cluster init` and `cluster certificate`: create the cluster's certificate authority (CA) and issue
//! certificates for schedulers, nodes and users. Both work on local files and need no scheduler.

use crate::output::Printer;
use dray_model::NodeName;
use dray_model::ids::is_label;
use dray_model::object::user::FIRST_ADMIN;
use dray_proto::authority::{Authority, CertificateSubject};
use dray_proto::tls::Peer;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Default for `--dir`: the directory that holds the CA and the issued certificates.
const DEFAULT_AUTHORITY_DIR: &str = "dray-authority";

const INIT_EXAMPLES: &str = "\
Examples:
  # Create a CA and an admin certificate in ./dray-authority
  clusterctl cluster init

  # Use a different directory
  clusterctl cluster init --dir /root/dray-authority";
const CERTIFICATE_EXAMPLES: &str = "\
Examples:
  clusterctl cluster certificate --scheduler 1 --address 192.0.2.1
  clusterctl cluster certificate --node node-1 --address 192.0.2.11
  clusterctl cluster certificate --user alice";

/// The `--dir` option shared by `cluster init` and `cluster certificate`.
#[derive(Debug, Clone, clap::Args)]
struct AuthorityDirArgs {
    /// Directory for the CA (ca/) and the certificates (scheduler/ID, node/NAME, user/NAME)
    #[arg(long, value_name = "DIR", default_value = DEFAULT_AUTHORITY_DIR)]
    dir: PathBuf,
}

#[derive(Debug, clap::Args)]
#[command(after_help = INIT_EXAMPLES)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    authority: AuthorityDirArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = CERTIFICATE_EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    authority: AuthorityDirArgs,
    #[command(flatten)]
    holder: HolderArgs,
    /// IP address at which the scheduler or node is reachable (repeatable)
    #[arg(long, value_name = "IP", conflicts_with = "user")]
    address: Vec<IpAddr>,
}

/// Selects the subject of the certificate.
#[derive(Debug, Clone, clap::Args)]
#[group(required = true, multiple = false)]
struct HolderArgs {
    /// Issue a certificate for the scheduler with this ID
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    scheduler: Option<u64>,
    /// Issue a certificate for the node with this name
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,
    /// Issue a client certificate for this user, who needs `user set --allow-certificate`
    #[arg(long, value_name = "NAME", value_parser = parse_user_name)]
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

/// Runs `clusterctl cluster init`. An existing CA is kept.
pub(crate) fn init(args: &InitArgs, out: &mut Printer) -> anyhow::Result<ExitCode> {
    let dir = &args.authority.dir;
    let authority = Authority::ensure(&dir.join("ca"))?;
    authority.ensure_secrets_key()?;
    let admin = CertificateSubject { peer: Peer::User(FIRST_ADMIN.into()), addresses: Vec::new() };
    authority.ensure_issued(&admin, &certificate_dir(&admin.peer, dir))?;
    out.line(format!("certificate authority is ready in {}", dir.display()))?;
    out.line("do not store it on cluster machines: anyone with ca/ca-key.pem can issue certificates for any identity")?;
    Ok(ExitCode::SUCCESS)
}

/// Runs `clusterctl cluster certificate`.
pub(crate) fn issue(args: &Args, out: &mut Printer) -> anyhow::Result<ExitCode> {
    let dir = &args.authority.dir;
    let holder = CertificateSubject { peer: args.holder.peer(), addresses: args.address.clone() };
    let authority = Authority::load(&dir.join("ca"))?;
    let to = certificate_dir(&holder.peer, dir);
    authority.issue(&holder, &to)?;
    out.line(format!("{} now contains the certificate and key for {}", to.display(), holder.peer))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the directory for the certificate of a scheduler, node or user. The three kinds get separate
/// subdirectories, because a node and a user may share a name.
fn certificate_dir(peer: &Peer, dir: &Path) -> PathBuf {
    match peer {
        Peer::Scheduler(id) => dir.join("scheduler").join(id.to_string()),
        Peer::Node(name) => dir.join("node").join(name.to_string()),
        Peer::User(name) => dir.join("user").join(name),
    }
}

fn parse_user_name(text: &str) -> Result<String, &'static str> {
    is_label(text).then(|| text.to_owned()).ok_or("must be 1 to 63 characters of a-z, 0-9 and '-'")
}
