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

/// How long a credential is accepted without asking again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How long each scheduler gets to answer. Five of them in turn fit into Prometheus' default
/// timeout of ten seconds.
const CHECK_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The least time between two checks of unknown tokens.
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
    pub(super) async fn check(
        &self,
        headers: &HeaderMap,
        peer: &PeerCertificate,
    ) -> Result<(), Refusal> {
        let credential =
            match (headers.get(AUTHORIZATION), peer.as_ref().map(|client| &client.peer)) {
                (Some(header), _) => {
                    Credential::Authorization(header.to_str().unwrap_or_default().into())
                }
                (None, Ok(Peer::User(name))) => Credential::User(name.clone()),
                (None, _) => {
                    return Err((StatusCode::UNAUTHORIZED, PeerError::NoCertificate.to_string()));
                }
            };
        let last_accepted_at = self.accepted.lock().get(&credential).copied();

        let _stranger_guard = match last_accepted_at {
            Some(at) if at.elapsed() < RECHECK_INTERVAL => return Ok(()),
            // Anybody can make up a token, so the checks of unknown ones are rate-limited.
            None if matches!(credential, Credential::Authorization(_)) => {
                let guard = self.stranger.lock().await;
                tokio::time::sleep(STRANGER_DELAY).await;
                Some(guard)
            }
            Some(_) | None => None,
        };

        match self.ask_any(&credential).await {
            Some(Err(refusal)) => {
                self.accepted.lock().remove(&credential);
                return Err(refusal);
            }
            None if last_accepted_at.is_none() => {
                return Err((
                    StatusCode::SERVICE_UNAVAILABLE,
                    "no scheduler responds to check the user".into(),
                ));
            }
            // If no scheduler responds, a credential that was accepted before stays accepted.
            Some(Ok(())) | None => self.accept(credential),
        }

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
    async fn ask_any(&self, credential: &Credential) -> Option<Result<(), Refusal>> {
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
    async fn ask(
        &self,
        scheduler: SocketAddr,
        credential: &Credential,
    ) -> Option<Result<(), Refusal>> {
        let channel = self
            .machine
            .credentials
            .channel_to(&scheduler.to_string(), ExpectedPeer::AnyScheduler)
            .ok()?;

        let request = UserCredential { credential: Some(credential.clone()) };
        let Err(status) = AccessServiceClient::new(channel).check_metrics_access(request).await
        else {
            return Some(Ok(()));
        };

        match status.code() {
            Code::Unauthenticated => Some(Err((StatusCode::UNAUTHORIZED, status.message().into()))),
            Code::PermissionDenied => Some(Err((StatusCode::FORBIDDEN, status.message().into()))),
            _ => None,
        }
    }
}
