//! `proxy`: a SOCKS5 server (RFC 1928) through which local applications reach tasks and workloads
//! by name.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::rc::Rc;

use anyhow::{Context as _, bail};
use dray_client::Client;
use dray_model::namespace::qualify;
use fast_socks5::server::Socks5ServerProtocol;
use fast_socks5::util::target_addr::TargetAddr;
use fast_socks5::{ReplyError, Socks5Command};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{LocalSet, spawn_local};

use crate::output::Printer;
use crate::stream::forward::{Tunnel, accept};

const EXAMPLES: &str = "\
Examples:
  # Start the proxy in the background
  clusterctl proxy &

  # Connect to the workload shop through the proxy
  curl --proxy socks5h://localhost:1080 http://shop/
  chromium --proxy-server=socks5://localhost:1080 http://shop/

  # Set the proxy through the environment
  ALL_PROXY=socks5h://localhost:1080 some-program

The proxy reaches only tasks and workloads, not the internet. Press Ctrl-C to stop it.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Local port to listen on
    #[arg(long, default_value_t = 1080)]
    port: u16,
}

/// Runs `clusterctl proxy` until Ctrl-C.
pub(crate) async fn run(
    args: &Args,
    client: Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await;
    let listener = listener.with_context(|| format!("failed to listen on port {}", args.port))?;
    out.line(format!("Proxying to tasks and workloads on socks5h://localhost:{}", args.port))?;

    let connections = LocalSet::new();
    let client = Rc::new(client);
    let namespace = namespace.to_owned();
    connections.spawn_local(async move {
        loop {
            let stream = accept(&listener).await;
            let client = client.clone();
            let namespace = namespace.clone();
            spawn_local(async move {
                if let Err(error) = serve(&client, &namespace, stream).await {
                    eprintln!("{error:#}");
                }
            });
        }
    });
    connections.run_until(tokio::signal::ctrl_c()).await?;

    Ok(ExitCode::SUCCESS)
}

/// Serves one SOCKS connection: reads its destination, and relays it through a tunnel to the
/// cluster.
async fn serve(client: &Client, namespace: &str, stream: TcpStream) -> anyhow::Result<()> {
    let (proto, command, target) =
        Socks5ServerProtocol::accept_no_auth(stream).await?.read_command().await?;
    if command != Socks5Command::TCPConnect {
        proto.reply_error(&ReplyError::CommandNotSupported).await?;
        bail!("unsupported SOCKS command: only TCP CONNECT is supported");
    }

    // Names are resolved in `namespace`. An IP address that a client sends as a domain name must
    // stay as it is.
    let (name, port) = match target {
        TargetAddr::Domain(name, port) if name.parse::<IpAddr>().is_ok() => (name, port),
        TargetAddr::Domain(name, port) => (qualify(name.trim_end_matches('.'), namespace), port),
        TargetAddr::Ip(address) => (address.ip().to_string(), address.port()),
    };

    match Tunnel::open(client, &name, port).await {
        Ok(tunnel) => {
            // The reply must name the proxy's outgoing address. A tunnel has none, so it is zero.
            let stream = proto.reply_success(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))).await?;
            let relayed = tunnel.relay(stream).await;
            relayed.with_context(|| format!("lost the connection to port {port} of {name}"))
        }
        Err(error) => {
            proto.reply_error(&ReplyError::HostUnreachable).await?;
            Err(error.context(format!("failed to connect to port {port} of {name}")))
        }
    }
}
