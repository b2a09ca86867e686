//! `context`: saves connections to clusters under names, and switches between them.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::connection::{Connection, Token};
use crate::context::{ClientConfig, ClusterContext, DEFAULT};
use crate::error::bail_usage;
use crate::output::{Format, Printer};

const THIS_MACHINE: &str = "this machine";

const EXAMPLES: &str = "\
Examples:
  clusterctl context create prod --server 192.0.2.1:7000,192.0.2.2:7000 --cert-dir ./admin
  clusterctl context import prod alice.yaml
  clusterctl context use prod
  clusterctl context create shop --namespace shop
  clusterctl --context default get tasks

The context `default`, and any other without an address, is the cluster on this machine. Contexts
are saved in $DRAY_CONFIG, or in ~/.config/dray/config.yaml.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Save --server and --cert-dir, or --socket, and --namespace under a name
    #[command(after_help = EXAMPLES)]
    Create {
        /// Name of the new context
        name: String,
    },
    /// Save the context that `clusterctl user add` has printed under a name, or renew its token
    #[command(after_help = EXAMPLES)]
    Import {
        /// Name of the new context
        name: String,
        /// The file with the context, or - for standard input
        file: PathBuf,
    },
    /// Set the current context
    #[command(after_help = EXAMPLES)]
    Use {
        /// Name of the context
        #[arg(value_name = "CONTEXT")]
        name: String,
    },
    /// List the contexts
    #[command(visible_alias = "ls", after_help = EXAMPLES)]
    List {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Delete a context. The cluster and the certificates are not affected
    #[command(visible_alias = "rm", after_help = EXAMPLES)]
    Delete {
        /// Name of the context
        #[arg(value_name = "CONTEXT")]
        name: String,
    },
}

/// Runs a `clusterctl context` subcommand. `flags` are the global connection flags, which `create`
/// saves.
pub(crate) fn run(args: &Args, flags: &Connection, out: &mut Printer) -> Result<ExitCode> {
    let mut config = ClientConfig::load()?;
    let message = match &args.command {
        Command::List { output } => {
            list(&config, *output, out)?;
            return Ok(ExitCode::SUCCESS);
        }
        Command::Create { name } => insert(&mut config, name, from_flags(flags)?)?,
        Command::Import { name, file } => import(&mut config, name, file)?,
        Command::Use { name } => switch_to(&mut config, name)?,
        Command::Delete { name } => delete(&mut config, name)?,
    };

    config.save()?;
    out.line(message)?;
    Ok(ExitCode::SUCCESS)
}

/// Adds the context in `file`, and returns the message for the user. Importing a context of the
/// same cluster again only renews its credentials.
fn import(config: &mut ClientConfig, name: &str, file: &Path) -> Result<String> {
    let context = from_file(file)
        .with_context(|| format!("failed to read a context from {}", file.display()))?;
    if let Some(old) = config.contexts.get_mut(name)
        && old.is_renewed_by(&context)
    {
        old.token = context.token;
        old.ca = context.ca;
        return Ok(format!("context/{name} has a new token"));
    }

    insert(config, name, context)
}

/// Makes a context the current one, and returns the message for the user.
fn switch_to(config: &mut ClientConfig, name: &str) -> Result<String> {
    // This fails for an unknown name.
    config.get(name)?;
    config.current_context = Some(name.to_owned());
    Ok(format!("switched to context/{name}"))
}

/// Deletes a context, and returns the message for the user.
fn delete(config: &mut ClientConfig, name: &str) -> Result<String> {
    // This fails for an unknown name, but accepts the built-in context, which isn't in `contexts`.
    config.get(name)?;
    let removed = config.contexts.remove(name);
    ensure!(removed.is_some(), "the context `{DEFAULT}` can't be deleted");

    if config.current_context.as_deref() == Some(name) {
        config.current_context = None;
    }
    Ok(format!("context/{name} deleted"))
}

/// Adds a new context, and returns the message for the user.
fn insert(config: &mut ClientConfig, name: &str, context: ClusterContext) -> Result<String> {
    ensure!(config.get(name).is_err(), "context {name:?} already exists; delete it first");
    config.contexts.insert(name.into(), context);
    Ok(format!("context/{name} created; switch to it with `clusterctl context use {name}`"))
}

fn from_file(path: &Path) -> Result<ClusterContext> {
    let text = if path == "-" {
        dray_host::text::read_from(std::io::stdin())
    } else {
        dray_host::text::read(path)
    }?;
    let file = ClientConfig::parse(&text)?;
    file.contexts.get(file.current()).cloned().context("it has no `currentContext`")
}

/// Builds a context from the connection flags. Paths become absolute, so that the context works in
/// any directory.
fn from_flags(flags: &Connection) -> Result<ClusterContext> {
    // A context can store a certificate directory, but not the paths of single files.
    let has_cert_files = [&flags.ca, &flags.cert, &flags.key].into_iter().any(Option::is_some);

    let base = ClusterContext { namespace: flags.namespace.clone(), ..Default::default() };
    match (flags.server.as_slice(), &flags.cert_dir, &flags.socket) {
        ([_, ..], Some(dir), None) if !has_cert_files => {
            ensure!(
                dir.join("ca.pem").exists(),
                "certificate directory {} has no ca.pem",
                dir.display()
            );
            let cert_dir = Some(std::path::absolute(dir)?);
            Ok(ClusterContext { servers: flags.server.clone(), cert_dir, ..base })
        }
        ([], None, Some(socket)) if !has_cert_files => {
            Ok(ClusterContext { socket: Some(std::path::absolute(socket)?), ..base })
        }
        ([], None, None) if !has_cert_files && base.namespace.is_some() => Ok(base),
        _ => {
            bail_usage!(
                "a context needs either --server and --cert-dir, or only --socket, or only \
                 --namespace"
            )
        }
    }
}

/// Prints the contexts, without their tokens.
fn list(config: &ClientConfig, format: Format, out: &mut Printer) -> Result<()> {
    let default = ClusterContext::default();
    let mut with_default = vec![(DEFAULT, &default)];
    with_default.extend(config.contexts.iter().map(|(name, context)| (name.as_str(), context)));

    match format {
        Format::Data(encoding) => {
            let mut contexts = config.contexts.clone();
            for token in contexts.values_mut().filter_map(|context| context.token.as_mut()) {
                *token = Token("REDACTED".into());
            }

            out.data(
                encoding,
                &json!({ "currentContext": config.current(), "contexts": contexts }),
            )?;
        }
        Format::Name => {
            for (name, _) in with_default {
                out.line(name)?;
            }
        }
        Format::Table | Format::Wide => {
            let rows = with_default.into_iter().map(|(name, context)| {
                let mark = if name == config.current() { "*" } else { "" };
                let namespace = context.namespace.clone().unwrap_or_default();
                vec![mark.into(), name.into(), endpoint(context), namespace]
            });
            out.table(&["CURRENT", "NAME", "ENDPOINT", "NAMESPACE"], rows)?;
        }
    }

    Ok(())
}

fn endpoint(context: &ClusterContext) -> String {
    let endpoint = match &context.socket {
        Some(path) => path.display().to_string(),
        None => context.servers.join(","),
    };
    if endpoint.is_empty() { THIS_MACHINE.into() } else { endpoint }
}
