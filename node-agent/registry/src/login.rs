//! Answers a registry's challenge: with the password itself, or with a token that a token server gives for it.

use reqwest::header::WWW_AUTHENTICATE;
use reqwest::{RequestBuilder, Response, Url};
use serde_json::Value;

use crate::error::RegistryError;
use crate::http::{ANSWER_TIMEOUT, body, succeeded, within};

/// A user's name and password. It has no `Debug`, so that it can't reach a log.
#[derive(Clone)]
pub struct Login {
    /// The user's name.
    pub username: String,
    /// The password, or an access token.
    pub password: String,
}

/// What requests show to a registry.
#[derive(Clone)]
pub(crate) enum Proof {
    Nothing,
    Password(Login),
    Token(String),
}

/// What a registry asks for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Challenge {
    Password,
    /// A token from this address.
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
    /// The challenge in an answer. A token is asked for `scope`, and for what the challenge names.
    pub(crate) fn of(answer: &Response, scope: &str) -> Option<Challenge> {
        let headers = answer.headers().get_all(WWW_AUTHENTICATE);
        let all = headers.iter().filter_map(|header| Challenge::parse(header.to_str().ok()?, scope));
        // A token is given without a login, too, so it comes first.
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

    /// Gets what the challenge asks for. Public images need a token, too, which is given without a login.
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
            token.ok_or_else(|| RegistryError::Malformed("its token server gives no token".into()))?;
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
