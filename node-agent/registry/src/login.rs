//! Registry authentication: responds to a challenge with Basic credentials or with a bearer token from a
//! token server.

use reqwest::header::WWW_AUTHENTICATE;
use reqwest::{RequestBuilder, Response, Url};
use serde_json::Value;

use crate::error::RegistryError;
use crate::http::{ANSWER_TIMEOUT, body, succeeded, within};

/// Registry credentials. Deliberately not `Debug`, so that they can't end up in a log.
#[derive(Clone)]
pub struct Login {
    pub username: String,
    /// The password, or an access token.
    pub password: String,
}

/// The authorization attached to requests to a registry.
#[derive(Clone)]
pub(crate) enum Proof {
    Nothing,
    Password(Login),
    Token(String),
}

/// The authentication scheme that a registry requests in `WWW-Authenticate`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Challenge {
    Password,
    /// A bearer token must be fetched from this URL.
    Token(Url),
}

impl Proof {
    pub(crate) fn add_to(&self, request: RequestBuilder) -> RequestBuilder {
        match self {
            Proof::Nothing => request,
            Proof::Password(login) => request.basic_auth(&login.username, Some(&login.password)),
            Proof::Token(token) => request.bearer_auth(token),
        }
    }
}

impl Challenge {
    /// Parses a response's challenge. The token URL requests `scope` plus any scopes that the challenge
    /// names.
    pub(crate) fn of(answer: &Response, scope: &str) -> Option<Challenge> {
        let headers = answer.headers().get_all(WWW_AUTHENTICATE);
        let all = headers.iter().filter_map(|header| Challenge::parse(header.to_str().ok()?, scope));
        // Prefer bearer tokens, which are also issued to anonymous clients.
        all.min_by_key(|challenge| *challenge == Challenge::Password)
    }

    fn parse(header: &str, scope: &str) -> Option<Challenge> {
        let challenges = http_auth::parse_challenges(header).ok()?;
        let find = |scheme| challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case(scheme));
        let Some(bearer) = find("bearer") else { return find("basic").map(|_| Challenge::Password) };
        let value = |wanted| {
            let found = bearer.params.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
            found.map(|(_, value)| value.to_unescaped())
        };
        let mut url = Url::parse(&value("realm")?).ok()?;
        let named = value("scope").unwrap_or_default();
        let scopes = scope.split_whitespace().chain(named.split_whitespace().filter(|named| *named != scope));
        url.query_pairs_mut()
            .extend_pairs(value("service").map(|service| ("service", service)))
            .extend_pairs(scopes.map(|scope| ("scope", scope)));
        Some(Challenge::Token(url))
    }

    /// Obtains the authorization that the challenge requires. Even public images need a token, which is
    /// issued anonymously.
    pub(crate) async fn answer(
        self,
        http: &reqwest::Client,
        login: Option<&Login>,
    ) -> Result<Proof, RegistryError> {
        let password = login.cloned().map_or(Proof::Nothing, Proof::Password);
        let Challenge::Token(url) = self else { return Ok(password) };
        let answer =
            within(ANSWER_TIMEOUT, crate::redirect::follow(http, password.add_to(http.get(url)).build()?))
                .await?;
        let answer: Value = serde_json::from_slice(&body(succeeded(answer).await?).await?)?;
        let token =
            ["token", "access_token"].iter().filter_map(|key| answer[key].as_str()).find(|t| !t.is_empty());
        let token =
            token.ok_or_else(|| RegistryError::Malformed("the token server returned no token".into()))?;
        Ok(Proof::Token(token.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenges_are_understood() {
        let token = |url: &str| Some(Challenge::Token(url.parse().unwrap()));
        for (header, challenge) in [
            (r#"Basic realm="x""#, Some(Challenge::Password)),
            (
                r#"Bearer realm="https://a/t",service="s",scope="own""#,
                token("https://a/t?service=s&scope=own"),
            ),
            (
                r#"bearer scope="b,c", realm="https://a/t?x=1""#,
                token("https://a/t?x=1&scope=own&scope=b%2Cc"),
            ),
            ("Negotiate", None),
        ] {
            assert_eq!(Challenge::parse(header, "own"), challenge, "{header}");
        }
    }
}
