//! Reads certificates, and what Caddy's log says about obtaining them.

use std::collections::BTreeMap;

use dray_model::event::shorten;
use dray_model::ingress::Certificate;
use serde::Deserialize;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::parse_x509_pem;

/// Each host's error is stored in the replicated state. This fits a few lines.
pub(super) const ERROR_BYTES_MAX: usize = 400;

/// Re-encodes a user's certificates and key, so that Caddy's parser can't find others in them than
/// [`names`].
pub(super) fn bundle(chain: &[u8], key: &[u8]) -> Option<Vec<u8>> {
    let chain =
        pem::parse_many(chain).ok()?.into_iter().filter(|block| block.tag() == "CERTIFICATE");
    let is_key = |block: &pem::Pem| {
        ["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"].contains(&block.tag())
    };
    let blocks = chain.chain([pem::parse_many(key).ok()?.into_iter().find(is_key)?]);
    let blocks: Vec<_> = blocks.map(|block| pem::Pem::new(block.tag(), block.contents())).collect();
    Some(pem::encode_many(&blocks).into_bytes())
}

/// Returns the names for which Caddy would present the first certificate of a PEM file.
///
/// The caller checks the names against a namespace's domains, so none may be missed. Returns `None`
/// if a name can't be decoded, or has a wildcard that Caddy would match although no client accepts
/// it.
pub(super) fn names(pem: &[u8]) -> Option<Vec<String>> {
    let (_, pem) = parse_x509_pem(pem).ok().filter(|(_, pem)| pem.label == "CERTIFICATE")?;
    let certificate = pem.parse_x509().ok()?;
    let alternative_names = certificate
        .subject_alternative_name()
        .ok()?
        .into_iter()
        .flat_map(|names| &names.value.general_names);

    let alternative_names = alternative_names.filter_map(|name| match name {
        GeneralName::DNSName(name) | GeneralName::RFC822Name(name) | GeneralName::URI(name) => {
            Some(*name)
        }
        _ => None,
    });

    // Caddy decodes more string types than this parser does, so skipping a name that can't be
    // decoded could hide one that Caddy uses.
    let common_names: Vec<_> = certificate
        .subject()
        .iter_common_name()
        .map(|name| name.as_str().ok())
        .collect::<Option<_>>()?;
    let mut names: Vec<_> = alternative_names.chain(common_names).map(str::to_lowercase).collect();
    names.dedup();

    if names.iter().any(|name| has_invalid_wildcard(name)) { None } else { Some(names) }
}

/// Whether a name has a `*` anywhere but as its whole first label.
fn has_invalid_wildcard(name: &str) -> bool {
    name.strip_prefix("*.").unwrap_or(name).contains('*')
}

pub(super) fn describe(der: &[u8]) -> Option<Certificate> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let issuer = certificate.issuer();
    let parts = issuer
        .iter_organization()
        .chain(issuer.iter_common_name())
        .filter_map(|part| part.as_str().ok());
    let mut issuer = parts.collect::<Vec<_>>().join(" ");
    shorten(&mut issuer, 128);
    let expires_s = u64::try_from(certificate.validity().not_after.timestamp()).ok()?;
    Some(Certificate { issuer, expires_ms: expires_s.saturating_mul(1000) })
}

/// Returns the error of each host's latest certificate order in Caddy's log, or `None` if the order
/// succeeded.
pub(super) fn orders(log: &str) -> BTreeMap<String, Option<String>> {
    #[derive(Deserialize)]
    struct Line {
        logger: String,
        msg: String,
        identifier: String,
        error: Option<String>,
    }

    let lines = log.lines().filter_map(|line| serde_json::from_str::<Line>(line).ok());
    let orders = lines.filter(|line| ["tls.obtain", "tls.renew"].contains(&line.logger.as_str()));
    let outcome = |Line { msg, identifier, mut error, .. }| {
        for error in error.iter_mut() {
            shorten(error, ERROR_BYTES_MAX);
        }
        (error.is_some() || msg.ends_with("successfully")).then_some((identifier, error))
    };
    orders.filter_map(outcome).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_name_of_any_string_type_is_found_or_refused() {
        use rcgen::{CertificateParams, DnType, DnValue, KeyPair};

        let host = "shop.test";
        for common_name in [
            DnValue::Utf8String(host.into()),
            DnValue::PrintableString(host.try_into().unwrap()),
            DnValue::Ia5String(host.try_into().unwrap()),
            DnValue::TeletexString(host.try_into().unwrap()),
            DnValue::BmpString(host.try_into().unwrap()),
            DnValue::UniversalString(host.try_into().unwrap()),
        ] {
            let mut params = CertificateParams::new(["team.test".into()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, common_name.clone());
            let pem = params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem();

            assert!(
                names(pem.as_bytes()).is_none_or(|names| names == ["team.test", host]),
                "{common_name:?}"
            );
        }
    }

    #[test]
    fn the_latest_order_of_each_host_counts() {
        let log = r#"{"logger":"tls.obtain","msg":"could not get certificate from issuer","identifier":"a.test","error":"HTTP 429"}
{"logger":"tls.obtain","msg":"could not get certificate from issuer","identifier":"b.test","error":"no such host"}
not JSON
{"logger":"tls.obtain","msg":"certificate obtained successfully","identifier":"a.test"}
{"logger":"tls.obtain","msg":"obtaining certificate","identifier":"b.test"}
{"logger":"http.log.error","msg":"x","identifier":"c.test","error":"dial"}"#;

        assert_eq!(
            orders(log),
            [("a.test".into(), None), ("b.test".into(), Some("no such host".into()))].into()
        );
    }
}
