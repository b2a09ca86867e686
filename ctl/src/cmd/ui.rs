//! `ui`: serves the web console on loopback, and passes its calls to the schedulers with the user's
//! credentials.
//!
//! The browser never gets those. It gets a random token that only this process accepts, and sends
//! it in a header, so neither another user of the machine nor another page in the browser can use
//! the port.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::AUTHORIZATION;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use dray_client::Client;
use dray_proto::status::Reason;
use dray_proto::v1::GetIdentityRequest;
use dray_proto::v1::user_service_client::UserServiceClient;
use futures::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use ring::digest::{SHA256, digest};
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::connection::Connection;
use crate::error::bail_usage;
use crate::output::Printer;

const EXAMPLES: &str = "\
Examples:
  clusterctl ui

  # On a machine without a browser, for `ssh -L 7070:localhost:7070`
  clusterctl ui --port 7070 --no-browser

The link logs in as you, without the rights of an admin, until the command ends.
Press Ctrl-C to stop it. The schedulers also serve the console, to anybody with a token:
see docs/console.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Local port to listen on (default: any free one)
    #[arg(long)]
    port: Option<u16>,
    /// Only print the link
    #[arg(long)]
    no_browser: bool,
    /// How long a link works. The command then prints a new one
    #[arg(long, value_name = "DURATION", default_value = "8h")]
    #[arg(value_parser = crate::token::parse_ttl)]
    ttl: Duration,
}

/// Runs `clusterctl ui` until Ctrl-C.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> Result<ExitCode> {
    if connection.namespace.is_some() {
        bail_usage!("the console shows all of your namespaces, and takes no --namespace");
    }

    let client = connection.client()?;

    // Fail before printing a link if the console isn't installed, or the cluster refuses the user.
    let _console_dir = dray_rest::console::dir().map_err(|message| anyhow!(message))?;
    let identify =
        async |channel| UserServiceClient::new(channel).get_identity(GetIdentityRequest {}).await;
    let user = client.call(identify).await?.user;

    // With port 0, the kernel chooses a free one.
    let port = args.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.with_context(|| format!("failed to listen on port {port}"))?;
    let address = listener.local_addr()?;

    let (token_sender, token_receiver) = watch::channel(new_token());
    // An earlier user of a fixed port may have left a service worker in the browser, which could
    // steal the token. A random host name is a new origin, which no such worker can reach.
    let host = if args.port.is_some() { random_host(address.port()) } else { address.to_string() };
    let current_link = || format!("http://{host}/ui/#token={}", *token_sender.borrow());

    let mut terminated = signal(SignalKind::terminate())?;
    out.line(current_link())?;
    out.note(format_args!("This link opens the console as user {user}. Press Ctrl-C to stop"));

    // The browser opens a temporary file, which is deleted when this variable is dropped.
    let _redirect_file = if args.no_browser { None } else { open_browser(&current_link()) };
    tokio::spawn(axum::serve(listener, router(client, token_receiver)).into_future());

    // Replace the token whenever it expires, until the command is stopped.
    loop {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(ExitCode::SUCCESS),
            _ = terminated.recv() => return Ok(ExitCode::SUCCESS),
            () = tokio::time::sleep(args.ttl) => {}
        }

        token_sender.send_replace(new_token());
        out.note("The link has expired. Paste this one into the console:");
        out.line(current_link())?;
    }
}

/// Returns a random host name on loopback, with `port`. Whatever has used a fixed port before, such
/// as a forwarded task, may have left a service worker on that origin, which could steal the token.
/// A random host name is a new origin.
fn random_host(port: u16) -> String {
    format!("{:.12}.localhost:{port}", new_token())
}

fn new_token() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

fn router(client: Client, token: watch::Receiver<String>) -> Router {
    let client = Arc::new(client);
    let current = token.clone();
    let handler = move |request: Request| forward(client, current, request);
    let api = dray_rest::router(Router::new().fallback(handler).into());
    dray_rest::console::router().merge(api.layer(from_fn_with_state(token, admit)))
}

/// Forwards a call to the cluster. The call ends together with the token that has started it.
async fn forward(
    client: Arc<Client>,
    mut token: watch::Receiver<String>,
    request: Request,
) -> Response {
    token.mark_unchanged();
    let expired = async move { drop(token.changed().await) };

    match client.forward(request.map(tonic::body::Body::new)).await {
        Ok(response) => response
            .map(|body| StreamBody::new(BodyStream::new(body).take_until(expired)))
            .into_response(),
        Err(status) => status.into_http(),
    }
}

async fn admit(
    State(token): State<watch::Receiver<String>>,
    mut request: Request,
    next: Next,
) -> Response {
    // The time that a comparison of hashes takes reveals nothing about the token.
    let hash = |text: &str| digest(&SHA256, text.as_bytes()).as_ref().to_vec();
    if dray_rest::authorization(request.headers()).map(|text| hash(&text))
        != Some(hash(&format!("Bearer {}", *token.borrow())))
    {
        let status =
            Reason::Unauthenticated.status("use the latest link that `clusterctl ui` has printed");
        return dray_rest::refuse(&request, status);
    }

    request.headers_mut().remove(AUTHORIZATION);
    next.run(request).await
}

/// Opens a private file that redirects to the link, because `ps` would show an argument. Returns
/// that file.
fn open_browser(link: &str) -> Option<NamedTempFile> {
    ["DISPLAY", "WAYLAND_DISPLAY"].into_iter().find_map(crate::connection::variable)?;
    let mut page = tempfile::Builder::new().prefix("dray-").suffix(".html").tempfile().ok()?;
    write!(page, "<!doctype html><meta http-equiv=refresh content='0;url={link}'>").ok()?;

    let mut open = tokio::process::Command::new("xdg-open");
    open.arg(page.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .ok()?;

    Some(page)
}
