//! HTTP health probes.

use std::collections::BTreeMap;
use std::pin::pin;

use dray_agent_core::health::ProbeFailure;
use dray_model::health::Scheme;
use hyper::client::conn::http1::handshake;
use hyper::{Request, Response, body::Incoming};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::failure::failure;
use super::tls;

/// Sends a GET request. A status from 200 to 399 is a success; redirects are not followed.
pub(super) async fn get(
    stream: TcpStream,
    scheme: Scheme,
    path: &str,
    headers: &BTreeMap<String, String>,
) -> Result<(), ProbeFailure> {
    let address = stream.peer_addr().map_err(|error| failure(error.to_string()))?;
    let port = address.port();

    let mut request = Request::get(path);
    let host = address.to_string();
    let defaults = [("host", host.as_str()), ("user-agent", "dray-probe"), ("connection", "close")];
    for (name, value) in defaults {
        if !headers.keys().any(|given| given.eq_ignore_ascii_case(name)) {
            request = request.header(name, value);
        }
    }
    for (name, value) in headers {
        request = request.header(name.as_str(), value.as_str());
    }
    let request = request
        .body(String::new())
        .map_err(|error| failure(format!("invalid HTTP request for :{port}{path}: {error}")))?;

    let response = match scheme {
        Scheme::Http => send(stream, request).await,
        Scheme::Https => {
            let encrypted = tls::connect(stream, address.ip().into())
                .await
                .map_err(|_| failure(format!("TLS handshake with :{port} failed")))?;
            send(encrypted, request).await
        }
    };
    let status = response
        .map_err(|_| failure(format!("no valid HTTP response from :{port}{path}")))?
        .status();

    if status.is_success() || status.is_redirection() {
        Ok(())
    } else {
        Err(failure(format!("HTTP {} from :{port}{path}", status.as_u16())))
    }
}

async fn send<S>(stream: S, request: Request<String>) -> hyper::Result<Response<Incoming>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    let mut answer = pin!(sender.send_request(request));
    tokio::select! {
        answer = &mut answer => answer,
        // The connection must be polled for the response to arrive, and may close together with the
        // response.
        _ended = connection => answer.await,
    }
}
