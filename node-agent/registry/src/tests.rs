//! Tests the requests that a pull sends, against scripted servers on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use dray_image::Digest;

use crate::{DocumentCache, Login, RegistryClient, RegistrySettings, Repository};

/// A server that records the head of each request.
struct Server {
    host: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// `respond` gets the server's host and a request's head. It returns the status with any
    /// headers, and the body.
    fn start(respond: impl Fn(&str, &str) -> (String, String) + Send + 'static) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let server = Server { host: host.clone(), requests: Arc::default() };

        let requests = server.requests.clone();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
                let (status, body) = respond(&host, &head);
                let body = if head.starts_with("HEAD") { "" } else { &body };
                requests.lock().unwrap().push(head);
                write!(stream, "HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{body}").unwrap();
            }
        });
        server
    }

    fn repository(&self, cache: &DocumentCache) -> Repository {
        let settings = RegistrySettings {
            host: self.host.clone(),
            login: Some(Login { username: "ann".into(), password: "hunter2".into() }),
            plain_http: true,
            ..RegistrySettings::default()
        };
        RegistryClient::new(settings, Arc::new(drop)).unwrap().for_pull("app").with_cache(cache)
    }

    /// Returns the methods of the requests since the last call.
    fn take_methods(&self) -> Vec<String> {
        let requests = std::mem::take(&mut *self.requests.lock().unwrap());
        requests.iter().map(|head| head.split(' ').next().unwrap().to_owned()).collect()
    }
}

#[tokio::test]
async fn unchanged_manifest_is_only_checked() {
    let tagged = Arc::new(Mutex::new(Some("{}")));
    let served = tagged.clone();
    let server = Server::start(move |_, _| match *served.lock().unwrap() {
        Some(manifest) => {
            let digest = Digest::of(manifest.as_bytes());
            (format!("200 OK\r\nDocker-Content-Digest: {digest}"), manifest.into())
        }
        None => ("403 Forbidden".into(), String::new()),
    });
    let cache = DocumentCache::default();

    for (manifest, methods) in [
        (Some("{}"), &["GET"][..]),
        (Some("{}"), &["HEAD"]),
        (Some("{ }"), &["HEAD", "GET"]),
        (None, &["HEAD", "GET"]),
    ] {
        *tagged.lock().unwrap() = manifest;
        let fetched = server.repository(&cache).manifest("1").await;
        assert_eq!(fetched.ok().map(|fetched| fetched.bytes), manifest.map(Vec::from));
        assert_eq!(server.take_methods(), methods, "{manifest:?}");
    }
}

#[tokio::test]
async fn registry_behind_a_redirect_gets_a_token_but_no_credentials() {
    let real = Server::start(|host, head| {
        if head.starts_with("GET /token?scope=repository%3Areal%3Apull ") {
            ("200 OK".into(), r#"{"token": "anonymous"}"#.into())
        } else if head.starts_with("GET /v2/real/manifests/1 ") && head.contains("Bearer anonymous")
        {
            ("200 OK".into(), "{}".into())
        } else {
            let challenge = format!(r#"realm="http://{host}/token",scope="repository:real:pull""#);
            (format!("401 Unauthorized\r\nWWW-Authenticate: Bearer {challenge}"), String::new())
        }
    });
    let target = format!("http://{}/v2/real/", real.host);
    let vanity = Server::start(move |_, head| {
        let path = head.split(' ').nth(1).unwrap().replace("/v2/app/", &target);
        (format!("307 Temporary Redirect\r\nLocation: {path}"), String::new())
    });

    let repository = vanity.repository(&DocumentCache::default());
    assert_eq!(repository.manifest("1").await.unwrap().bytes, b"{}");

    let error = repository.manifest("private").await.unwrap_err().to_string();
    assert!(error.contains(&format!("redirects to {}", real.host)), "{error}");
    assert!(!real.requests.lock().unwrap().concat().contains("Basic"));
}
