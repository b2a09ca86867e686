//! Issues the certificates of a local cluster from its own CA: one for each scheduler and node, and one for
//! the admin. Existing certificates are kept.

use anyhow::Result;
use dray_proto::authority::{Authority, CertificateSubject};
use dray_proto::tls::Peer;

use super::layout::{Layout, Member, Role};

/// Creates the CA and any missing certificates.
pub(crate) fn ensure_certificates(layout: &Layout) -> Result<()> {
    let authority = Authority::ensure(&layout.dir.join("ca"))?;
    for member in layout.members().into_iter().filter(|member| member.has_process()) {
        authority.ensure_issued(&holder(member)?, &layout.member_dir(member).join("tls"))?;
    }
    let admin = CertificateSubject { peer: Peer::User("admin".to_owned()), addresses: Vec::new() };
    authority.ensure_issued(&admin, &layout.dir.join("admin"))?;
    Ok(())
}

fn holder(member: Member) -> Result<CertificateSubject> {
    let peer = match member.role {
        Role::Scheduler => Peer::Scheduler(member.number.into()),
        Role::Node => Peer::Node(member.to_string().parse()?),
        Role::Client => Peer::User(member.to_string()),
    };
    Ok(CertificateSubject { peer, addresses: vec![member.underlay().into()] })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_proto::tls::{CertificateFiles, Credentials};
    use std::fs;

    #[test]
    fn certificates_are_issued_once_and_load() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout { dir: dir.path().to_owned(), schedulers: 1, nodes: 1 };
        ensure_certificates(&layout).unwrap();
        let tls = layout.member_dir(Member::node(1)).join("tls");
        let file = |name: &str| tls.join(name);
        Credentials::load(&CertificateFiles {
            ca: file("ca.pem"),
            cert: file("cert.pem"),
            key: file("key.pem"),
        })
        .unwrap();
        let before = fs::read(file("cert.pem")).unwrap();
        ensure_certificates(&Layout { nodes: 2, ..layout.clone() }).unwrap();
        assert_eq!(fs::read(file("cert.pem")).unwrap(), before);
        assert!(layout.dir.join("node-2/tls/key.pem").exists());
        assert!(layout.dir.join("admin/key.pem").exists());
    }
}
