//! Has a scheduler check who may read metrics. While none responds, the last verdicts hold, because
//! that is when metrics are needed most.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use dray_pki::connect::ExpectedPeer;
use dray_pki::tls::{Peer, PeerCertificate, PeerError};
use dray_proto::internal::UserCredential;
use dray_proto::internal::access_service_client::AccessServiceClient;
use dray_proto::internal::user_credential::Credential;
use hyper::header::AUTHORIZATION;
use hyper::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::Code;

use super::Refusal;
use crate::handle::NodeHandle;
use crate::machine::Machine;

/// How long a credential is accepted without asking again. Balances how long a revoked one works
/// against the calls that all nodes make to the schedulers.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How long each scheduler gets to answer. Five of them in turn fit into Prometheus' default
/// timeout of ten seconds.
const CHECK_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The least time between two checks of unknown tokens. Anybody can send them, so this limits a
/// node to ten calls to the schedulers per second.
const STRANGER_DELAY: Duration = Duration::from_millis(100);
/// Bounds the cache of accepted credentials. A judgment: far more than the scrapers of a cluster.
const ACCEPTED_MAX: usize = 64;

pub(super) struct Access {
    machine: Machine,
    node: NodeHandle,
    /// When each accepted credential was last checked.
    accepted: Mutex<HashMap<Credential, Instant>>,
    /// Held while an unknown token is checked, so that strangers can't flood the schedulers through
    /// the nodes.
    stranger: tokio::sync::Mutex<()>,
}

/// A scheduler's answer to whether a credential may read metrics.
enum Verdict {
    Accepted,
    Refused(Refusal),
}

impl Access {
    pub(super) fn new(machine: &Machine, node: &NodeHandle) -> Access {
        Access {
            machine: machine.clone(),
            node: node.clone(),
            accepted: Mutex::default(),
            stranger: Default::default(),
        }
    }

    /// Decides whether a request may read metrics, by its token or else its client certificate.
    pub(super) async fn authorize(
        &self,
        headers: &HeaderMap,
        peer: &PeerCertificate,
    ) -> Result<(), Refusal> {
        let credential = credential_of(headers, peer)?;
        let last_accepted_at = self.accepted.lock().get(&credential).copied();
        if last_accepted_at.is_some_and(|at| at.elapsed() < RECHECK_INTERVAL) {
            return Ok(());
        }
        let was_accepted = last_accepted_at.is_some();

        // Anybody can make up a token, so unknown ones are checked one at a time, with a delay.
        let is_unknown_token = !was_accepted && matches!(credential, Credential::Authorization(_));
        let _stranger_guard = if is_unknown_token {
            let guard = self.stranger.lock().await;
            tokio::time::sleep(STRANGER_DELAY).await;
            Some(guard)
        } else {
            None
        };

        match self.ask_schedulers(&credential).await {
            Some(Verdict::Accepted) => {}
            Some(Verdict::Refused(refusal)) => {
                self.accepted.lock().remove(&credential);
                return Err(refusal);
            }
            // If no scheduler responds, a credential that was accepted before stays accepted.
            None if was_accepted => {}
            None => {
                let message = "no scheduler responds to check the user".into();
                return Err((StatusCode::SERVICE_UNAVAILABLE, message));
            }
        }

        self.accept(credential);
        Ok(())
    }

    fn accept(&self, credential: Credential) {
        let mut accepted = self.accepted.lock();
        accepted.insert(credential, Instant::now());
        if accepted.len() > ACCEPTED_MAX
            && let Some(oldest) = accepted.values().min().copied()
        {
            accepted.retain(|_, at| *at > oldest);
        }
    }

    /// Returns the verdict of the first scheduler that has one.
    async fn ask_schedulers(&self, credential: &Credential) -> Option<Verdict> {
        for scheduler in self.node.schedulers(&self.machine.config.schedulers) {
            if let Ok(Some(verdict)) = timeout(CHECK_TIMEOUT, self.ask(scheduler, credential)).await
            {
                return Some(verdict);
            }
        }
        None
    }

    /// Asks one scheduler whether a credential may read metrics. `None` means that it gave no
    /// verdict.
    async fn ask(&self, scheduler: SocketAddr, credential: &Credential) -> Option<Verdict> {
        let channel = self
            .machine
            .credentials
            .channel_to(&scheduler.to_string(), ExpectedPeer::AnyScheduler)
            .ok()?;

        let request = UserCredential { credential: Some(credential.clone()) };
        match AccessServiceClient::new(channel).check_metrics_access(request).await {
            Ok(_) => Some(Verdict::Accepted),
            Err(status) => {
                let http_status = match status.code() {
                    Code::Unauthenticated => StatusCode::UNAUTHORIZED,
                    Code::PermissionDenied => StatusCode::FORBIDDEN,
                    _ => return None,
                };
                Some(Verdict::Refused((http_status, status.message().into())))
            }
        }
    }
}

/// Returns a request's token or, if it has none, the user of its client certificate.
fn credential_of(headers: &HeaderMap, peer: &PeerCertificate) -> Result<Credential, Refusal> {
    if let Some(header) = headers.get(AUTHORIZATION) {
        return Ok(Credential::Authorization(header.to_str().unwrap_or_default().into()));
    }

    match peer.as_ref().map(|client| &client.peer) {
        Ok(Peer::User(name)) => Ok(Credential::User(name.clone())),
        _ => Err((StatusCode::UNAUTHORIZED, PeerError::NoCertificate.to_string())),
    }
}
