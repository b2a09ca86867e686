//! `clusterctl registry`: manages the cluster's credentials, connection settings and image
//! signature policy for container registries.

mod docker;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::Subcommand;
use dray_api::Object as _;
use dray_api::json::Json;
use dray_client::{Client, RetryPolicy, Selection};
use dray_model::image::{DOCKER_HUB, registry_name};
use dray_proto::v1::registry_service_client::RegistryServiceClient;
use dray_proto::v1::{LoginRegistryRequest, LogoutRegistryRequest, Registry, RegistrySettings};

use crate::connection::NO_ATTEMPT_TIMEOUT;
use crate::error::bail_usage;
use crate::output::{Format, Printer};
use crate::render::view;

const LOGIN_EXAMPLES: &str = "\
Examples:
  # Log in to Docker Hub, prompting for the password
  clusterctl registry login -u alice

  # Read the password from stdin
  echo $TOKEN | clusterctl registry login ghcr.io -u alice --password-stdin

  # Trust a private CA and require signed images
  clusterctl registry login registry.example.com --ca-file ca.pem --signed-by cosign.pub

  # Copy the credentials from Docker or its credential helper
  clusterctl registry login ghcr.io --from-docker

  # Use an HTTP registry as a mirror for Docker Hub
  clusterctl registry login 10.0.0.9:5000 --plain-http
  clusterctl registry login docker.io --mirror 10.0.0.9:5000

  # Set a default proxy for all registries
  clusterctl registry login default --proxy http://proxy:3128

Settings that you omit keep their current values. The cluster stores settings encrypted and sends
them to a node only for a pull or push. Public images require no login.";

const LIST_EXAMPLES: &str = "\
Examples:
  clusterctl registry list
  clusterctl registry list -o json";

const LOGOUT_EXAMPLES: &str = "\
Examples:
  clusterctl registry logout ghcr.io
  clusterctl registry logout registry.example.com --all";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Log in to a registry or change its settings
    #[command(after_help = LOGIN_EXAMPLES)]
    Login(LoginArgs),
    /// List configured registries
    #[command(after_help = LIST_EXAMPLES, visible_alias = "ls")]
    List {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Log out of a registry
    #[command(after_help = LOGOUT_EXAMPLES)]
    Logout {
        /// Registry host
        #[arg(value_name = "HOST[:PORT]", default_value = DOCKER_HUB)]
        host: String,
        /// Also remove the registry's other settings
        #[arg(long)]
        all: bool,
    },
}

#[derive(Debug, clap::Args)]
struct LoginArgs {
    /// Registry host, or `default` to set the fallback proxy, CA certificates and signing keys for
    /// all registries
    #[arg(value_name = "HOST[:PORT]", default_value = DOCKER_HUB)]
    host: String,
    /// Username
    #[arg(short, long, value_name = "NAME")]
    username: Option<String>,
    /// Read the password from stdin
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// Copy the local Docker credentials, from config.json or a credential helper
    #[arg(long, conflicts_with = "username")]
    from_docker: bool,
    /// Also trust the CA certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    ca_file: Vec<PathBuf>,
    /// Connect over unencrypted HTTP instead of HTTPS
    #[arg(long)]
    plain_http: bool,
    /// HTTP proxy for connecting to the registry
    #[arg(long, value_name = "URL")]
    proxy: Option<String>,
    /// Mirror to try before the registry. A mirror has its own credentials and settings
    #[arg(long, value_name = "HOST[:PORT][/PREFIX]")]
    mirror: Vec<String>,
    /// Only pull images with a cosign signature from one of these public keys
    #[arg(long, value_name = "FILE")]
    signed_by: Vec<PathBuf>,
    /// Replace all settings, clearing those that are not specified
    #[arg(long)]
    replace: bool,
}

/// Runs a `clusterctl registry` subcommand.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Login(args) => login(args, client, out).await?,
        Command::List { output } => list(client, *output, out).await?,
        Command::Logout { host, all } => {
            let request = LogoutRegistryRequest {
                name: registry_name(host),
                all: *all,
                validate_only: false,
            };

            let response = client
                .call(async |channel| {
                    RegistryServiceClient::new(channel).logout_registry(request.clone()).await
                })
                .await?;

            let rest = if response.kept {
                "; other settings were kept (use --all to remove them)"
            } else {
                ""
            };
            out.line(format_args!("registry/{} logged out{rest}", request.name))?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Stores a registry's credentials and settings in the cluster. Without `--username` or
/// `--from-docker`, only changes the settings.
async fn login(args: &LoginArgs, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let host = registry_name(&args.host);
    let (username, password) = match &args.username {
        Some(username) => (username.clone(), read_password(args, out)?),
        None if args.from_docker => docker::credentials(&host)?,
        None => (String::new(), String::new()),
    };
    let outcome = if username.is_empty() { "configured" } else { "logged in" };

    let settings = RegistrySettings {
        host: host.clone(),
        authorities_pem: read_pem(&args.ca_file)?,
        keys_pem: read_pem(&args.signed_by)?,
        plain_http: args.plain_http,
        proxy: args.proxy.clone().unwrap_or_default(),
        mirrors: args.mirror.clone(),
        username,
        password,
    };
    let only_host = RegistrySettings { host: host.clone(), ..Default::default() };
    if settings == only_host {
        bail_usage!("no settings specified; use --username or another flag");
    }

    let request = LoginRegistryRequest {
        settings: Some(settings),
        replace: args.replace,
        validate_only: false,
    };
    let send =
        async |channel| RegistryServiceClient::new(channel).login_registry(request.clone()).await;
    // The response waits for a check of the registry, so an attempt has no time limit.
    let response = client
        .call_with(RetryPolicy::FailFast, NO_ATTEMPT_TIMEOUT, send)
        .await
        .with_context(|| format!("failed to log in to {host}"))?;

    if response.auth_not_required {
        out.warning(format_args!(
            "{host} did not request authentication, so the password was not verified; to remove \
             it, run `clusterctl registry logout {host}`"
        ));
    }

    Ok(out.line(format_args!("registry/{host} {outcome}"))?)
}

fn read_password(args: &LoginArgs, out: &mut Printer) -> anyhow::Result<String> {
    if args.password_stdin {
        let text = dray_host::text::read_from(std::io::stdin())
            .context("failed to read the password from stdin")?;
        return Ok(text.trim_end_matches(['\r', '\n']).to_owned());
    }

    if !std::io::stdin().is_terminal() {
        bail_usage!("cannot prompt for a password without a terminal; use --password-stdin");
    }

    out.error_bytes(b"Password: ")?;
    let password = crate::terminal::read_hidden();
    out.note("");

    password.context("failed to read the password")
}

/// Reads and concatenates PEM files of certificates or public keys. Rejects private keys.
fn read_pem(files: &[PathBuf]) -> anyhow::Result<String> {
    let mut pem = String::new();
    for file in files {
        let text = dray_host::text::read(file)
            .with_context(|| format!("failed to read {}", file.display()))?;
        anyhow::ensure!(text.contains("-----BEGIN "), "{} is not a PEM file", file.display());
        anyhow::ensure!(
            !text.contains("PRIVATE KEY"),
            "{} contains a private key; specify a certificate or public key instead",
            file.display()
        );

        pem.push_str(&text);
        pem.push('\n');
    }
    Ok(pem)
}

async fn list(client: &Client, format: Format, out: &mut Printer) -> anyhow::Result<()> {
    let all = client.list::<Registry>(&Selection::default()).await?;
    match format {
        Format::Data(encoding) => {
            out.data(encoding, &all.iter().map(Json::of).collect::<view::List>())?
        }
        Format::Name => {
            for registry in all.iter() {
                out.line(format_args!("registry/{}", registry.name()))?;
            }
        }
        Format::Table | Format::Wide if all.is_empty() => out.note("No registries configured."),
        Format::Table | Format::Wide => {
            let heading = ["HOST", "USER", "PROTOCOL", "AUTHORITIES", "KEYS", "MIRRORS", "PROXY"];
            out.table(&heading, all.iter().map(row))?;
        }
    }

    Ok(())
}

fn row(registry: &Registry) -> Vec<String> {
    let settings = registry.settings.clone().unwrap_or_default();
    let count = |pem: &str| pem.matches("-----BEGIN ").count().to_string();
    let cells = [
        registry.name().into(),
        settings.username,
        if settings.plain_http { "http" } else { "https" }.into(),
        count(&settings.authorities_pem),
        count(&settings.keys_pem),
        settings.mirrors.join(","),
        settings.proxy,
    ];

    cells.map(|cell| if cell.is_empty() { "-".into() } else { cell }).into()
}
