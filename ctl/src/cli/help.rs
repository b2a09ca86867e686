//! The top-level `--help`, with commands grouped by topic, and hints for users who type a kubectl
//! or docker command that `clusterctl` lacks.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory};

use super::Cli;

/// The headings of the top-level `--help`, each with the space-separated subcommands listed under
/// it.
pub(super) const TOPICS: [(&str, &str); 9] = [
    ("Deploy", "apply diff run edit scale restart rollout delete ingress convert explain"),
    ("Inspect", "get describe logs top task why wait ui"),
    ("Containers", "exec attach cp port-forward proxy pause unpause"),
    ("Live migration and load balancing", "migrate cancel drain rebalance checkpoint"),
    ("Images, volumes and secrets", "image registry volume secret config"),
    ("Nodes and clusters", "cordon uncordon label taint namespace local debug"),
    ("Installation", "cluster node scheduler join-token join leave doctor"),
    ("Access", "user token auth audit"),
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
    (
        "ls list",
        "`clusterctl get KIND`, such as `get nodes`; `clusterctl cluster status` lists the \
         schedulers",
    ),
    ("system", "`clusterctl image prune` or `clusterctl cluster status`"),
    ("down", "`clusterctl delete -f FILE`"),
    ("patch set autoscale expose annotate update", "`clusterctl edit WORKLOAD`"),
    ("stop start kill", "`clusterctl scale WORKLOAD --replicas N`"),
    ("inspect", "`clusterctl describe KIND NAME`"),
    ("events", "`clusterctl get events`"),
    ("images pull push build tag rmi load save", "`clusterctl image --help`"),
    ("login logout", "`clusterctl registry login HOST`"),
    ("cluster-info info", "`clusterctl cluster status`"),
    ("api-resources", "`clusterctl get --help`"),
    ("use-context set-context", "`clusterctl context use NAME`"),
    ("get-contexts current-context current view", "`clusterctl context list`"),
    ("whoami", "`clusterctl auth whoami`"),
    ("move", "`clusterctl migrate TASK`"),
];

/// Returns the clap definition of `clusterctl` with a custom `--help` template. The template lists
/// the subcommands by topic, because clap can't group them.
pub(super) fn command() -> Command {
    let command = Cli::command();
    let heading = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let line = |name| {
        let about =
            command.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
        format!("  {literal}{name:<13}{literal:#} {about}\n")
    };

    let topic = |(title, names): (&str, &'static str)| {
        format!(
            "{heading}{title}:{heading:#}\n{}\n",
            names.split(' ').map(line).collect::<String>()
        )
    };
    let topics = TOPICS.map(topic).concat();
    command.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{topics}{heading}Options:{heading:#}\n{{options}}{{after-help}}"
    ))
}

/// Flags of kubectl and docker (separated by spaces), and what to do instead.
const FLAG_HINTS: &[(&str, &str)] = &[
    (
        "--ignore-daemonsets --delete-emptydir-data",
        "leave it out: daemons stay on the node, and all data migrates",
    ),
    ("--token", "set DRAY_TOKEN, or give `join` its token on standard input: `ps` shows arguments"),
    ("--show-labels", "use `-o wide`"),
    ("--grace-period", "set `terminationGracePeriod` in the manifest"),
    ("--kubeconfig", "set DRAY_CONFIG; see `clusterctl context --help`"),
    (
        "-p --publish",
        "use `ports: [{ port: 80, publish: 8080 }]` in a manifest, or `clusterctl port-forward`",
    ),
];

/// Replaces clap's guess by the equivalent, if the error is about a command or flag of kubectl or
/// docker.
pub(super) fn with_hint(mut error: clap::Error) -> clap::Error {
    let lookup = |table: &[(&str, &'static str)], context| {
        let typed = error.get(context)?.to_string();
        table
            .iter()
            .find(|(names, _)| names.split(' ').any(|name| name == typed))
            .map(|(_, hint)| *hint)
    };

    let hint = match error.kind() {
        ErrorKind::InvalidSubcommand => lookup(EQUIVALENTS, ContextKind::InvalidSubcommand)
            .map(|commands| format!("use {commands}")),
        ErrorKind::UnknownArgument => lookup(FLAG_HINTS, ContextKind::InvalidArg).map(String::from),
        _ => None,
    };

    if let Some(hint) = hint {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    }

    error
}

#[cfg(test)]
mod tests {
    use super::*;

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
            ("get pods --show-labels", "-o wide"),
            ("create namespace shop", "namespace create NAME"),
            ("config use-context prod", "context use"),
        ] {
            let error = command()
                .try_get_matches_from(["dray"].into_iter().chain(line.split(' ')))
                .unwrap_err();
            assert!(with_hint(error).to_string().contains(expected), "{line}");
        }
    }
}
