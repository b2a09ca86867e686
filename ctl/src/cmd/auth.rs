//! `auth`: shows who the caller is and what the caller may do.

use std::process::ExitCode;

use dray_api::access::{self, Right};
use dray_api::json::Json;
use dray_client::Client;
use dray_host::clock::unix_ms;
use dray_model::object::user::UserSpec;
use dray_proto::v1::user_service_client::UserServiceClient;
use dray_proto::v1::{GetIdentityRequest, Identity};

use crate::error::UsageError;
use crate::object::token_expiry;
use crate::output::describe::fields;
use crate::output::{Format, Printer};

const EXAMPLES: &str = "\
Examples:
  clusterctl auth whoami

  # Ask about one API call, in any spelling. The exit code is 1 for no
  clusterctl auth can-i delete workload -n shop
  clusterctl auth can-i DrainNode

  # List the calls that you may make
  clusterctl auth can-i --list";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show your user name, your roles, and when your token expires
    #[command(after_help = EXAMPLES)]
    Whoami {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Check whether you may make an API call in the current namespace
    #[command(after_help = EXAMPLES)]
    CanI {
        /// The call, such as `exec`, `list tasks` or `DrainNode`
        #[arg(value_name = "CALL", required_unless_present = "list")]
        words: Vec<String>,
        /// List all calls that you may make
        #[arg(long, conflicts_with = "words")]
        list: bool,
    },
}

/// Runs a `clusterctl auth` subcommand.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let get_identity =
        async |channel| UserServiceClient::new(channel).get_identity(GetIdentityRequest {}).await;
    let identity = client.call(get_identity).await?;

    // The cluster only reports the caller's roles. `can-i` checks them against the access rules
    // that are compiled into this binary.
    let roles = identity.roles.iter().filter_map(|role| role.parse().ok()).collect();
    let user = UserSpec { roles, ..UserSpec::default() };

    match &args.command {
        Command::Whoami { output } => show(&identity, *output, out)?,
        Command::CanI { list: true, .. } => {
            let allowed =
                access::calls().filter(|(_, right)| right.is_held(&user, Some(namespace)));
            out.table(
                &["CALL", "REQUIRES"],
                allowed.map(|(call, right)| vec![call.into(), right.to_string()]),
            )?;
        }
        Command::CanI { words, .. } => {
            let (call, right) = find_call(words)?;
            if !right.is_held(&user, Some(namespace)) {
                out.line("no")?;
                out.note(format_args!("{call} requires {right}"));
                return Ok(ExitCode::FAILURE);
            }
            out.line("yes")?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

fn show(identity: &Identity, format: Format, out: &mut Printer) -> anyhow::Result<()> {
    let token = identity
        .token
        .as_ref()
        .map(|token| format!("{}, expires on {}", token.id, token_expiry(token, unix_ms())));

    let shown = [
        ("User", identity.user.clone()),
        ("Roles", identity.roles.join(", ")),
        ("Token", token.unwrap_or_default()),
    ];

    match format {
        Format::Data(encoding) => out.data(encoding, &Json::of(identity))?,
        Format::Name => out.line(format_args!("user/{}", identity.user))?,
        Format::Table | Format::Wide => out.line(fields(&shown).trim_end())?,
    }

    Ok(())
}

/// Finds the API call that the words spell, ignoring case and a plural, and returns it with the
/// right that it requires. A prefix is enough if only one call starts with it.
fn find_call(words: &[String]) -> Result<(&'static str, Right), UsageError> {
    let wanted = normalized(&words.concat());
    let prefix_matches: Vec<_> =
        access::calls().filter(|(call, _)| normalized(call).starts_with(&wanted)).collect();
    if let Some(exact) = prefix_matches.iter().find(|(call, _)| normalized(call) == wanted) {
        return Ok(*exact);
    }
    if let [only] = prefix_matches[..] {
        return Ok(only);
    }

    // No single call matches, so suggest those that contain the last word, such as `task`.
    let last_word = words.last().map(|word| normalized(word)).unwrap_or_default();
    let related: Vec<_> = access::calls()
        .map(|(call, _)| call)
        .filter(|call| normalized(call).contains(&last_word))
        .collect();
    let hint = if related.is_empty() {
        "see docs/api-reference.md".into()
    } else {
        format!("try {}", related.join(", "))
    };
    Err(UsageError(format!("{:?} doesn't name one API call; {hint}", words.join(" "))))
}

fn normalized(call: &str) -> String {
    call.to_ascii_lowercase().replace(['-', '_'], "").trim_end_matches('s').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_name_one_call() {
        let find = |line: &str| {
            find_call(&line.split(' ').map(String::from).collect::<Vec<_>>()).map(|(call, _)| call)
        };
        for (line, call) in [
            ("delete workloads", "DeleteWorkload"),
            ("list task", "ListTasks"),
            ("DrainNode", "DrainNode"),
            ("drain", "DrainNode"),
            ("apply", "Apply"),
            ("logs", "Logs"),
        ] {
            assert_eq!(find(line).ok(), Some(call), "{line}");
        }

        assert!(find("delete").is_err());
        assert!(find("create workload").unwrap_err().0.contains("PutWorkload"));
    }
}
