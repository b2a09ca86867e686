//! Requests to one registry: where they go, what they show, and their repetition.

use crate::http::{ANSWER_TIMEOUT, body, succeeded, within};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use reqwest::{Method, Proxy, RequestBuilder, Response, StatusCode, Url};

use crate::error::RegistryError;
use crate::login::{Challenge, Login, Proof};
use crate::{redirect, retry, tls};

/// What references call Docker Hub. Its registry and its search have other hosts.
pub(crate) const DOCKER_HUB: &str = "docker.io";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How to reach a registry.
#[derive(Clone, Default)]
pub struct Settings {
    /// `host` or `host:port`.
    pub host: String,
    /// Shown only if the registry asks for it.
    pub login: Option<Login>,
    /// Certificates that are trusted beside those of the machine, in PEM.
    pub authorities_pem: String,
    /// Whether to speak HTTP instead of HTTPS.
    pub plain_http: bool,
    /// The URL of an HTTP proxy. If it is empty, `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` count.
    pub proxy: String,
}

/// A function that tells the user why something takes longer.
pub type Notify = Arc<dyn Fn(String) + Send + Sync>;

/// One registry.
pub struct Registry {
    settings: Settings,
    http: reqwest::Client,
    base: Url,
    /// What tokens are asked for.
    scope: String,
    proof: Mutex<Proof>,
    notify: Notify,
}

/// The images of one name in a registry.
pub struct Repository {
    pub(crate) registry: Registry,
    name: String,
}

impl Registry {
    /// Checks the settings. The first request makes a connection.
    pub fn new(settings: Settings, notify: Notify) -> Result<Registry, RegistryError> {
        let scheme = if settings.plain_http { "http" } else { "https" };
        let host = if settings.host == DOCKER_HUB { "registry-1.docker.io" } else { &settings.host };
        let base = Url::parse(&format!("{scheme}://{host}/v2/"));
        let base = base.map_err(|error| RegistryError::Settings(format!("{host:?} is no host: {error}")))?;
        // Keys for signatures are found by the host as it is written, so `:0443` must not be another way to the same registry.
        let with_port = format!(
            "{}:{}",
            base.host_str().unwrap_or_default(),
            base.port_or_known_default().unwrap_or_default()
        );
        if host != base.authority() && host != with_port {
            return Err(RegistryError::Settings(format!("write {host} as {}", base.authority())));
        }
        let mut http = reqwest::Client::builder()
            .user_agent(concat!("dray/", env!("CARGO_PKG_VERSION")))
            .tls_backend_preconfigured(tls::config(&settings.authorities_pem)?)
            // This also holds for token servers and redirections.
            .https_only(!settings.plain_http)
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT);
        if !settings.proxy.is_empty() {
            let unusable = |_| RegistryError::Settings("write the proxy as http://HOST:PORT".into());
            http = http.proxy(Proxy::all(&settings.proxy).map_err(unusable)?);
        }
        let (scope, proof) = (String::new(), Mutex::new(Proof::Nothing));
        Ok(Registry { settings, http: http.build()?, base, scope, proof, notify })
    }

    /// A repository to pull from, such as `library/redis`.
    pub fn reading(self, name: &str) -> Repository {
        Repository {
            registry: Registry { scope: format!("repository:{name}:pull"), ..self },
            name: name.into(),
        }
    }

    /// A repository to push to.
    pub fn writing(self, name: &str) -> Repository {
        Repository {
            registry: Registry { scope: format!("repository:{name}:pull,push"), ..self },
            name: name.into(),
        }
    }

    /// Tries the connection and the login. Returns whether the registry has asked for a login.
    pub async fn check(&self) -> Result<bool, RegistryError> {
        self.read(self.base.clone()).await?;
        Ok(!matches!(self.proof(), Proof::Nothing))
    }

    /// The registry's host.
    pub fn host(&self) -> &str {
        &self.settings.host
    }

    /// The address of a path below `/v2/`, of an absolute path, or a whole URL.
    pub(crate) fn url(&self, path: &str) -> Result<Url, RegistryError> {
        self.base.join(path).map_err(|error| RegistryError::Malformed(error.to_string()))
    }

    /// Gets a small document.
    pub(crate) async fn read(&self, url: Url) -> Result<Vec<u8>, RegistryError> {
        self.repeat(|| async { body(self.send(Method::GET, &url, |request| request).await?).await }).await
    }

    /// Makes attempts until one succeeds, or another makes no sense.
    pub(crate) async fn repeat<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, RegistryError>
    where
        F: Future<Output = Result<T, RegistryError>>,
    {
        let mut failures = 0;
        loop {
            match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => self.pause_after(error, &mut failures).await?,
            }
        }
    }

    /// Counts a failure and waits for the next attempt. Returns the error if there is to be no further attempt.
    pub(crate) async fn pause_after(
        &self,
        error: RegistryError,
        failures: &mut u32,
    ) -> Result<(), RegistryError> {
        let Some(pause) = retry::pause(&error, *failures) else { return Err(error) };
        *failures += 1;
        (self.notify)(format!("{}: {error}; trying again in {pause:?}", self.host()));
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Sends a request, and once more with a login if the registry asks for one. `complete` adds headers and the body, and a
    /// timeout if the body is large.
    pub(crate) async fn send(
        &self,
        method: Method,
        url: &Url,
        complete: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, RegistryError> {
        let request = || complete(self.http.request(method.clone(), url.clone()));
        let answer = self.send_once(url, request()).await?;
        // A host to which the registry has redirected the request must not get the login.
        let asks = answer.status() == StatusCode::UNAUTHORIZED && self.is_own(answer.url());
        let Some(challenge) = Challenge::of(&answer, &self.scope).filter(|_| asks) else {
            return succeeded(answer).await;
        };
        let proof = challenge.answer(&self.http, self.settings.login.as_ref()).await?;
        *self.proof.lock().unwrap_or_else(PoisonError::into_inner) = proof;
        succeeded(self.send_once(url, request()).await?).await
    }

    async fn send_once(&self, url: &Url, request: RequestBuilder) -> Result<Response, RegistryError> {
        let proof = if self.is_own(url) { self.proof() } else { Proof::Nothing };
        let request = proof.add_to(request).build()?;
        let answer = within(
            request.timeout().copied().unwrap_or(ANSWER_TIMEOUT),
            redirect::follow(&self.http, request),
        )
        .await?;
        // The registry has allowed the request. A signed address may have expired, and the next attempt gets a new one.
        if answer.status() == StatusCode::FORBIDDEN && !self.is_own(answer.url()) {
            let store = answer.url().host_str().unwrap_or_default();
            return Err(RegistryError::Broken(format!(
                "{store}, where the registry keeps its files, answers 403"
            )));
        }
        Ok(answer)
    }

    fn is_own(&self, url: &Url) -> bool {
        url.origin() == self.base.origin()
    }

    fn proof(&self) -> Proof {
        self.proof.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Repository {
    /// The registry's host.
    pub fn host(&self) -> &str {
        self.registry.host()
    }

    pub(crate) fn url(&self, path: &str) -> Result<Url, RegistryError> {
        self.registry.url(&format!("/v2/{}/{path}", self.name))
    }
}
