//! `registry`: tells the cluster how to reach registries, and what to take from them.

mod docker;

use crate::client::{Client, Patience};
use crate::error::Usage;
use crate::output::{Format, Out, table};
use anyhow::Context;
use clap::Subcommand;
use dray_model::image::{DOCKER_HUB, registry_name};
use dray_proto::v1::registries_client::RegistriesClient;
use dray_proto::v1::{ListRegistriesRequest, LoginRequest, LogoutRequest, Registry};
use serde_json::json;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

const LOGIN_EXAMPLES: &str = "\
Examples:
  clusterctl registry login -u alice                               Docker Hub; asks for the password
  echo $TOKEN | clusterctl registry login ghcr.io -u alice --password-stdin
  clusterctl registry login registry.example.com --authority ca.pem --signed-by cosign.pub
  clusterctl registry login ghcr.io --from-docker                  Docker's login, also from a credential helper
  clusterctl registry login 10.0.0.9:5000 --plain-http
  clusterctl registry login docker.io --mirror 10.0.0.9:5000
  clusterctl registry login default --proxy http://proxy:3128      for all registries

Settings that you leave out stay as they were. The cluster stores them encrypted, and a node gets
them only for a pull or a push. Public images need no login.";

const LIST_EXAMPLES: &str = "\
Examples:
  clusterctl registry list
  clusterctl registry list -o json";

const LOGOUT_EXAMPLES: &str = "\
Examples:
  clusterctl registry logout ghcr.io
  clusterctl registry logout registry.example.com --all";

/// The arguments of `registry`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Store a registry's login, or other settings of it
    #[command(after_help = LOGIN_EXAMPLES)]
    Login(Login),
    /// List the registries that have settings
    #[command(after_help = LIST_EXAMPLES, visible_alias = "ls")]
    List {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Forget a registry's login
    #[command(after_help = LOGOUT_EXAMPLES)]
    Logout {
        /// The registry
        #[arg(value_name = "HOST[:PORT]", default_value = DOCKER_HUB)]
        host: String,
        /// Forget its other settings, too
        #[arg(long)]
        all: bool,
    },
}

#[derive(Debug, clap::Args)]
struct Login {
    /// The registry, or `default` for the proxy, authorities and keys of all that have none
    #[arg(value_name = "HOST[:PORT]", default_value = DOCKER_HUB)]
    host: String,
    /// The user's name
    #[arg(short, long, value_name = "NAME")]
    username: Option<String>,
    /// Read the password from standard input instead of asking for it
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// Copy the login that Docker has on this machine, in its config.json or in a credential helper
    #[arg(long, conflicts_with = "username")]
    from_docker: bool,
    /// Also trust the certificates in this file (PEM)
    #[arg(long, value_name = "FILE")]
    authority: Vec<PathBuf>,
    /// Speak HTTP without encryption
    #[arg(long)]
    plain_http: bool,
    /// Reach the registry through this HTTP proxy
    #[arg(long, value_name = "URL")]
    proxy: Option<String>,
    /// Ask this registry first; it has a login and settings of its own
    #[arg(long, value_name = "HOST[:PORT][/PREFIX]")]
    mirror: Vec<String>,
    /// Pull only images that cosign has signed with one of these public keys
    #[arg(long, value_name = "FILE")]
    signed_by: Vec<PathBuf>,
    /// Forget the settings that you leave out
    #[arg(long)]
    replace: bool,
}

/// Runs a command of `registry`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Login(args) => login(args, client, out).await?,
        Command::List { output } => list(client, *output, out).await?,
        Command::Logout { host, all } => {
            let request = LogoutRequest { host: registry_name(host), all: *all };
            let answer = client
                .call(async |channel| RegistriesClient::new(channel).logout(request.clone()).await)
                .await?;
            let rest = if answer.kept { "; its other settings stay, unless you add --all" } else { "" };
            out.line(format_args!("registry/{} logged out{rest}", request.host))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn login(args: &Login, client: &Client, out: &mut Out) -> anyhow::Result<()> {
    let host = registry_name(&args.host);
    let (username, password) = match &args.username {
        Some(username) => (username.clone(), password(args, out)?),
        None if args.from_docker => docker::credentials(&host)?,
        None => Default::default(),
    };
    let done = if username.is_empty() { "configured" } else { "logged in" };
    let registry = Registry {
        host: host.clone(),
        authorities_pem: read_pem(&args.authority)?,
        keys_pem: read_pem(&args.signed_by)?,
        plain_http: args.plain_http,
        proxy: args.proxy.clone().unwrap_or_default(),
        mirrors: args.mirror.clone(),
        username,
        password,
    };
    if registry == (Registry { host: host.clone(), ..Registry::default() }) {
        return Err(Usage("there is nothing to store: add --username NAME, or another setting".into()).into());
    }
    let request = LoginRequest { registry: Some(registry), replace: args.replace };
    let send = async |channel| RegistriesClient::new(channel).login(request.clone()).await;
    let answer =
        client.call_with(Patience::Short, None, send).await.with_context(|| format!("log in to {host}"))?;
    if answer.unasked {
        out.warning(format_args!(
            "{host} has asked for no password, so yours wasn't checked; `clusterctl registry logout {host}` forgets it"
        ));
    }
    Ok(out.line(format_args!("registry/{host} {done}"))?)
}

fn password(args: &Login, out: &mut Out) -> anyhow::Result<String> {
    if args.password_stdin {
        let text = std::io::read_to_string(std::io::stdin()).context("read the password")?;
        return Ok(text.trim_end_matches(['\r', '\n']).to_owned());
    }
    if !std::io::stdin().is_terminal() {
        return Err(Usage("there is no terminal to ask for the password: add --password-stdin".into()).into());
    }
    out.error_bytes(b"Password: ")?;
    let password = crate::terminal::read_hidden();
    out.note("");
    password.context("read the password")
}

/// The contents of files with certificates or public keys.
fn read_pem(files: &[PathBuf]) -> anyhow::Result<String> {
    let read = |file: &PathBuf| {
        let text = std::fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
        anyhow::ensure!(text.contains("-----BEGIN "), "{} isn't in the PEM format", file.display());
        anyhow::ensure!(
            !text.contains("PRIVATE KEY"),
            "{} has a private key: name the public file",
            file.display()
        );
        Ok(text + "\n")
    };
    files.iter().map(read).collect()
}

async fn list(client: &Client, format: Format, out: &mut Out) -> anyhow::Result<()> {
    let ask = async |channel| RegistriesClient::new(channel).list(ListRegistriesRequest {}).await;
    let all = client.call(ask).await?.registries;
    let items = json!({ "items": all.iter().map(view).collect::<Vec<_>>() });
    match format {
        Format::Data(encoding) => out.data(encoding, &items)?,
        Format::Name => {
            all.iter().try_for_each(|registry| out.line(format_args!("registry/{}", registry.host)))?
        }
        Format::Table | Format::Wide if all.is_empty() => out.note("No registry has settings."),
        Format::Table | Format::Wide => {
            let heading = ["HOST", "USER", "PROTOCOL", "AUTHORITIES", "KEYS", "MIRRORS", "PROXY"];
            out.bytes(table::plain(&heading, all.iter().map(row).collect()).as_bytes())?;
        }
    }
    Ok(())
}

fn view(registry: &Registry) -> serde_json::Value {
    json!({
        "host": registry.host,
        "username": registry.username,
        "plainHttp": registry.plain_http,
        "authorities": registry.authorities_pem,
        "signedBy": registry.keys_pem,
        "mirrors": registry.mirrors,
        "proxy": registry.proxy,
    })
}

fn row(registry: &Registry) -> Vec<String> {
    let count = |pem: &str| pem.matches("-----BEGIN ").count().to_string();
    let cells = [
        registry.host.clone(),
        registry.username.clone(),
        if registry.plain_http { "http" } else { "https" }.into(),
        count(&registry.authorities_pem),
        count(&registry.keys_pem),
        registry.mirrors.join(","),
        registry.proxy.clone(),
    ];
    cells.map(|cell| if cell.is_empty() { "-".into() } else { cell }).into()
}
