//! Decides which user presents a credential. Pure: the replicated state says who exists.

use dray_model::object::StatusEntry;
use dray_model::object::user::{ROOT, Token, UserSpec};
use dray_scheduler_core::State;
use ring::digest::{SHA256, digest};

/// Starts every token, so that secret scanners recognize one.
const TOKEN_PREFIX: &str = "dray";

/// How a request says who sends it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credential {
    /// The Unix socket, which only root can open.
    Socket,
    /// A certificate from the cluster's CA, with this user name.
    Certificate(String),
    /// The parts of a token `dray_USER_ID_SECRET` that aren't secret, and the hash of all of it.
    Token { user: String, id: String, hash: String },
}

/// An authenticated user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub name: String,
    pub spec: UserSpec,
    /// The token that the user has presented, and its ID.
    pub token: Option<(String, Token)>,
}

/// Why a credential isn't accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthenticationError {
    #[error(
        "malformed token: DRAY_TOKEN, which overrides a context, or the header `Authorization: \
         Bearer TOKEN` must have one from `clusterctl token create`"
    )]
    Malformed,
    /// Doesn't say whether the user exists.
    #[error("the token is not valid: it was revoked, or belongs to another cluster")]
    UnknownToken,
    #[error("token {0} has expired")]
    Expired(String),
    #[error(
        "the cluster has no user {0} who may authenticate with a certificate (`allowCertificate`)"
    )]
    Certificate(String),
}

impl Identity {
    /// Returns when the user's token expires, if it is time to replace it.
    pub fn near_expiry_ms(&self, now_ms: u64) -> Option<u64> {
        /// How long before a token expires its user is warned, at most. Two weeks, so that somebody
        /// who works with the cluster only now and then sees it.
        const NOTICE_MAX_MS: u64 = 14 * 24 * 3_600_000;

        let (_, token) = self.token.as_ref()?;
        let notice_ms = NOTICE_MAX_MS.min(token.expires_ms.saturating_sub(token.created_ms) / 5);
        (token.expires_ms <= now_ms + notice_ms).then_some(token.expires_ms)
    }
}

impl Credential {
    /// Parses the value of an `Authorization` header.
    ///
    /// # Errors
    /// `Malformed` unless the value is `Bearer` and a token in Dray's format.
    pub fn of_header(header: &str) -> Result<Credential, AuthenticationError> {
        let (scheme, text) = header.split_once(' ').ok_or(AuthenticationError::Malformed)?;
        match text.trim().splitn(4, '_').collect::<Vec<_>>()[..] {
            [TOKEN_PREFIX, user, id, _] if scheme.eq_ignore_ascii_case("bearer") => {
                Ok(Credential::Token { user: user.into(), id: id.into(), hash: hash(text.trim()) })
            }
            _ => Err(AuthenticationError::Malformed),
        }
    }

    /// Looks up the user whom this credential identifies in `state`.
    ///
    /// # Errors
    /// Fails if a token is unknown or has expired, or if a certificate's user doesn't exist or may
    /// not use certificates. The Unix socket is always accepted.
    pub fn authenticate(
        &self,
        state: &State,
        now_ms: u64,
    ) -> Result<Identity, AuthenticationError> {
        match self {
            Credential::Socket => {
                Ok(Identity { name: ROOT.into(), spec: UserSpec::admin(), token: None })
            }
            Credential::Certificate(name) => {
                match state.user_named(name).and_then(|user| user.definition.spec.as_user()) {
                    Some(spec) if spec.allow_certificate => {
                        Ok(Identity { name: name.clone(), spec: spec.clone(), token: None })
                    }
                    _ => Err(AuthenticationError::Certificate(name.clone())),
                }
            }
            Credential::Token { user, id, hash } => {
                let (spec, token) =
                    find_token(state, user, id, hash).ok_or(AuthenticationError::UnknownToken)?;
                if token.expires_ms <= now_ms {
                    return Err(AuthenticationError::Expired(id.clone()));
                }

                let token = Some((id.clone(), token.clone()));
                Ok(Identity { name: user.clone(), spec: spec.clone(), token })
            }
        }
    }
}

/// Returns a user's spec and token `id`, if that token has the given hash.
fn find_token<'a>(
    state: &'a State,
    user: &str,
    id: &str,
    hash: &str,
) -> Option<(&'a UserSpec, &'a Token)> {
    let user = state.user_named(user)?;
    let spec = user.definition.spec.as_user()?;
    let token = user.status.get(id).and_then(StatusEntry::as_token)?;

    // The time that a comparison of hashes takes reveals nothing about the secret.
    if token.hash == hash { Some((spec, token)) } else { None }
}

/// Returns the ID and the text of a new token.
pub fn new_token(user: &str, random: [u8; 32]) -> (String, String) {
    let id = hex::encode(&random[..5]);
    let secret = hex::encode(&random[5..]);
    let text = format!("{TOKEN_PREFIX}_{user}_{id}_{secret}");
    (id, text)
}

/// Returns what the cluster stores in place of a token's text. The text is random, so it needs no
/// salt.
pub fn hash(text: &str) -> String {
    hex::encode(digest(&SHA256, text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use dray_scheduler_core::command::NewToken;
    use dray_scheduler_core::{Command, Op, apply};

    use super::*;

    #[test]
    fn only_the_exact_unexpired_token_authenticates() {
        use AuthenticationError::{Expired, Malformed, UnknownToken};

        let mut state = State::new("10.88.0.0/16".parse().unwrap());
        let (id, text) = new_token("admin", [7; 32]);
        let user = "admin".into();
        let description = String::new();

        let token = NewToken {
            user,
            id: id.clone(),
            hash: hash(&text),
            description,
            lifetime_ms: 10,
            renewable: false,
        };
        apply(&mut state, 1, &Command::new(100, Op::CreateToken(token))).result.unwrap();

        for (header, now_ms, expected) in [
            (format!("Bearer {text}"), 109, Ok("admin".to_owned())),
            (format!("bearer  {text} "), 0, Ok("admin".to_owned())),
            (format!("Bearer {text}"), 110, Err(Expired(id.clone()))),
            (format!("Bearer {text}0"), 110, Err(UnknownToken)),
            (format!("Bearer dray_admin_{id}_"), 0, Err(UnknownToken)),
            (format!("Bearer {}", text.replace("admin", "root")), 0, Err(UnknownToken)),
            (format!("Basic {text}"), 0, Err(Malformed)),
            (text.clone(), 0, Err(Malformed)),
        ] {
            let identity =
                Credential::of_header(&header).and_then(|one| one.authenticate(&state, now_ms));
            assert_eq!(identity.map(|identity| identity.name), expected, "{header}");
        }

        assert!(Credential::Certificate(ROOT.into()).authenticate(&state, 0).is_err());
    }
}
