//! The cluster's certificate authority (CA): stores its key and certificate in a directory, and issues
//! certificates.
//!
//! Private keys are readable only by their owner, are written before their certificate, and never appear in
//! output. An existing CA or certificate is never replaced, so the cluster's trust does not change.

use crate::tls::{Credentials, Peer, SERVER_NAME};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use std::fs;
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The name of the file with the key that schedulers use to encrypt secrets. The CA directory and every
/// scheduler hold a copy of the same key.
pub const SECRETS_KEY_FILE: &str = "secrets.key";

/// The cluster's certificate authority, with its signing key loaded.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    dir: PathBuf,
}

/// The subject of a certificate to be issued.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateSubject {
    /// The identity that the certificate asserts.
    pub peer: Peer,
    /// The IPs on which the certificate's holder serves, listed as subject alternative names. Empty for a
    /// client.
    pub addresses: Vec<IpAddr>,
}

impl CertificateSubject {
    /// The certificate's common name: `scheduler-1`, a node name or a user name.
    fn name(&self) -> String {
        match &self.peer {
            Peer::Scheduler(id) => format!("scheduler-{id}"),
            Peer::Node(name) => name.to_string(),
            Peer::User(name) => name.clone(),
        }
    }

    fn is_server(&self) -> bool {
        match self.peer {
            Peer::Scheduler(_) | Peer::Node(_) => true,
            Peer::User(_) => false,
        }
    }

    fn alternative_names(&self) -> Result<Vec<SanType>, rcgen::Error> {
        let mut names = vec![SanType::URI(self.peer.to_string().try_into()?)];
        if self.is_server() {
            names.push(SanType::DnsName(SERVER_NAME.try_into()?));
        }
        // Standard clients recognize a scheduler by this name, so a node called `scheduler-1` must not get it.
        if matches!(self.peer, Peer::Scheduler(_)) {
            names.push(SanType::DnsName(self.name().try_into()?));
        }
        names.extend(self.addresses.iter().copied().map(SanType::IpAddress));
        Ok(names)
    }
}

/// Failure to create or load the CA, or to issue a certificate.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The directory contains no CA.
    #[error("no certificate authority in {0}: create one with `clusterctl cluster init`")]
    Absent(PathBuf),
    /// The directory already contains a certificate.
    #[error("a certificate already exists in {0}: move that directory away to issue a new one")]
    Exists(PathBuf),
    /// The CA's files can't be read.
    #[error("failed to read {path}")]
    Read {
        path: PathBuf,
        #[source]
        cause: std::io::Error,
    },
    /// A file or directory can't be written.
    #[error("failed to write {path}")]
    Write {
        path: PathBuf,
        #[source]
        cause: std::io::Error,
    },
    /// The CA's files are corrupt, or a name is not valid in a certificate.
    #[error("failed to create the certificate for {name}")]
    Sign {
        /// The certificate's subject, or the path of the corrupt CA certificate.
        name: String,
        #[source]
        cause: rcgen::Error,
    },
}

impl Authority {
    /// Loads the CA from `dir`, or creates it if it does not exist.
    pub fn ensure(dir: &Path) -> Result<Self, AuthorityError> {
        match Self::load(dir) {
            Err(AuthorityError::Absent(_)) => Self::create(dir),
            found => found,
        }
    }

    /// Loads the CA from `dir`.
    pub fn load(dir: &Path) -> Result<Self, AuthorityError> {
        let file = certificate_file(dir);
        if !file.exists() {
            return Err(AuthorityError::Absent(dir.to_owned()));
        }
        let certificate = read(&file)?;
        let key = read(&key_file(dir))?;
        let issuer = KeyPair::from_pem(&key)
            .and_then(|key| Issuer::from_ca_cert_pem(&certificate, key))
            .map_err(|cause| AuthorityError::Sign { name: file.display().to_string(), cause })?;
        Ok(Self { issuer, certificate, dir: dir.to_owned() })
    }

    fn create(dir: &Path) -> Result<Self, AuthorityError> {
        let name = "dray CA";
        let failed = |cause| AuthorityError::Sign { name: name.to_owned(), cause };
        let key = KeyPair::generate().map_err(failed)?;
        let mut params = valid_params(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(failed)?.pem();
        make_private_dir(dir)?;
        write(&key_file(dir), key.serialize_pem().as_bytes(), 0o600)?;
        write(&certificate_file(dir), certificate.as_bytes(), 0o644)?;
        Ok(Self { issuer: Issuer::new(params, key), certificate, dir: dir.to_owned() })
    }

    /// Issues a certificate, and writes `ca.pem`, `cert.pem` and `key.pem` to `dir`, which must not have a
    /// certificate yet. A scheduler also gets [`SECRETS_KEY_FILE`].
    pub fn issue(&self, holder: &CertificateSubject, dir: &Path) -> Result<(), AuthorityError> {
        if dir.join("cert.pem").exists() {
            return Err(AuthorityError::Exists(dir.to_owned()));
        }
        let Credentials { ca, cert, key } = self.credentials(holder)?;
        make_private_dir(dir)?;
        write(&dir.join("ca.pem"), &ca, 0o644)?;
        write(&dir.join("key.pem"), &key, 0o600)?;
        self.share_secrets_key(holder, dir)?;
        write(&dir.join("cert.pem"), &cert, 0o644)
    }

    /// Issues a certificate and its private key without writing them to disk.
    pub fn credentials(&self, holder: &CertificateSubject) -> Result<Credentials, AuthorityError> {
        let failed = |cause| AuthorityError::Sign { name: holder.name(), cause };
        let key = KeyPair::generate().map_err(failed)?;
        let mut params = valid_params(&holder.name());
        params.subject_alt_names = holder.alternative_names().map_err(failed)?;
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        Ok(Credentials {
            ca: self.certificate.clone().into(),
            cert: certificate.pem().into(),
            key: key.serialize_pem().into(),
        })
    }

    /// Like [`Authority::issue`], but keeps an existing certificate instead of failing.
    pub fn ensure_issued(&self, holder: &CertificateSubject, dir: &Path) -> Result<(), AuthorityError> {
        match self.issue(holder, dir) {
            Err(AuthorityError::Exists(_)) => self.share_secrets_key(holder, dir),
            issued => issued,
        }
    }

    /// Returns the key that schedulers use to encrypt secrets, and generates it if needed. The key is 32
    /// random bytes, in hexadecimal.
    pub fn ensure_secrets_key(&self) -> Result<String, AuthorityError> {
        let file = self.dir.join(SECRETS_KEY_FILE);
        if !file.exists() {
            let failed = |_| AuthorityError::Write {
                path: file.clone(),
                cause: std::io::Error::other("failed to generate random bytes"),
            };
            let key: [u8; 32] =
                ring::rand::generate(&ring::rand::SystemRandom::new()).map_err(failed)?.expose();
            write(&file, key.map(|byte| format!("{byte:02x}")).concat().as_bytes(), 0o600)?;
        }
        read(&file)
    }

    fn share_secrets_key(&self, holder: &CertificateSubject, dir: &Path) -> Result<(), AuthorityError> {
        let file = dir.join(SECRETS_KEY_FILE);
        if !matches!(holder.peer, Peer::Scheduler(_)) || file.exists() {
            return Ok(());
        }
        write(&file, self.ensure_secrets_key()?.as_bytes(), 0o600)
    }
}

fn certificate_file(dir: &Path) -> PathBuf {
    dir.join("ca.pem")
}

fn key_file(dir: &Path) -> PathBuf {
    dir.join("ca-key.pem")
}

/// Certificate parameters with a validity period from 2020 to 2040, so that neither expiry nor a wrong clock
/// breaks the cluster.
fn valid_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(2040, 1, 1);
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn make_private_dir(dir: &Path) -> Result<(), AuthorityError> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|cause| AuthorityError::Write { path: dir.to_owned(), cause })
}

fn read(file: &Path) -> Result<String, AuthorityError> {
    fs::read_to_string(file).map_err(|cause| AuthorityError::Read { path: file.to_owned(), cause })
}

/// Atomically writes a file with the given mode.
fn write(file: &Path, text: &[u8], mode: u32) -> Result<(), AuthorityError> {
    let fresh = file.with_extension("new");
    let written = || -> std::io::Result<()> {
        // An existing temporary file may be a symlink or belong to another user. If it can't be removed, the
        // open fails.
        let _ = fs::remove_file(&fresh);
        let mut options = fs::OpenOptions::new();
        options.write(true).create_new(true).mode(mode);
        let mut open = options.open(&fresh)?;
        open.write_all(text)?;
        open.sync_data()?;
        fs::rename(&fresh, file)
    };
    written().map_err(|cause| AuthorityError::Write { path: file.to_owned(), cause })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::CertificateFiles;
    use std::os::unix::fs::PermissionsExt;

    fn node(name: &str) -> CertificateSubject {
        CertificateSubject {
            peer: Peer::Node(name.parse().unwrap()),
            addresses: vec!["10.0.0.1".parse().unwrap()],
        }
    }

    fn files(dir: &Path) -> CertificateFiles {
        CertificateFiles { ca: dir.join("ca.pem"), cert: dir.join("cert.pem"), key: dir.join("key.pem") }
    }

    #[test]
    fn node_cannot_have_a_schedulers_dns_name() {
        let name = SanType::DnsName("scheduler-1".try_into().unwrap());
        let scheduler = CertificateSubject { peer: Peer::Scheduler(1), addresses: Vec::new() };
        assert!(scheduler.alternative_names().unwrap().contains(&name));
        assert!(!node("scheduler-1").alternative_names().unwrap().contains(&name));
    }

    #[test]
    fn keys_are_owner_only() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::ensure(&dir.path().join("ca")).unwrap();
        for peer in ["dray://scheduler/2", "dray://node/node-1", "dray://user/admin"] {
            let holder = CertificateSubject { peer: peer.parse().unwrap(), addresses: Vec::new() };
            let to = dir.path().join(holder.name());
            authority.issue(&holder, &to).unwrap();
            Credentials::load(&files(&to)).unwrap();
            let mode = fs::metadata(to.join("key.pem")).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{peer}");
        }
        let key = fs::metadata(dir.path().join("ca/ca-key.pem")).unwrap();
        assert_eq!(key.permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn existing_certificates_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let first = Authority::ensure(&at("ca")).unwrap();
        first.issue(&node("a"), &at("a")).unwrap();
        let before = fs::read(at("a/cert.pem")).unwrap();
        // The existing CA signs the certificate of a machine that joins later.
        let again = Authority::ensure(&at("ca")).unwrap();
        again.issue(&node("b"), &at("b")).unwrap();
        assert_eq!(fs::read(at("b/ca.pem")).unwrap(), fs::read(at("a/ca.pem")).unwrap());
        assert!(matches!(again.issue(&node("a"), &at("a")), Err(AuthorityError::Exists(_))));
        again.ensure_issued(&node("a"), &at("a")).unwrap();
        assert_eq!(fs::read(at("a/cert.pem")).unwrap(), before);
        assert!(matches!(Authority::load(&at("none")), Err(AuthorityError::Absent(_))));
    }

    #[test]
    fn key_write_ignores_planted_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let [key, trap, theirs] = ["key.pem", "key.new", "theirs"].map(|name| dir.path().join(name));
        fs::write(&theirs, "").unwrap();
        std::os::unix::fs::symlink(&theirs, trap).unwrap();
        write(&key, b"secret", 0o600).unwrap();
        assert_eq!([read(&key).unwrap(), read(&theirs).unwrap()], ["secret", ""]);
    }
}
