//! Asks the ingress what it has loaded, and which certificates it presents.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use dray_model::health::Scheme;
use dray_model::ingress::STATUS_PORT;
use dray_proto::internal::InspectIngressResponse;
use rustls::pki_types::ServerName;

use super::{check, http, tls};

const HTTPS_PORT: u16 = 443;

/// Asks the ingress at `ip` whether it answers at `status_path`, and if so, which certificate it
/// presents for each of `hosts`. A host without a certificate is left out.
pub(crate) async fn inspect_ingress(
    ip: Ipv4Addr,
    status_path: &str,
    hosts: Vec<String>,
) -> InspectIngressResponse {
    let loaded = answers_at(ip, status_path).await;
    let mut found = InspectIngressResponse { loaded, ..Default::default() };
    if loaded {
        for host in hosts {
            if let Some(der) = certificate(ip, &host).await {
                found.certificates.insert(host, der.into());
            }
        }
    }

    found
}

async fn answers_at(ip: Ipv4Addr, status_path: &str) -> bool {
    let Ok(stream) = check::connect(ip, STATUS_PORT).await else { return false };
    let headers = BTreeMap::new();
    http::get(stream, Scheme::Http, status_path, &headers).await.is_ok()
}

async fn certificate(ip: Ipv4Addr, host: &str) -> Option<Vec<u8>> {
    let name = ServerName::try_from(host.replace('*', "any-name")).ok()?;
    let stream = tls::connect(check::connect(ip, HTTPS_PORT).await.ok()?, name).await.ok()?;
    Some(stream.get_ref().1.peer_certificates()?.first()?.to_vec())
}
