//! The HTTP client for one container image registry: URLs, authentication and retries.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use reqwest::{Method, Proxy, RequestBuilder, Response, StatusCode, Url};

use crate::cache::DocumentCache;
use crate::error::RegistryError;
use crate::http::{RESPONSE_TIMEOUT, body, check_status, with_timeout};
use crate::login::{AuthChallenge, Login, RequestAuth};
use crate::redirect::RedirectingClient;
use crate::{retry, tls};

/// Docker Hub's host name in image references. Its registry and search APIs are served by other
/// hosts.
pub(crate) const DOCKER_HUB: &str = "docker.io";
/// A judgment: allows for three lost SYNs on the way to a distant registry, yet reports an
/// unreachable one while the user is still waiting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Connection settings for a container image registry.
#[derive(Clone, Default)]
pub struct RegistrySettings {
    /// The registry's address: `host` or `host:port`.
    pub host: String,
    /// Credentials, sent only if the registry requests authentication.
    pub login: Option<Login>,
    /// PEM certificates to trust in addition to the system's CAs.
    pub authorities_pem: String,
    /// Whether to use HTTP instead of HTTPS.
    pub plain_http: bool,
    /// URL of an HTTP proxy. If empty, `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` apply.
    pub proxy: String,
    /// Whether to refuse a redirect or a token server on another port than the default of HTTPS.
    pub default_port_only: bool,
}

/// A callback that notifies the user of a delay, such as a retry.
pub type RetryNotifier = Arc<dyn Fn(String) + Send + Sync>;

/// A client for one OCI registry.
pub struct RegistryClient {
    settings: RegistrySettings,
    http: RedirectingClient,
    base: Url,
    /// The scope requested for the registry's bearer tokens, such as
    /// `repository:library/redis:pull`.
    scope: String,
    auth: Mutex<RequestAuth>,
    notify: RetryNotifier,
}

/// A client for one repository in a container image registry.
pub struct Repository {
    pub(crate) registry: RegistryClient,
    name: String,
    pub(crate) cache: DocumentCache,
}

impl RegistryClient {
    /// Validates the settings and creates a registry client. Doesn't connect until the first
    /// request.
    ///
    /// # Errors
    /// `Settings` if the host is invalid or not in its canonical form, or if the CA certificates or
    /// the proxy URL can't be parsed.
    pub fn new(
        settings: RegistrySettings,
        notify: RetryNotifier,
    ) -> Result<RegistryClient, RegistryError> {
        let base = base_url(&settings)?;
        let http = http_client(&settings)?;
        let auth = Mutex::new(RequestAuth::Anonymous);
        Ok(RegistryClient { settings, http, base, scope: String::new(), auth, notify })
    }

    /// Returns a client with pull access to a repository, such as `library/redis`.
    pub fn for_pull(self, name: &str) -> Repository {
        Repository {
            registry: RegistryClient { scope: format!("repository:{name}:pull"), ..self },
            name: name.into(),
            cache: DocumentCache::default(),
        }
    }

    /// Returns a client with pull and push access to a container image repository.
    pub fn for_push(self, name: &str) -> Repository {
        Repository {
            registry: RegistryClient { scope: format!("repository:{name}:pull,push"), ..self },
            name: name.into(),
            cache: DocumentCache::default(),
        }
    }

    /// Tests the connection and credentials. Returns whether the registry required authentication.
    ///
    /// # Errors
    /// `Denied` if credentials are missing or wrong, `Untrusted` or `NotTls` if TLS fails, and
    /// `Unreachable`, `Interrupted` or `Busy` once the retries are used up.
    pub async fn check(&self) -> Result<bool, RegistryError> {
        self.read(self.base.clone()).await?;
        Ok(!matches!(self.auth(), RequestAuth::Anonymous))
    }

    /// The registry's host.
    pub fn host(&self) -> &str {
        &self.settings.host
    }

    /// Builds a registry URL from `path`, which may be relative to `/v2/`, absolute, or a full URL.
    pub(crate) fn url(&self, path: &str) -> Result<Url, RegistryError> {
        self.base.join(path).map_err(|error| RegistryError::Malformed(error.to_string()))
    }

    /// Fetches a small document from the registry, with retries.
    pub(crate) async fn read(&self, url: Url) -> Result<Vec<u8>, RegistryError> {
        self.with_retries(|| async {
            body(self.send(Method::GET, &url, |request| request).await?).await
        })
        .await
    }

    /// Runs `attempt` until it succeeds or the retry policy gives up.
    pub(crate) async fn with_retries<T, F>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, RegistryError>
    where
        F: Future<Output = Result<T, RegistryError>>,
    {
        let mut failures = 0;
        loop {
            match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => self.back_off(error, &mut failures).await?,
            }
        }
    }

    /// Counts a failed registry request and sleeps until the next attempt. Returns the error if it
    /// should not be retried.
    pub(crate) async fn back_off(
        &self,
        error: RegistryError,
        failures: &mut u32,
    ) -> Result<(), RegistryError> {
        let Some(pause) = retry::delay(&error, *failures) else { return Err(error) };
        *failures += 1;
        (self.notify)(format!("{}: {error}; retrying in {pause:?}", self.host()));
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Sends a request, and resends it with credentials if the registry responds with an
    /// authentication challenge. `complete` adds the headers, the body and, for a large body, a
    /// timeout.
    pub(crate) async fn send(
        &self,
        method: Method,
        url: &Url,
        complete: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, RegistryError> {
        let request = |url: &Url| complete(self.http.inner.request(method.clone(), url.clone()));
        let is_challenge = |response: &Response| response.status() == StatusCode::UNAUTHORIZED;

        let mut response = self.send_once(request(url), self.auth_for(url)).await?;
        if is_challenge(&response)
            && self.is_registry_origin(response.url())
            && let Some(challenge) = AuthChallenge::from_response(&response, &self.scope)
        {
            let auth = challenge.authenticate(&self.http, self.settings.login.as_ref()).await?;
            *self.auth.lock().unwrap_or_else(PoisonError::into_inner) = auth;
            response = self.send_once(request(url), self.auth_for(url)).await?;
        }

        if is_challenge(&response) && !self.is_registry_origin(response.url()) {
            return self.resend_anonymously(request(response.url()), response).await;
        }
        check_status(response).await
    }

    /// Answers the challenge of a host that the registry has redirected to, as a vanity domain
    /// does. That host never gets the registry's credentials.
    async fn resend_anonymously(
        &self,
        request: RequestBuilder,
        challenging: Response,
    ) -> Result<Response, RegistryError> {
        let host = challenging.url().authority().to_owned();
        // The repository may have another name there, so only the challenge knows the scope.
        let resend = async {
            let Some(challenge) = AuthChallenge::from_response(&challenging, "") else {
                return check_status(challenging).await;
            };
            let auth = challenge.authenticate(&self.http, None).await?;
            check_status(self.send_once(request, auth).await?).await
        };

        resend.await.map_err(|error| match error {
            RegistryError::Denied(reply) => RegistryError::DeniedElsewhere { host, reply },
            error => error,
        })
    }

    /// Sends a request and follows its redirects. The caller checks the response's status.
    async fn send_once(
        &self,
        request: RequestBuilder,
        auth: RequestAuth,
    ) -> Result<Response, RegistryError> {
        let request = auth.add_to(request).build()?;
        let timeout = request.timeout().copied().unwrap_or(RESPONSE_TIMEOUT);
        let response = with_timeout(timeout, self.http.follow(request)).await?;

        // The registry has authorized the request and redirected it to its storage, so the
        // presigned URL may have expired. This error causes a retry, which gets a new one.
        if response.status() == StatusCode::FORBIDDEN && !self.is_registry_origin(response.url()) {
            let store = response.url().host_str().unwrap_or_default();
            return Err(RegistryError::Interrupted(format!(
                "the registry's storage backend {store} returned 403 Forbidden"
            )));
        }

        Ok(response)
    }

    fn is_registry_origin(&self, url: &Url) -> bool {
        url.origin() == self.base.origin()
    }

    /// Only requests to the registry itself carry its credentials.
    fn auth_for(&self, url: &Url) -> RequestAuth {
        if self.is_registry_origin(url) { self.auth() } else { RequestAuth::Anonymous }
    }

    fn auth(&self) -> RequestAuth {
        self.auth.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Repository {
    /// Makes this client reuse the documents that earlier ones have fetched.
    #[must_use]
    pub fn with_cache(self, cache: &DocumentCache) -> Repository {
        Repository { cache: cache.clone(), ..self }
    }

    /// The repository's name with its registry's host.
    pub(crate) fn full_name(&self) -> String {
        format!("{}/{}", self.host(), self.name)
    }

    /// The registry's host.
    pub fn host(&self) -> &str {
        self.registry.host()
    }

    pub(crate) fn url(&self, path: &str) -> Result<Url, RegistryError> {
        self.registry.url(&format!("/v2/{}/{path}", self.name))
    }
}

/// Returns the URL of the registry's API. Fails unless the host is in its canonical form.
fn base_url(settings: &RegistrySettings) -> Result<Url, RegistryError> {
    let scheme = if settings.plain_http { "http" } else { "https" };
    let host = if settings.host == DOCKER_HUB { "registry-1.docker.io" } else { &settings.host };
    let base = Url::parse(&format!("{scheme}://{host}/v2/")).map_err(|error| {
        RegistryError::Settings(format!("invalid registry host {host:?}: {error}"))
    })?;

    // Signature keys are looked up by the literal host, so an alias such as `:0443` must not reach
    // the same registry. Only spelling out the default port is allowed.
    let with_port = format!(
        "{}:{}",
        base.host_str().unwrap_or_default(),
        base.port_or_known_default().unwrap_or_default()
    );
    if host != base.authority() && host != with_port {
        return Err(RegistryError::Settings(format!(
            "registry host {host} must be written as {}",
            base.authority()
        )));
    }

    Ok(base)
}

fn http_client(settings: &RegistrySettings) -> Result<RedirectingClient, RegistryError> {
    let mut builder = reqwest::Client::builder()
        .user_agent(concat!("dray/", env!("CARGO_PKG_VERSION")))
        .tls_backend_preconfigured(tls::config(&settings.authorities_pem)?)
        // Also applies to token servers and redirects.
        .https_only(!settings.plain_http)
        // `RedirectingClient` follows redirects instead, without leaking credentials.
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT);

    if !settings.proxy.is_empty() {
        let unusable =
            |_| RegistryError::Settings("invalid proxy URL: expected http://HOST:PORT".into());
        builder = builder.proxy(Proxy::all(&settings.proxy).map_err(unusable)?);
    }

    Ok(RedirectingClient { inner: builder.build()?, default_port_only: settings.default_port_only })
}
