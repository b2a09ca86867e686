//! Follows HTTP redirects. reqwest's built-in handling isn't used, because it leaks credentials to a foreign
//! host that redirects to itself.

use reqwest::header::{AUTHORIZATION, LOCATION};
use reqwest::{Client, Request, Response};

const MAX_REDIRECTS: usize = 10;

/// Sends a request and follows redirects, permanently dropping the `Authorization` header once the origin
/// changes. `http` must have its own redirect handling disabled.
pub(crate) async fn follow(http: &Client, mut request: Request) -> reqwest::Result<Response> {
    for _ in 0..MAX_REDIRECTS {
        let again = request.try_clone();
        let response = http.execute(request).await?;
        let location = response.headers().get(LOCATION).filter(|_| response.status().is_redirection());
        let next = location.and_then(|location| response.url().join(location.to_str().ok()?).ok());
        let Some((again, next)) = again.zip(next) else { return Ok(response) };
        request = again;
        if next.origin() != request.url().origin() {
            request.headers_mut().remove(AUTHORIZATION);
        }
        *request.url_mut() = next;
    }
    http.execute(request).await
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn credentials_stay_with_first_origin() {
        let [own, other] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [first, foreign] = [&own, &other].map(|one| format!("http://{}/", one.local_addr().unwrap()));
        let servers = std::thread::spawn(move || {
            let steps = [(&own, 307, "/a"), (&own, 307, &foreign), (&other, 302, "/b"), (&other, 200, "/")];
            steps.map(|(listener, status, to)| {
                let (mut stream, _) = listener.accept().unwrap();
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let head: String = lines.take_while(|line| !line.is_empty()).collect();
                write!(stream, "HTTP/1.1 {status} X\r\nLocation: {to}\r\nConnection: close\r\n\r\n").unwrap();
                (head.contains("hunter2"), head.contains("bytes=5-"))
            })
        });
        let http = Client::builder().tls_backend_preconfigured(crate::tls::config("").unwrap());
        let http = http.no_proxy().redirect(reqwest::redirect::Policy::none()).build().unwrap();
        let request = http.get(first).bearer_auth("hunter2").header("range", "bytes=5-").build().unwrap();
        assert_eq!(follow(&http, request).await.unwrap().status(), 200);
        assert_eq!(servers.join().unwrap(), [(true, true), (true, true), (false, true), (false, true)]);
    }
}
