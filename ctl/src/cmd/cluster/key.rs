//! `cluster key`, `cluster rotate-key` and `cluster certificate`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use dray_client::Client;
use dray_model::ids::is_label;
use dray_pki::authority::{CertificateSubject, ClusterKey};
use dray_pki::tls::{CertificateFiles, Peer};
use dray_proto::v1::trust_service_client::TrustServiceClient;
use dray_proto::v1::{Cluster, GetClusterKeyRequest, RotateClusterKeyRequest, User};

use crate::cluster_status::best_status;
use crate::connection::Connection;
use crate::context::{ClientConfig, key_path};
use crate::output::Printer;
use crate::output::progress::Spinner;
use crate::wait::{WaitFlags, with_timeout};

/// A fraction of the leader's `ROTATION_INTERVAL`, so that each step shows promptly.
const ROTATION_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) const KEY_HELP: &str = "\
Examples:
  (umask 077 && clusterctl cluster key > cluster.key)

The cluster key is the CA, and encrypts secrets and backups. Whoever has it controls the cluster.
The newest key opens all earlier backups.";

const ROTATE_HELP: &str = "\
Examples:
  clusterctl cluster rotate-key

Tasks and their connections aren't affected, and users' tokens stay valid. Their certificates and
all join tokens stop working. Later backups need the new key. See docs/certificates.md.";

const CERTIFICATE_HELP: &str = "\
Examples:
  clusterctl user set alice --allow-certificate
  clusterctl cluster certificate --user alice --dir alice

A certificate is for clients that can't send a token. It is valid for --ttl, or until the cluster
key is rotated.";

#[derive(Debug, clap::Args)]
#[command(after_help = ROTATE_HELP)]
pub(crate) struct RotateArgs {
    #[command(flatten)]
    wait: WaitFlags,
}

#[derive(Debug, clap::Args)]
#[command(after_help = CERTIFICATE_HELP)]
pub(crate) struct CertificateArgs {
    /// Name of the user
    #[arg(long, value_name = "NAME", value_parser = parse_user_name)]
    user: String,
    /// Directory for ca.pem, cert.pem and key.pem
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// How long the certificate is valid
    #[arg(long, value_name = "DURATION", default_value = "90d")]
    #[arg(value_parser = crate::token::parse_ttl)]
    ttl: Duration,
}

pub(super) async fn print(client: &Client, out: &mut Printer) -> Result<ExitCode> {
    out.bytes(fetch_key(client).await?.text().as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// Runs `cluster certificate`: fetches the cluster key, and signs a user's client certificate with
/// it on this machine.
pub(super) async fn issue_certificate(
    args: &CertificateArgs,
    client: &Client,
    out: &mut Printer,
) -> Result<ExitCode> {
    let name = &args.user;
    let is_allowed =
        client.get::<User>(name).await?.spec.is_some_and(|spec| spec.allow_certificate);
    ensure!(
        is_allowed,
        "user/{name} may not use certificates; run `clusterctl user set {name} \
         --allow-certificate`"
    );

    let subject = CertificateSubject::new(Peer::User(args.user.clone()), args.ttl);
    let cluster_key = fetch_key(client).await?;
    let credentials = cluster_key.credentials(&subject)?;
    credentials.save(&CertificateFiles::in_dir(&args.dir))?;

    out.line(format_args!(
        "{} has the certificate and key of user/{}",
        args.dir.display(),
        args.user
    ))?;

    Ok(ExitCode::SUCCESS)
}

/// Starts a rotation of the cluster key, updates this machine's copies of the key and the CA
/// certificate, and by default waits until the new key is in use.
pub(super) async fn rotate(
    args: &RotateArgs,
    connection: &Connection,
    out: &mut Printer,
) -> Result<ExitCode> {
    let client = &connection.client()?;
    let status = best_status(client).await?;

    // A new rotation needs all schedulers. If one is already under way, the request below starts no
    // other, so the user may repeat this command even while a scheduler is down.
    let is_rotating = !status.key_rotation.is_empty();
    if !is_rotating
        && let Some(down) = status.schedulers.iter().find(|scheduler| !scheduler.reachable)
    {
        bail!("a rotation needs all schedulers; start or remove scheduler {}", down.id);
    }

    let request = RotateClusterKeyRequest { validate_only: false };
    let started = client
        .call(async |channel| TrustServiceClient::new(channel).rotate_cluster_key(request).await)
        .await?;

    // Backups use the new key from now on, so it is saved before the wait. The client stays with
    // the scheduler that has started the rotation, which already has that key.
    save_key_locally(&status.cluster_id, client, out).await?;
    replace_ca_in_contexts(connection, &started.ca_certificate)?;

    if !args.wait.is_enabled() {
        out.line(format_args!(
            "rotating to cluster key {}; `clusterctl cluster status` shows the progress",
            started.number
        ))?;
        return Ok(ExitCode::SUCCESS);
    }

    with_timeout(client, "waiting for the rotation", out, async |out| {
        wait_until_in_use(started.number, client, out).await
    })
    .await?;
    out.line(format_args!("cluster key {} is in use", started.number))?;
    out.note(
        "Client certificates and join tokens must be issued again. Other users' contexts work, \
         but also trust the old key",
    );

    Ok(ExitCode::SUCCESS)
}

/// Saves a new CA certificate in the contexts of this cluster: those that have the same one as
/// `connection`.
fn replace_ca_in_contexts(connection: &Connection, new_ca: &str) -> Result<()> {
    let mut config = ClientConfig::load()?;
    let mut has_changed = false;
    for context in config.contexts.values_mut() {
        if context.ca.is_some() && context.ca == connection.saved_ca {
            context.ca = Some(new_ca.to_owned());
            has_changed = true;
        }
    }

    if has_changed {
        config.save()?;
    }
    Ok(())
}

async fn wait_until_in_use(number: u32, client: &Client, out: &mut Printer) -> Result<()> {
    let mut waiting = Spinner::new(out);
    loop {
        let status = best_status(client).await?;
        if status.key_number >= number {
            return Ok(());
        }
        if !status.key_rotation.is_empty() {
            waiting.set_message(out, status.key_rotation);
        }
        tokio::time::sleep(ROTATION_POLL_INTERVAL).await;
    }
}

/// Saves the cluster key next to the contexts, so that it survives the loss of all schedulers.
pub(super) async fn save_key_locally(
    cluster_id: &str,
    client: &Client,
    out: &mut Printer,
) -> Result<()> {
    ensure!(cluster_id.chars().all(|c| c.is_ascii_hexdigit()), "invalid cluster ID {cluster_id:?}");
    let path = key_path(cluster_id)?;
    replace_predecessor(&path, &fetch_key(client).await?)?;
    out.note(format_args!(
        "The cluster key is in {}. Keep it safe: a restore needs it",
        path.display()
    ));
    Ok(())
}

/// Writes a key file, unless that would lose a key: another cluster may claim this one's ID.
fn replace_predecessor(path: &Path, key: &ClusterKey) -> Result<()> {
    let is_successor =
        ClusterKey::load(path).ok().is_none_or(|old| key.text().starts_with(&old.text()));
    ensure!(
        is_successor,
        "{} has a key that the cluster lacks; move it, and save `clusterctl cluster key`",
        path.display()
    );
    Ok(key.save(path)?)
}

/// Warns if the saved copy of the cluster key is from before somebody else's rotation.
pub(super) fn warn_if_copy_is_stale(status: &Cluster, out: &mut Printer) {
    let Ok(path) = key_path(&status.cluster_id) else { return };
    if ClusterKey::load(&path).is_ok_and(|key| key.number() < status.key_number) {
        let path = path.display();
        out.warning(format_args!(
            "a restore needs a newer cluster key; run `clusterctl cluster key > {path}`"
        ));
    }
}

async fn fetch_key(client: &Client) -> Result<ClusterKey> {
    let get = async |channel| {
        TrustServiceClient::new(channel).get_cluster_key(GetClusterKeyRequest {}).await
    };
    Ok(ClusterKey::parse(&client.call(get).await?.text)?)
}

fn parse_user_name(text: &str) -> Result<String, &'static str> {
    if !is_label(text) {
        return Err("must be 1 to 63 characters of a-z, 0-9 and '-'");
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::{ClusterKey, replace_predecessor};

    #[test]
    fn only_a_later_key_of_the_same_cluster_replaces_the_copy() {
        let dir = tempfile::tempdir().unwrap();
        let path = &dir.path().join("key");
        let first = ClusterKey::generate().unwrap();
        let second = first.rotated().unwrap();
        replace_predecessor(path, &first).unwrap();
        replace_predecessor(path, &second).unwrap();

        for other in [first.rotated().unwrap(), first, ClusterKey::generate().unwrap()] {
            replace_predecessor(path, &other).unwrap_err();
        }

        assert_eq!(ClusterKey::load(path).unwrap().text(), second.text());
    }
}
