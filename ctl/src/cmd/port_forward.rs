//! `port-forward`: ports of this machine that lead to ports of a task or workload.

use crate::client::Client;
use crate::error::Usage;
use crate::object::{self, Kind, Target};
use crate::output::Out;
use crate::stream::forward::Line;
use anyhow::Context as _;
use std::net::IpAddr;
use std::process::ExitCode;
use std::rc::Rc;
use std::str::FromStr;
use tokio::net::TcpListener;
use tokio::task::{LocalSet, spawn_local};
use tonic::Code;

const EXAMPLES: &str = "\
Examples:
  clusterctl port-forward shop 8080:80       http://localhost:8080 is port 80 of a task of shop that is ready
  clusterctl port-forward redis-0 6379       the same port here and there
  clusterctl port-forward shop 80 443 --address 0.0.0.0
                                             let other machines use it, too

Each new connection goes to a task that is ready. Open connections go on when the task moves.
Ctrl-C ends it.";

/// The arguments of `port-forward`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The task or workload
    #[arg(value_name = "TARGET")]
    target: String,
    /// The ports: PORT, or LOCAL:PORT
    #[arg(required = true, value_name = "PORT")]
    ports: Vec<Pair>,
    /// Listen at this address of this machine
    #[arg(long, default_value = "127.0.0.1")]
    address: IpAddr,
}

/// A port of this machine, and where it leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Pair {
    here: u16,
    there: u16,
}

impl FromStr for Pair {
    type Err = String;
    fn from_str(text: &str) -> Result<Pair, String> {
        let port = |text: &str| match text.parse() {
            Ok(0) | Err(_) => Err(format!("{text:?} is not a port; write PORT or LOCAL:PORT")),
            Ok(port) => Ok(port),
        };
        let (here, there) = text.split_once(':').unwrap_or((text, text));
        Ok(Pair { here: port(here)?, there: port(there)? })
    }
}

/// The name that a scheduler looks up.
fn named(target: &str) -> anyhow::Result<String> {
    let Target { kind, names } = Target::parse_of(Kind::Workload, &[target.to_owned()])?;
    match (kind, names.into_iter().next()) {
        (Kind::Workload | Kind::Task, Some(name)) => Ok(name),
        _ => Err(Usage(format!("{target:?} is no task and no workload")).into()),
    }
}

/// Runs `port-forward` until Ctrl-C.
pub(crate) async fn run(args: &Args, client: Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let (to, client) = (named(&args.target)?, Rc::new(client));
    check(&client, &to).await?;
    let connections = LocalSet::new();
    for pair in &args.ports {
        let listener = TcpListener::bind((args.address, pair.here)).await;
        let in_use = || {
            let Pair { here, there } = pair;
            format!(
                "listen on port {here} of {}; choose another one, such as {}:{there}",
                args.address,
                here ^ 1
            )
        };
        let listener = listener.with_context(in_use)?;
        out.line(format!("{}:{} leads to port {} of {to}", args.address, pair.here, pair.there))?;
        connections.spawn_local(serve(listener, client.clone(), to.clone(), pair.there));
    }
    // Ending the process closes all connections.
    connections.run_until(tokio::signal::ctrl_c()).await?;
    Ok(ExitCode::SUCCESS)
}

/// Refuses a name that nobody has, before somebody waits for an answer.
async fn check(client: &Client, to: &str) -> anyhow::Result<()> {
    for kind in [Kind::Workload, Kind::Task] {
        match object::get(client, kind, to).await {
            Ok(_) => return Ok(()),
            // As a name of that kind it is unknown, or can't be one.
            Err(error) if matches!(error.code(), Some(Code::NotFound | Code::InvalidArgument)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    anyhow::bail!("there is no workload and no task {to}")
}

async fn serve(listener: TcpListener, client: Rc<Client>, to: String, port: u16) {
    while let Ok((stream, _)) = listener.accept().await {
        let (client, to) = (client.clone(), to.clone());
        spawn_local(async move {
            match Line::open(&client, &to, port).await {
                Ok(line) => line.join(stream).await,
                Err(error) => eprintln!("port {port} of {to}: {:#}", anyhow::Error::from(error)),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_here_and_there() {
        let pair = |text: &str| text.parse::<Pair>().map(|pair| (pair.here, pair.there));
        assert_eq!((pair("80"), pair("8080:80")), (Ok((80, 80)), Ok((8080, 80))));
        for wrong in ["", "0", "80:", ":80", "70000", "a:b", "1:2:3"] {
            assert!(pair(wrong).is_err(), "{wrong}");
        }
    }
}
