//! Lays out `-h` and `--help`, and has hints for users who type a kubectl or docker command that
//! `clusterctl` lacks.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory};

use super::Cli;
use crate::object::ObjectKind;

/// The last line of every `-h`, which replaces the examples.
const SEE_LONG_HELP: &str = "Use --help for examples and the connection flags.";

/// The headings of the top-level `--help`, each with the space-separated subcommands listed under
/// it.
pub(super) const TOPICS: [(&str, &str); 9] = [
    ("Deploy", "apply diff run edit set scale restart rollout delete ingress convert explain"),
    ("Inspect", "get describe logs top task why wait ui"),
    ("Containers", "exec attach cp port-forward proxy kill pause unpause"),
    ("Live migration", "migrate cancel drain rebalance checkpoint"),
    ("Images and data", "image registry volume secret config"),
    ("Nodes", "node cordon uncordon label taint join-token join leave doctor"),
    ("Cluster", "cluster scheduler local debug"),
    ("Access", "namespace user token auth audit"),
    ("Settings", "context completion version"),
];

/// Commands of kubectl and docker (separated by spaces), and what to run instead.
const EQUIVALENTS: &[(&str, &str)] = &[
    ("ps", "`clusterctl get tasks`"),
    ("replace up compose stack", "`clusterctl apply -f FILE`"),
    (
        "create",
        "`clusterctl apply -f FILE`, `clusterctl namespace create NAME` or `clusterctl secret \
         create`",
    ),
    ("ls list", "`clusterctl get KIND`, such as `get nodes`"),
    ("system", "`clusterctl image prune` or `clusterctl cluster status`"),
    ("down", "`clusterctl delete -f FILE`"),
    ("patch autoscale expose annotate update", "`clusterctl edit` or `clusterctl set image`"),
    ("stop", "`clusterctl scale WORKLOAD --replicas 0`, or for a job `clusterctl delete WORKLOAD`"),
    (
        "start",
        "`clusterctl scale WORKLOAD --replicas 1`, or for a job `clusterctl restart WORKLOAD`",
    ),
    ("inspect describe", "`clusterctl describe KIND NAME`"),
    ("stats", "`clusterctl top containers`"),
    ("commit", "`clusterctl image commit TASK NAME`"),
    ("backup", "`clusterctl volume backup` or `clusterctl cluster backup`"),
    ("events", "`clusterctl get events`"),
    ("images pull push build tag rmi load save", "`clusterctl image --help`"),
    ("login logout", "`clusterctl registry login HOST`"),
    ("cluster-info info status", "`clusterctl cluster status`"),
    ("api-resources", "`clusterctl get --help`"),
    ("use-context set-context", "`clusterctl context use NAME`"),
    ("get-contexts current-context current view", "`clusterctl context list`"),
    ("whoami", "`clusterctl auth whoami`"),
    ("move", "`clusterctl migrate TASK`"),
];

/// What to do instead of a word that one command doesn't accept: the command, the word (`*` for
/// any that isn't a flag), and the hint.
const COMMAND_HINTS: &[(&str, &str, &str)] = &[
    ("rollout", "restart", "use `clusterctl restart WORKLOAD`"),
    ("secret", "get", "use `clusterctl secret show NAME/KEY` or `clusterctl secret list`"),
    ("config", "get", "use `clusterctl config show NAME/KEY` or `clusterctl config list`"),
    ("secret show", "*", "join the name and the key: `clusterctl secret show NAME/KEY`"),
    ("config show", "*", "join the name and the key: `clusterctl config show NAME/KEY`"),
    ("top", "*", "for a task's processes, use `clusterctl task processes TASK`"),
    ("explain", "*", "all fields are on one page: try `clusterctl explain | grep -A 5 FIELD`"),
    ("set", "*", "only `set image` exists; for other fields, use `clusterctl edit WORKLOAD`"),
    ("diff", "*", "for a task's changed files, use `clusterctl task changes TASK`"),
    (
        "debug",
        "*",
        "to look into a task, use `clusterctl exec -it TASK sh`; if its image has no shell, use \
         `clusterctl task processes` and `clusterctl cp`",
    ),
];

/// Returns the clap definition of `clusterctl`, with a `-h` that fits on a screen.
pub(super) fn command() -> Command {
    with_short_help(with_topics())
}

/// Returns the clap definition of `clusterctl` with a help template that lists the subcommands by
/// topic, because clap can't group them. Only `--help` describes each one.
pub(super) fn with_topics() -> Command {
    let command = Cli::command();

    // A style prints its escape sequence as `{style}`, and the one that resets it as `{style:#}`.
    let heading = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();

    let mut short_help = vec![format!("{heading}Commands:{heading:#}")];
    let mut long_help = Vec::new();
    for (title, names) in TOPICS {
        short_help.push(format!("  {title:<16} {literal}{names}{literal:#}"));

        let mut section = format!("{heading}{title}:{heading:#}");
        for subcommand in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let name = subcommand.get_name();
            let about = subcommand.get_about().cloned().unwrap_or_default();
            section += &format!("\n  {literal}{name:<13}{literal:#} {about}");
        }
        long_help.push(section);
    }

    // The template has no `{subcommands}`; the lists above take their place as `{before-help}`.
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{{before-help}}\
         {heading}Options:{heading:#}\n{{options}}{{after-help}}"
    );
    command
        .help_template(template)
        .before_help(short_help.join("\n"))
        .before_long_help(long_help.join("\n\n"))
}

/// Moves the examples of a command and its subcommands from `-h` to `--help`.
fn with_short_help(command: Command) -> Command {
    let command = command.mut_subcommands(with_short_help);
    match command.get_after_help().cloned() {
        Some(examples) => command.after_long_help(examples).after_help(SEE_LONG_HELP),
        None => command,
    }
}

/// Flags of kubectl and docker (separated by spaces), and what to do instead.
const FLAG_HINTS: &[(&str, &str)] = &[
    (
        "--ignore-daemonsets --delete-emptydir-data",
        "leave it out: daemons stay on the node, and all data migrates",
    ),
    ("--token", "set DRAY_TOKEN, or give `join` its token on standard input: `ps` shows arguments"),
    ("--grace-period", "set `terminationGracePeriod` in the manifest"),
    ("--remove-orphans", "use `apply --prune`"),
    ("--kubeconfig", "set DRAY_CONFIG; see `clusterctl context --help`"),
];

/// Replaces clap's guess by the equivalent, if the error is about a command or flag of kubectl or
/// docker. `path` is the subcommand that has failed to parse, such as `rollout undo`.
pub(super) fn with_hint(mut error: clap::Error, path: &str) -> clap::Error {
    let typed_word = |context| error.get(context).map(ToString::to_string).unwrap_or_default();
    let hint = match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let word = typed_word(ContextKind::InvalidSubcommand);
            let equivalent = lookup(EQUIVALENTS, &word).map(|commands| format!("use {commands}"));
            command_hint(path, &word).or(generic_command_hint(path, &word)).or(equivalent)
        }
        ErrorKind::UnknownArgument => {
            let word = typed_word(ContextKind::InvalidArg);
            command_hint(path, &word).or(lookup(FLAG_HINTS, &word))
        }
        _ => None,
    };

    if let Some(hint) = hint {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    }

    error
}

fn command_hint(path: &str, typed: &str) -> Option<String> {
    let is_typed = |word: &str| word == typed || (word == "*" && !typed.starts_with('-'));
    let (.., hint) =
        COMMAND_HINTS.iter().find(|(command, word, _)| *command == path && is_typed(word))?;
    Some((*hint).to_owned())
}

/// Points from `KIND list` to `get`, and from `KIND delete` to `delete`.
fn generic_command_hint(path: &str, typed: &str) -> Option<String> {
    let kind: ObjectKind = path.parse().ok()?;
    match typed {
        "list" | "ls" => Some(format!("use `clusterctl get {}`", kind.plural())),
        "delete" | "rm" if kind.info().delete.is_some() => {
            Some(format!("use `clusterctl delete {} NAME`", kind.singular()))
        }
        _ => None,
    }
}

fn lookup(table: &[(&str, &str)], typed: &str) -> Option<String> {
    let (_, hint) = table.iter().find(|(names, _)| names.split(' ').any(|name| name == typed))?;
    Some((*hint).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_help_fits_on_a_screen() {
        let mut root = command().term_width(100);
        root.build();

        let mut commands = vec![root];
        while let Some(mut command) = commands.pop() {
            let help = command.render_help().to_string();
            assert!(help.lines().count() <= 50 && !help.contains("--socket <"), "{help}");

            let subcommands = command.get_subcommands().filter(|one| one.get_name() != "help");
            commands.extend(subcommands.cloned());
        }
    }

    #[test]
    fn long_help_has_examples_and_connection_flags() {
        for line in ["--help", "cordon --help", "rollout undo --help"] {
            let help = Cli::parse_line(line).unwrap_err().to_string();
            assert!(help.contains("Examples:") && help.contains("--socket"), "{help}");
        }
    }

    #[test]
    fn every_command_has_one_topic() {
        let command = Cli::command();
        let mut all: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<_> = TOPICS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        all.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, all);
    }

    #[test]
    fn foreign_commands_name_their_equivalent() {
        for (line, expected) in [
            ("ps -a", "get tasks"),
            ("get pods -o custom-columns=NAME:.metadata.name", "jsonpath="),
            ("explain spec.replicas", "grep"),
            ("drain node-1 --ignore-daemonsets", "leave it out"),
            ("create namespace shop", "namespace create NAME"),
            ("config use-context prod", "context use"),
            ("patch deploy web", "set image"),
            ("set env web A=b", "clusterctl edit"),
            ("status", "cluster status"),
            ("stats", "top containers"),
            ("stop web", "--replicas 0"),
            ("secret get db", "secret show NAME/KEY"),
            ("secret show db password", "secret show NAME/KEY"),
            ("commit box-0 tools:2", "image commit"),
            ("-n shop top web-0", "task processes"),
            ("diff web-0", "task changes"),
            ("debug web-0", "exec -it"),
            ("rollout restart web", "clusterctl restart"),
            ("task ls", "get tasks"),
            ("ns list", "get namespaces"),
            ("checkpoint rm before", "delete checkpoint NAME"),
            ("user delete alice", "delete user NAME"),
            ("volume rm db-0/data", "delete volume NAME"),
        ] {
            let error = Cli::parse_line(line).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
