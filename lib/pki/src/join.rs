//! The text of a join token. It has all that a new machine needs: where the schedulers are, the CA
//! by which it recognizes them, and a secret.

use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use dray_proto::internal::JoinTokenContents;
use prost::Message as _;
use ring::digest::{SHA256, digest};

use crate::tls::{Credentials, CredentialsError, certificate_pem, certificates};

/// Starts every join token, so that secret scanners recognize one.
const PREFIX: &str = "drayjoin_";
/// 192 random bits, well above the 128 that rule out guessing.
const SECRET_BYTES: usize = 24;
/// Short enough to type, and with 40 bits, a collision among `JOIN_TOKENS_MAX` tokens is unlikely.
pub const ID_CHARS: usize = 10;

/// A join token. Safe to debug-print.
#[derive(Debug, Clone)]
pub struct JoinToken(JoinTokenContents);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a join token, or an incomplete one; create one with `clusterctl join-token create`")]
pub struct MalformedToken;

impl JoinToken {
    /// `root` is the CA's certificate as PEM.
    ///
    /// # Errors
    /// [`CredentialsError::Pem`] if `root` has no certificate or is malformed PEM.
    pub fn new(
        cluster_id: String,
        schedulers: Vec<String>,
        root: &str,
        secret: [u8; SECRET_BYTES],
    ) -> Result<JoinToken, CredentialsError> {
        let root = certificates(root, "CA certificate")?.swap_remove(0).to_vec().into();
        Ok(JoinToken(JoinTokenContents {
            cluster_id,
            schedulers,
            root,
            secret: secret.to_vec().into(),
        }))
    }

    pub fn text(&self) -> String {
        format!("{PREFIX}{}", BASE64.encode(self.0.encode_to_vec()))
    }

    pub fn cluster_id(&self) -> &str {
        &self.0.cluster_id
    }

    pub fn schedulers(&self) -> &[String] {
        &self.0.schedulers
    }

    pub fn secret(&self) -> &bytes::Bytes {
        &self.0.secret
    }

    /// Returns credentials that trust only the token's cluster.
    ///
    /// # Errors
    /// Fails if the token's CA certificate is malformed.
    pub fn credentials(&self) -> Result<Credentials, CredentialsError> {
        Credentials::anonymous(&certificate_pem(&self.0.root))
    }
}

impl FromStr for JoinToken {
    type Err = MalformedToken;

    fn from_str(text: &str) -> Result<JoinToken, MalformedToken> {
        let bytes = text.trim().strip_prefix(PREFIX).and_then(|rest| BASE64.decode(rest).ok());
        let contents = bytes.and_then(|bytes| JoinTokenContents::decode(&bytes[..]).ok());
        let is_complete = |one: &JoinTokenContents| {
            one.secret.len() == SECRET_BYTES
                && !one.schedulers.is_empty()
                && !one.cluster_id.is_empty()
        };
        contents.filter(is_complete).map(JoinToken).ok_or(MalformedToken)
    }
}

/// Returns the ID of a token with this secret, and the hash that the cluster stores in place of the
/// secret.
pub fn identify(secret: &[u8]) -> (String, String) {
    let hash = hex::encode(digest(&SHA256, secret));
    (hash[..ID_CHARS].into(), hash)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::ClusterKey;

    #[test]
    fn only_a_whole_token_parses() {
        let key = ClusterKey::generate().unwrap();
        let token = JoinToken::new(
            "7".into(),
            vec!["192.0.2.1:7000".into()],
            key.root(),
            [7; SECRET_BYTES],
        )
        .unwrap();
        let text = token.text();
        let parsed: JoinToken = format!(" {text}\n").parse().unwrap();
        assert_eq!((parsed.schedulers(), parsed.secret()), (token.schedulers(), token.secret()));
        parsed.credentials().unwrap();
        assert!((0..text.len()).all(|at| text[..at].parse::<JoinToken>().is_err()));

        assert!(!format!("{parsed:?}").contains("secret"));
    }
}
