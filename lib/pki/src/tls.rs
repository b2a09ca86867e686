//! Mutual TLS: a process's own credentials, and the identity of its peer.
//!
//! Every TCP connection between Dray's components uses mutual TLS with certificates from the
//! cluster CA. A certificate's URI SAN identifies its holder: `dray://scheduler/<id>`,
//! `dray://node/<name>` or `dray://user/<name>`.

mod connection;
mod credentials;
mod verifier;

use std::fmt;
use std::sync::Arc;

pub use connection::{Connection, PeerCertificate};
pub(crate) use connection::{HTTP_2, PAGE_STREAM};
pub use credentials::{CertificateFiles, Credentials, CredentialsError};
pub(crate) use credentials::{certificates, lock_parent, write_private};
use dray_model::NodeName;
use dray_proto::status::Reason;
use ring::digest::{SHA256, digest};
use rustls::CipherSuite;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

/// The DNS name in every scheduler's certificate, for standard clients. Dray's own check the URI
/// SAN.
pub const SERVER_NAME: &str = "dray";
/// The DNS name in every node's certificate, for Prometheus.
pub const NODE_SERVER_NAME: &str = "dray-node";

/// The identity that a TLS certificate asserts: a scheduler, a node or a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// A scheduler, by its Raft id.
    Scheduler(u64),
    /// A node's agent.
    Node(NodeName),
    /// An API user, either a person or automation, by name.
    User(String),
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Peer::Scheduler(id) => write!(f, "dray://scheduler/{id}"),
            Peer::Node(name) => write!(f, "dray://node/{name}"),
            Peer::User(name) => write!(f, "dray://user/{name}"),
        }
    }
}

impl std::str::FromStr for Peer {
    type Err = PeerError;
    fn from_str(uri: &str) -> Result<Self, PeerError> {
        let unknown = || PeerError::Unknown(uri.into());
        let (kind, name) = uri
            .strip_prefix("dray://")
            .and_then(|rest| rest.split_once('/'))
            .ok_or_else(unknown)?;

        match kind {
            "scheduler" => name.parse().map(Peer::Scheduler).map_err(|_| unknown()),
            "node" => name.parse().map(Peer::Node).map_err(|_| unknown()),
            "user" if !name.is_empty() => Ok(Peer::User(name.into())),
            _ => Err(unknown()),
        }
    }
}

/// Why no identity could be read from a peer's certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    #[error("a token or a client certificate is required; see docs/users.md")]
    NoCertificate,
    /// The certificate is not valid X.509.
    #[error("failed to parse the peer's certificate")]
    Malformed,
    /// The certificate has no `dray://` URI SAN.
    #[error("the peer's certificate has no dray:// URI name")]
    MissingIdentity,
    /// The URI does not identify a scheduler, a node or a user.
    #[error("{0:?} is not a valid Dray scheduler, node or user identity")]
    Unknown(String),
}

impl Peer {
    /// Identifies the sender of a request.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` without a client certificate, like [`Certificate::of_request`].
    pub fn of_request<T>(request: &tonic::Request<T>) -> Result<Peer, tonic::Status> {
        Ok(Certificate::of_request(request)?.peer.clone())
    }
}

/// What Dray reads from a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    pub peer: Peer,
    pub key: PublicKey,
    /// The common name of the CA that has signed the certificate.
    pub issuer: String,
    /// The period of validity, in Unix milliseconds.
    pub starts_ms: u64,
    pub expires_ms: u64,
}

/// The bits of a public key. A daemon's is a point on the curve P-256.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey(pub(crate) Vec<u8>);

impl PublicKey {
    /// Returns the hash by which the cluster lists and revokes the key.
    pub fn id(&self) -> String {
        hex::encode(digest(&SHA256, &self.0))
    }
}

impl Certificate {
    /// Returns the client certificate of a request's connection.
    ///
    /// # Errors
    /// Returns `UNAUTHENTICATED` if there is none.
    pub fn of_request<T>(request: &tonic::Request<T>) -> Result<Arc<Certificate>, tonic::Status> {
        let certificate = request.extensions().get::<PeerCertificate>().cloned();
        let certificate = certificate.unwrap_or(Err(PeerError::NoCertificate));
        certificate.map_err(|error| Reason::Unauthenticated.status(error.to_string()))
    }

    fn first_of(chain: &[CertificateDer<'_>]) -> Result<Certificate, PeerError> {
        Certificate::parse(chain.first().ok_or(PeerError::NoCertificate)?)
    }

    fn parse(der: &[u8]) -> Result<Certificate, PeerError> {
        let (_, certificate) =
            x509_parser::parse_x509_certificate(der).map_err(|_| PeerError::Malformed)?;
        let names = certificate.subject_alternative_name().map_err(|_| PeerError::Malformed)?;
        let uri =
            names.iter().flat_map(|names| &names.value.general_names).find_map(|name| match name {
                GeneralName::URI(uri) if uri.starts_with("dray://") => Some(*uri),
                _ => None,
            });

        let issuer = certificate.issuer().iter_common_name().find_map(|name| name.as_str().ok());
        let ms = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1000);
        Ok(Certificate {
            peer: uri.ok_or(PeerError::MissingIdentity)?.parse()?,
            key: PublicKey(certificate.public_key().subject_public_key.data.to_vec()),
            issuer: issuer.unwrap_or_default().into(),
            starts_ms: ms(certificate.validity().not_before),
            expires_ms: ms(certificate.validity().not_after),
        })
    }
}

pub(crate) fn certificate_pem(der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der), config)
}

/// The algorithms of every TLS connection.
pub fn crypto_provider() -> CryptoProvider {
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, as docs/security.md says"
    )]
    let mut provider = rustls::crypto::ring::default_provider();
    // Prefer SHA-256: CPUs accelerate it, but not SHA-384.
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    provider
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_without_certificate_is_unauthenticated() {
        let request = tonic::Request::new(());
        assert_eq!(Peer::of_request(&request).unwrap_err().code(), tonic::Code::Unauthenticated);
    }

    #[test]
    fn peer_uris_round_trip_and_reject_invalid() {
        for text in ["dray://scheduler/2", "dray://node/node-1", "dray://user/admin"] {
            assert_eq!(text.parse::<Peer>().unwrap().to_string(), text);
        }

        for text in [
            "",
            "dray://node/",
            "dray://node/A",
            "dray://pod/x",
            "https://node/x",
            "dray://scheduler/x",
        ] {
            assert!(text.parse::<Peer>().is_err(), "{text}");
        }
    }
}
