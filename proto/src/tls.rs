//! Mutual TLS: a process's own credentials, and the identity of its peer.
//!
//! Every TCP connection between Dray's components uses mutual TLS with certificates from the cluster CA. A
//! certificate's URI SAN identifies its holder: `dray://scheduler/<id>`, `dray://node/<name>` or
//! `dray://user/<name>`.

use crate::status::Reason;
use dray_model::NodeName;
use rustls::CipherSuite;
use rustls::crypto::ring;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::fmt;
use std::path::{Path, PathBuf};
use x509_parser::extensions::{GeneralName, ParsedExtension};

/// The DNS name in every server certificate. Clients need not know a server's host name, because the URI SAN
/// determines its identity.
pub const SERVER_NAME: &str = "dray";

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
        let (kind, name) =
            uri.strip_prefix("dray://").and_then(|rest| rest.split_once('/')).ok_or_else(unknown)?;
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
    /// Reads the identity from a DER-encoded certificate.
    ///
    /// # Errors
    /// Fails if the certificate is malformed or has no valid `dray://` URI SAN.
    pub fn of_certificate(der: &[u8]) -> Result<Peer, PeerError> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|_| PeerError::Malformed)?;
        let names = certificate.extensions().iter().find_map(|e| match e.parsed_extension() {
            ParsedExtension::SubjectAlternativeName(names) => Some(&names.general_names),
            _ => None,
        });
        let uri = names.into_iter().flatten().find_map(|name| match name {
            GeneralName::URI(uri) if uri.starts_with("dray://") => Some(*uri),
            _ => None,
        });
        uri.ok_or(PeerError::MissingIdentity)?.parse()
    }

    /// Identifies the sender of a request: the `Peer` that the listener has put into the request's extensions,
    /// or else the holder of the client certificate.
    ///
    /// # Errors
    /// Returns `UNAUTHENTICATED` if there is neither, or if the certificate has no valid identity.
    pub fn of_request<T>(request: &tonic::Request<T>) -> Result<Peer, tonic::Status> {
        if let Some(stated) = request.extensions().get::<Peer>() {
            return Ok(stated.clone());
        }
        let certificates = request.peer_certs().unwrap_or_default();
        let leaf = certificates.first().ok_or(PeerError::NoCertificate);
        leaf.and_then(|leaf| Peer::of_certificate(leaf))
            .map_err(|e| Reason::Unauthenticated.status(e.to_string()))
    }
}

/// Paths of a process's TLS certificate files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The cluster CA's certificate, PEM.
    pub ca: PathBuf,
    /// The process's own certificate, PEM.
    pub cert: PathBuf,
    /// The process's private key, PEM.
    pub key: PathBuf,
}

/// Failure to read a certificate or key file.
#[derive(Debug, thiserror::Error)]
#[error("failed to read {path}")]
pub struct CertificateFileError {
    path: PathBuf,
    #[source]
    cause: std::io::Error,
}

/// A process's TLS credentials: its certificate and private key, and the CA that it trusts.
#[derive(Clone)]
pub struct Credentials {
    pub(crate) ca: Vec<u8>,
    pub(crate) cert: Vec<u8>,
    pub(crate) key: Vec<u8>,
}

impl fmt::Debug for Credentials {
    /// Omits all fields, so that the private key never appears in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Reads the CA certificate, the process's certificate and its private key from disk.
    pub fn load(files: &CertificateFiles) -> Result<Credentials, CertificateFileError> {
        let read = |path: &Path| {
            std::fs::read(path).map_err(|cause| CertificateFileError { path: path.into(), cause })
        };
        Ok(Credentials { ca: read(&files.ca)?, cert: read(&files.cert)?, key: read(&files.key)? })
    }

    /// Returns credentials without a certificate, for a client that authenticates with a token. `ca` is PEM.
    pub fn anonymous(ca: Vec<u8>) -> Credentials {
        Credentials { ca, cert: Vec::new(), key: Vec::new() }
    }

    /// Returns the certificates of the trusted CAs, as PEM.
    pub fn ca(&self) -> String {
        String::from_utf8_lossy(&self.ca).into_owned()
    }

    /// Returns the identity in the process's own certificate.
    pub fn identity(&self) -> Result<Peer, PeerError> {
        Peer::of_certificate(&CertificateDer::from_pem_slice(&self.cert).map_err(|_| PeerError::Malformed)?)
    }
}

/// Installs the process-wide rustls crypto provider. Call once at startup.
pub fn install_crypto() {
    let mut provider = ring::default_provider();
    // Prefer SHA-256: CPUs accelerate it but not SHA-384, which accounts for a third of a handshake's time.
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    // Fails only if a provider is already installed, which is harmless.
    let _ = provider.install_default();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_without_certificate_is_unauthenticated() {
        let mut request = tonic::Request::new(());
        assert_eq!(Peer::of_request(&request).unwrap_err().code(), tonic::Code::Unauthenticated);
        request.extensions_mut().insert(Peer::User("ann".into()));
        assert_eq!(Peer::of_request(&request).unwrap(), Peer::User("ann".into()));
    }

    #[test]
    fn peer_uris_round_trip_and_reject_invalid() {
        for text in ["dray://scheduler/2", "dray://node/node-1", "dray://user/admin"] {
            assert_eq!(text.parse::<Peer>().unwrap().to_string(), text);
        }
        for text in
            ["", "dray://node/", "dray://node/A", "dray://pod/x", "https://node/x", "dray://scheduler/x"]
        {
            assert!(text.parse::<Peer>().is_err(), "{text}");
        }
    }
}
