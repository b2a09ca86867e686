//! Registry authentication: responds to a challenge with Basic credentials or with a bearer token
//! from a token server.

use reqwest::header::WWW_AUTHENTICATE;
use reqwest::{RequestBuilder, Response, Url};
use serde_json::Value;

use crate::error::RegistryError;
use crate::http::{RESPONSE_TIMEOUT, body, check_status, with_timeout};
use crate::redirect::RedirectingClient;

/// Registry credentials. Deliberately not `Debug`, so that they can't end up in a log.
#[derive(Clone)]
pub struct Login {
    pub username: String,
    /// The password, or an access token.
    pub password: String,
}

/// The authorization attached to requests to a registry.
#[derive(Clone)]
pub(crate) enum RequestAuth {
    Anonymous,
    Basic(Login),
    Bearer(String),
}

/// The authentication scheme that a registry requests in `WWW-Authenticate`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AuthChallenge {
    Basic,
    /// A bearer token must be fetched from this URL.
    Bearer(Url),
}

impl RequestAuth {
    pub(crate) fn add_to(&self, request: RequestBuilder) -> RequestBuilder {
        match self {
            RequestAuth::Anonymous => request,
            RequestAuth::Basic(login) => request.basic_auth(&login.username, Some(&login.password)),
            RequestAuth::Bearer(token) => request.bearer_auth(token),
        }
    }
}

impl AuthChallenge {
    /// Parses the `WWW-Authenticate` challenge of a registry's response. The token URL requests
    /// `scope` plus any scopes that the challenge names.
    pub(crate) fn from_response(response: &Response, scope: &str) -> Option<AuthChallenge> {
        let headers = response.headers().get_all(WWW_AUTHENTICATE);
        let all =
            headers.iter().filter_map(|header| AuthChallenge::parse(header.to_str().ok()?, scope));
        // Prefer bearer tokens, which are also issued to anonymous clients.
        all.min_by_key(|challenge| *challenge == AuthChallenge::Basic)
    }

    /// Parses one `WWW-Authenticate` header, preferring a bearer challenge to a basic one. Returns
    /// `None` if it has neither, or no valid URL of a token server.
    ///
    /// A bearer challenge becomes the URL from which to request a token. The URL asks for the
    /// access that the caller needs (`scope`), and for any other scopes that the challenge names.
    fn parse(header: &str, scope: &str) -> Option<AuthChallenge> {
        let challenges = http_auth::parse_challenges(header).ok()?;
        let find = |scheme| {
            challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case(scheme))
        };
        let Some(bearer) = find("bearer") else {
            return find("basic").map(|_| AuthChallenge::Basic);
        };

        let parameter = |wanted| {
            let found = bearer.params.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
            found.map(|(_, value)| value.to_unescaped())
        };
        let mut url = Url::parse(&parameter("realm")?).ok()?;
        let challenge_scopes = parameter("scope").unwrap_or_default();

        if let Some(service) = parameter("service") {
            url.query_pairs_mut().append_pair("service", &service);
        }
        let extra_scopes = challenge_scopes.split_whitespace().filter(|named| *named != scope);
        let scopes = scope.split_whitespace().chain(extra_scopes);
        url.query_pairs_mut().extend_pairs(scopes.map(|scope| ("scope", scope)));

        Some(AuthChallenge::Bearer(url))
    }

    /// Obtains the authorization that a registry's `WWW-Authenticate` challenge requires. Even
    /// public images need a token, which is issued anonymously.
    pub(crate) async fn authenticate(
        self,
        http: &RedirectingClient,
        login: Option<&Login>,
    ) -> Result<RequestAuth, RegistryError> {
        let basic_auth = login.cloned().map_or(RequestAuth::Anonymous, RequestAuth::Basic);
        let AuthChallenge::Bearer(url) = self else { return Ok(basic_auth) };

        let request = basic_auth.add_to(http.inner.get(url)).build()?;
        let response = with_timeout(RESPONSE_TIMEOUT, http.follow(request)).await?;
        let response = check_status(response).await?;
        let token_response: Value = serde_json::from_slice(&body(response).await?)?;

        // The token specification allows either name for the field.
        let token = ["token", "access_token"]
            .iter()
            .filter_map(|key| token_response[key].as_str())
            .find(|t| !t.is_empty());
        let token = token
            .ok_or_else(|| RegistryError::Malformed("the token server returned no token".into()))?;
        Ok(RequestAuth::Bearer(token.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_challenges() {
        let token = |url: &str| Some(AuthChallenge::Bearer(url.parse().unwrap()));
        for (header, challenge) in [
            (r#"Basic realm="x""#, Some(AuthChallenge::Basic)),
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
            assert_eq!(AuthChallenge::parse(header, "own"), challenge, "{header}");
        }
    }
}
