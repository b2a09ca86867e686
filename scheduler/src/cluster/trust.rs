//! Renews the certificates of daemons, tells them whom to trust, and carries out rotations of the
//! cluster key.
//!
//! ```text
//! rotation starts -> every scheduler saves the new key
//!                 -> daemons trust both CAs, and get certificates from the new
//!                 -> rotation finishes: the old CA is dropped
//!                 -> the leader encrypts the secrets with the new key
//! ```
//!
//! A node that misses a rotation recognizes the schedulers by their cross-signed CA, and they
//! recognize its key.

use std::time::Duration;

use anyhow::Context as _;
use dray_pki::authority::CertificateSubject;
use dray_pki::tls::{Certificate, Credentials, Peer, PublicKey};
use dray_proto::internal::{Renewal, VoterStatus};
use dray_scheduler_core::trust::TrustChange;
use dray_scheduler_core::{Op, State};
use imbl::OrdMap;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tonic::Status;

use crate::cluster::Cluster;
use crate::cluster::vault::Vault;
use crate::config::Config;

/// Interval at which a scheduler updates its own key and credentials. A small part of
/// [`RENEWAL_MS`], which counts on it.
const RENEW_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the leader checks whether a rotation can advance. Small beside [`RENEWAL_MS`],
/// for which a rotation waits anyway.
const ROTATION_INTERVAL: Duration = Duration::from_secs(1);
/// Time within which every connected daemon has a certificate from a new CA. Five default heartbeat
/// intervals, which leaves a margin for slow nodes.
const RENEWAL_MS: u64 = 5_000;

/// Keeps one daemon's credentials current.
#[derive(Debug)]
pub struct Renewer {
    subject: CertificateSubject,
    daemon_key: PublicKey,
    /// The name of the CA that has issued the daemon's certificate.
    issuer: String,
    /// What the daemon was last told to trust.
    sent: Option<Trusted>,
}

/// Which certificates a daemon accepts. A CA has the number of its cluster key.
#[derive(Debug, PartialEq)]
struct Trusted {
    oldest_ca: u32,
    newest_ca: u32,
    revoked: OrdMap<String, u64>,
}

impl Renewer {
    pub fn new(current: &Certificate) -> Renewer {
        let mut renewer = Renewer::without_certificate(current.peer.clone(), current.key.clone());
        renewer.subject.expires_ms = current.expires_ms;
        renewer.issuer = current.issuer.clone();
        renewer
    }

    pub fn without_certificate(peer: Peer, daemon_key: PublicKey) -> Renewer {
        let subject = CertificateSubject { peer, addresses: Vec::new(), expires_ms: 0 };
        Renewer { subject, daemon_key, issuer: String::new(), sent: None }
    }

    /// Returns what the daemon must be sent now, if anything: the CAs to trust, the revoked keys,
    /// and a new certificate if one is due. Otherwise the certificate is empty.
    ///
    /// # Errors
    /// `INTERNAL` if a certificate is due and can't be issued. The next call tries again.
    pub fn next(&mut self, cluster: &Cluster) -> Result<Option<Renewal>, Status> {
        let cluster_key = cluster.vault().key();
        let time_ms = cluster.now_ms();
        let trusted = cluster.handle().view(|state| Trusted {
            oldest_ca: oldest_trusted(state, cluster_key.number()),
            newest_ca: cluster_key.number(),
            revoked: state.trust().revoked.clone(),
        });
        let lifetime_ms =
            u64::try_from(cluster.certificate_lifetime().as_millis()).unwrap_or(u64::MAX);

        let remaining_ms = self.subject.expires_ms.saturating_sub(time_ms);
        let is_due =
            !is_fresh(remaining_ms, lifetime_ms) || self.issuer != cluster_key.issuer_name();
        if !is_due && self.sent.as_ref() == Some(&trusted) {
            return Ok(None);
        }

        let mut certificate = String::new();
        if is_due {
            let subject =
                CertificateSubject { expires_ms: time_ms + lifetime_ms, ..self.subject.clone() };
            certificate = cluster_key
                .issue(&subject, &self.daemon_key)
                .map_err(|error| Status::internal(error.to_string()))?;
            self.subject = subject;
            self.issuer = cluster_key.issuer_name();
        }

        let roots = cluster_key.roots_since(trusted.oldest_ca);
        let revoked_keys = trusted.revoked.keys().cloned().collect();
        self.sent = Some(trusted);
        Ok(Some(Renewal { certificate, roots, revoked_keys, time_ms }))
    }
}

/// Whether a certificate needs no renewal yet. It is renewed after a third of its lifetime, or if
/// it is valid for longer than a new one would be.
fn is_fresh(remaining_ms: u64, lifetime_ms: u64) -> bool {
    // The extra 1000 ms allow for its expiry being rounded up to a second.
    (lifetime_ms / 3 * 2..=lifetime_ms + 1000).contains(&remaining_ms)
}

/// Returns the number of the oldest trusted CA, given the newest one in this scheduler's file.
///
/// After a crash, the file may be ahead of the state, and the scheduler needs the others, which may
/// not have the new key yet. A scheduler that is empty or was restored is also behind its file, but
/// then the old key may be stolen.
fn oldest_trusted(state: &State, newest: u32) -> u32 {
    let trust = state.trust();
    let identity = state.identity();
    let may_be_rotating =
        trust.rotation.is_some() || (identity.cluster().is_some() && identity.hold().is_none());
    if may_be_rotating && trust.key_number() + 1 == newest { newest - 1 } else { newest }
}

/// Issues this scheduler's certificate. It and its key never leave memory.
///
/// # Errors
/// Fails if the private key can't be generated, or the certificate can't be signed.
pub fn own_credentials(config: &Config, vault: &Vault) -> anyhow::Result<Credentials> {
    let subject = CertificateSubject::new(Peer::Scheduler(config.id), config.certificate_lifetime);
    Ok(vault
        .key()
        .credentials(&CertificateSubject { addresses: vec![config.advertise.ip()], ..subject })?)
}

/// Updates this scheduler's credentials, and returns the loop that keeps them and its cluster key
/// current.
///
/// # Errors
/// Fails if `credentials` has no certificate, or if the first renewal fails. The loop logs later
/// failures and retries.
pub fn start_renewing(
    cluster: Cluster,
    credentials: Credentials,
) -> anyhow::Result<impl Future<Output = ()>> {
    let handle = cluster.handle().clone();
    credentials.accept_enrolled(move |node, key| {
        handle.view(|state| state.trust().is_enrolled(node, key))
    });

    let mut renewer =
        Renewer::new(&credentials.certificate().context("the scheduler has no certificate")?);
    renewer.subject.addresses.push(cluster.address().ip());

    renew(&cluster, &credentials, &mut renewer)?;

    Ok(keep_renewing(cluster, credentials, renewer))
}

/// Saves each new cluster key, and renews this scheduler's credentials. Never returns.
async fn keep_renewing(cluster: Cluster, credentials: Credentials, mut renewer: Renewer) {
    let mut last_error = None;
    loop {
        sleep(RENEW_INTERVAL).await;
        let installed = install_key(&cluster).await;
        let renewed = renew(&cluster, &credentials, &mut renewer);

        // A lasting failure is logged once.
        let error = installed.and(renewed).err().map(|error| format!("{error:#}"));
        if error != last_error
            && let Some(error) = &error
        {
            tracing::error!("failed to update this scheduler's keys: {error}");
        }
        last_error = error;
    }
}

fn renew(
    cluster: &Cluster,
    credentials: &Credentials,
    renewer: &mut Renewer,
) -> anyhow::Result<()> {
    credentials.set_time(cluster.now_ms());
    if let Some(renewal) = renewer.next(cluster)? {
        credentials.renew(&renewal)?;
    }
    Ok(())
}

async fn install_key(cluster: &Cluster) -> anyhow::Result<()> {
    let trust = cluster.handle().view(|state| state.trust().clone());
    let vault = cluster.vault().clone();
    let own = vault.key().number();
    let needed = trust.key_number();
    anyhow::ensure!(
        own >= needed,
        "cluster.key has key {own}, but the cluster uses key {needed}; replace the file"
    );

    match trust.rotation {
        Some(rotation) if own == needed => {
            spawn_blocking(move || vault.install(&rotation.key)).await?
        }
        Some(_) | None => Ok(()),
    }
}

/// Finishes rotations and encrypts secrets with the key in use, whenever this scheduler is the
/// leader.
pub async fn finish_rotations(cluster: Cluster) {
    let mut raft_status = cluster.handle().subscribe_status();
    while raft_status.wait_for(|raft_status| raft_status.is_leader).await.is_ok() {
        if let Err(error) = advance_rotation(&cluster).await {
            tracing::warn!("failed to finish the rotation of the cluster key; retrying: {error:#}");
        }
        sleep(ROTATION_INTERVAL).await;
    }
}

/// Takes the leader's next step of a key rotation: finishes the rotation once every scheduler has
/// the new key and nothing blocks it, and afterwards encrypts the secrets with that key.
async fn advance_rotation(cluster: &Cluster) -> anyhow::Result<()> {
    let state = cluster.handle().view(State::clone);
    let own_key_number = cluster.vault().key().number();
    // This scheduler's key is newer than the state's during a rotation, and also after a restore of
    // a backup that is older than the key.
    if own_key_number > state.trust().key_number() {
        let statuses = cluster.statuses().await;
        let all_have_it = statuses.iter().all(|status| status.key_number == own_key_number);
        if all_have_it && rotation_blocker(&state, &statuses, cluster.now_ms()).is_none() {
            cluster
                .propose_as_leader(Op::ChangeTrust(TrustChange::FinishRotation {
                    number: own_key_number,
                }))
                .await?;
        }
        return Ok(());
    }

    for secret in state.secrets() {
        if let Some(change) = cluster.vault().plan_reencrypt(secret, state.trust().key_number())? {
            cluster.propose_as_leader(Op::ChangeTrust(change)).await?;
        }
    }

    Ok(())
}

/// Returns what a rotation is waiting for, if one is in progress. Its end closes the connections
/// that were opened with certificates from the old CA.
pub fn rotation_blocker(state: &State, schedulers: &[VoterStatus], now_ms: u64) -> Option<String> {
    let renewed_ms = state.trust().rotation.as_ref()?.since_ms + RENEWAL_MS;
    if let Some(behind) = schedulers.iter().find(|one| one.key_number <= state.trust().key_number())
    {
        return Some(format!("waiting for scheduler {} to get the new key", behind.id));
    }

    if now_ms < renewed_ms + RENEWAL_MS {
        return Some("waiting for the nodes to renew their certificates".into());
    }

    // No migration ends during a hold.
    let mut running = state
        .migrations()
        .values()
        .filter(|one| !one.is_finished() && state.identity().hold().is_none());
    let earlier =
        running.find(|one| one.history.first().is_some_and(|first| first.at_ms < renewed_ms))?;
    Some(format!("waiting for migration {} to end", earlier.id))
}
