//! Creates the cluster key of a local cluster, and the first certificates of its nodes and its
//! admin.

use std::time::Duration;

use anyhow::Result;
use dray_model::object::user::FIRST_ADMIN;
use dray_pki::authority::{CertificateSubject, ClusterKey};
use dray_pki::tls::{CertificateFiles, Credentials, Peer};

use super::layout::{Layout, Member, Role};

/// The lifetime of the first certificates. The leader replaces the nodes' with shorter ones. Ten
/// years, so that they outlast any local cluster.
const LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Creates the cluster key and any missing certificates.
pub(crate) fn ensure_certificates(layout: &Layout) -> Result<()> {
    let key = ensure_key(layout)?;

    for node in layout.members().into_iter().filter(|member| member.role == Role::Node) {
        let files = CertificateFiles::in_dir(&layout.member_dir(node).join("tls"));
        if !files.cert.exists() {
            issue(&key, Peer::Node(node.to_string().parse()?), &files)?;
        }
    }

    let files = CertificateFiles::in_dir(&layout.dir.join("admin"));
    let admin = Credentials::load(&files).ok().and_then(|credentials| credentials.certificate());
    if admin.is_none_or(|admin| admin.issuer != key.issuer_name()) {
        issue(&key, Peer::User(FIRST_ADMIN.into()), &files)?;
    }

    Ok(())
}

fn issue(key: &ClusterKey, peer: Peer, files: &CertificateFiles) -> Result<()> {
    key.credentials(&CertificateSubject::new(peer, LIFETIME))?.save(files)?;
    Ok(())
}

/// Returns the newest key, which after a rotation is a scheduler's, and gives it to the schedulers
/// that have none.
fn ensure_key(layout: &Layout) -> Result<ClusterKey> {
    let mut newest = ClusterKey::ensure(&layout.cluster_key())?;
    let files = (1..=layout.schedulers).map(|number| layout.key_file(Member::scheduler(number)));
    let (present, missing): (Vec<_>, Vec<_>) = files.partition(|file| file.exists());
    for file in present {
        let key = ClusterKey::load(&file)?;
        if key.number() > newest.number() {
            key.save(&layout.cluster_key())?;
            newest = key;
        }
    }

    for file in missing.iter() {
        newest.save(file)?;
    }

    Ok(newest)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn certificates_are_issued_once_and_load() {
        let dir = tempfile::tempdir().unwrap();
        let layout =
            Layout { dir: dir.path().to_owned(), schedulers: 1, nodes: 1, colocated: false };
        ensure_certificates(&layout).unwrap();

        let tls = layout.member_dir(Member::node(1)).join("tls");
        let file = |name: &str| tls.join(name);
        Credentials::load(&CertificateFiles::in_dir(&tls)).unwrap();

        let before = fs::read(file("cert.pem")).unwrap();
        ensure_certificates(&Layout { nodes: 2, ..layout.clone() }).unwrap();
        assert_eq!(fs::read(file("cert.pem")).unwrap(), before);
        assert!(layout.dir.join("node-2/tls/key.pem").exists());

        assert!(layout.dir.join("admin/key.pem").exists());
    }
}
