//! Shell completion of the names of tasks, nodes and other cluster objects. An argument's
//! placeholder in the help text, such as `TASK`, selects which names are offered.

use std::time::Duration;

use clap::{Arg, Command, CommandFactory, FromArgMatches};
use clap_complete::{ArgValueCandidates, CompletionCandidate};

use super::Cli;
use crate::connection::Connection;
use crate::context::{self, ClientConfig};
use crate::object::{self, ObjectKind};
use crate::output::Scope;

/// Timeout for fetching object names from the cluster during shell completion. Short, because the
/// user's shell hangs meanwhile.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the clap definition of `clusterctl`, with shell completion candidates attached to its
/// arguments.
pub(crate) fn command() -> Command {
    with_candidates(Cli::command())
}

fn with_candidates(command: Command) -> Command {
    command.mut_args(add_candidates).mut_subcommands(with_candidates)
}

/// Makes the shell complete `arg` with the names that its placeholder stands for. The names are
/// fetched only when the user asks for completion.
fn add_candidates(arg: Arg) -> Arg {
    let value_names = arg.get_value_names().unwrap_or_default();
    let placeholder = value_names.first().map(ToString::to_string).unwrap_or_default();
    let list_names: Box<dyn Fn() -> Vec<String> + Send + Sync> = match placeholder.as_str() {
        "CONTEXT" => Box::new(context_names),
        "TASK|NODE" => Box::new(|| {
            [ObjectKind::Task, ObjectKind::Node].into_iter().flat_map(object_names).collect()
        }),
        "TASK|WORKLOAD" | "WORKLOAD|TASK" => Box::new(|| {
            [ObjectKind::Task, ObjectKind::Workload].into_iter().flat_map(object_names).collect()
        }),
        other if other.contains("KIND") => Box::new(kinds_or_names),
        other => match other.parse::<ObjectKind>() {
            Ok(kind) => Box::new(move || object_names(kind)),
            // The argument is no object's name, so there is nothing to offer.
            Err(_) => return arg,
        },
    };
    arg.add(ArgValueCandidates::new(move || {
        list_names().into_iter().map(CompletionCandidate::new).collect()
    }))
}

fn context_names() -> Vec<String> {
    let saved = ClientConfig::load().unwrap_or_default().contexts;
    saved.into_keys().chain([context::DEFAULT.into()]).collect()
}

/// The words of the line that is being completed. The shell passes them after `--`.
fn typed_words() -> Vec<String> {
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    words.skip_while(|word| word != "--").skip(1).collect()
}

/// Returns shell completion candidates: the object kinds (`tasks`, `nodes`, ...), or, if a kind was
/// already typed, the names of the objects of that kind.
fn kinds_or_names() -> Vec<String> {
    let words = typed_words();
    let complete_words = &words[..words.len().saturating_sub(1)];
    match complete_words.iter().find_map(|word| word.parse().ok()) {
        Some(kind) => object_names(kind),
        None => ObjectKind::ALL.iter().map(|kind| kind.plural().to_owned()).collect(),
    }
}

/// Fetches the names of the namespace's objects of one kind for shell completion. Returns an empty
/// list if the cluster doesn't answer.
fn object_names(kind: ObjectKind) -> Vec<String> {
    let list = async {
        let typed = Cli::command().ignore_errors(true).try_get_matches_from(typed_words())?;
        let connection = context::resolve(Connection::from_arg_matches(&typed)?)?;
        let client = connection.client()?;
        let scope = Scope::One(connection.namespace());
        let selection = kind.selection("", scope);
        let objects =
            tokio::time::timeout(COMPLETION_TIMEOUT, object::select(&client, kind, &selection))
                .await??;
        anyhow::Ok(objects.iter().map(|object| object.name_in(scope)).collect::<Vec<_>>())
    };

    tokio::runtime::Runtime::new()
        .ok()
        .and_then(|runtime| runtime.block_on(list).ok())
        .unwrap_or_default()
}
