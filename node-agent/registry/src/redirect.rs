//! Follows HTTP redirects. reqwest's built-in handling isn't used, because it leaks credentials to
//! a foreign host that redirects to itself.

use reqwest::header::{AUTHORIZATION, LOCATION};
use reqwest::{Client, Request, Response};

use crate::error::RegistryError;

/// The default of reqwest and of Go's HTTP client, with which registries are tested.
const MAX_REDIRECTS: usize = 10;

/// An HTTP client that goes where a registry sends it.
pub(crate) struct RedirectingClient {
    /// Must have its own redirect handling disabled.
    pub(crate) inner: Client,
    pub(crate) default_port_only: bool,
}

impl RedirectingClient {
    /// Sends a request and follows redirects, permanently dropping the `Authorization` header once
    /// the origin changes.
    pub(crate) async fn follow(&self, mut request: Request) -> Result<Response, RegistryError> {
        for _ in 0..MAX_REDIRECTS {
            let again = request.try_clone();
            let response = self.execute(request).await?;

            let is_redirect = response.status().is_redirection();
            let location = if is_redirect { response.headers().get(LOCATION) } else { None };
            let next =
                location.and_then(|location| response.url().join(location.to_str().ok()?).ok());
            let Some((again, next)) = again.zip(next) else { return Ok(response) };

            request = again;
            if next.origin() != request.url().origin() {
                request.headers_mut().remove(AUTHORIZATION);
            }
            *request.url_mut() = next;
        }

        self.execute(request).await
    }

    async fn execute(&self, request: Request) -> Result<Response, RegistryError> {
        if self.default_port_only
            && let Some(port) = request.url().port()
        {
            return Err(RegistryError::Settings(format!(
                "the registry refers to port {port}, which a namespace's operator can use only if \
                 an admin has run `clusterctl registry login` for that registry"
            )));
        }
        Ok(self.inner.execute(request).await?)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    fn client() -> Client {
        let http = Client::builder().tls_backend_preconfigured(crate::tls::config("").unwrap());
        http.no_proxy().redirect(reqwest::redirect::Policy::none()).build().unwrap()
    }

    #[tokio::test]
    async fn other_port_is_refused_without_connecting() {
        let http = RedirectingClient { inner: client(), default_port_only: true };
        let request = http.inner.get("https://localhost:1/").build().unwrap();

        let error = http.follow(request).await.unwrap_err();
        assert!(error.to_string().contains("refers to port 1"), "{error}");
    }

    #[tokio::test]
    async fn credentials_stay_with_first_origin() {
        let [own, other] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [first, foreign] =
            [&own, &other].map(|one| format!("http://{}/", one.local_addr().unwrap()));
        let servers = std::thread::spawn(move || {
            let steps =
                [(&own, 307, "/a"), (&own, 307, &foreign), (&other, 302, "/b"), (&other, 200, "/")];
            steps.map(|(listener, status, to)| {
                let (mut stream, _) = listener.accept().unwrap();
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let head: String = lines.take_while(|line| !line.is_empty()).collect();
                write!(
                    stream,
                    "HTTP/1.1 {status} X\r\nLocation: {to}\r\nConnection: close\r\n\r\n"
                )
                .unwrap();
                (head.contains("hunter2"), head.contains("bytes=5-"))
            })
        });

        let http = RedirectingClient { inner: client(), default_port_only: false };
        let request = http
            .inner
            .get(first)
            .bearer_auth("hunter2")
            .header("range", "bytes=5-")
            .build()
            .unwrap();
        assert_eq!(http.follow(request).await.unwrap().status(), 200);
        assert_eq!(
            servers.join().unwrap(),
            [(true, true), (true, true), (false, true), (false, true)]
        );
    }
}
