//! Turns the names on the command line into full names, such as `db-0.shop`, before a command sees
//! them. As for shell completion, an argument's placeholder in the help text says what it names.
//!
//! A name must be qualified exactly once: `db.default` becomes `db`, which a second pass would take
//! for `db.shop`.

use std::ffi::OsString;

use clap::{Arg, ArgAction, CommandFactory, FromArgMatches};

use super::words::Invocation;
use super::{Cli, Command};
use crate::object::{ObjectKind, Operand};

/// Turns `KIND NAME` into `KIND/NAME` where a command's first argument names an object, so that the
/// arguments after it keep their places.
pub(super) fn join_kind_and_name(invocation: &Invocation<'_>, words: &mut Vec<OsString>) {
    let first_argument = invocation.command.get_positionals().next();
    let Some(operand) = first_argument.and_then(|arg| operand(arg, &invocation.path)) else {
        return;
    };
    let Some(at) = invocation.operand else { return };
    let [kind, name, ..] = &words[at..] else { return };

    let kind = kind.to_string_lossy();
    let name = name.to_string_lossy();
    if operand.is_kind(&kind) && !name.starts_with('-') {
        words[at] = format!("{kind}/{name}").into();
        words.remove(at + 1);
    }
}

/// Parses a command line, and qualifies the names in it.
pub(super) fn parse_in(namespace: &str, words: &[OsString]) -> Result<Command, clap::Error> {
    let root = Cli::command().mut_subcommands(|command| {
        let path = command.get_name().to_owned();
        with_full_names(command, &path, namespace)
    });

    Ok(Cli::from_arg_matches(&root.try_get_matches_from(words)?)?.command)
}

fn with_full_names(command: clap::Command, path: &str, namespace: &str) -> clap::Command {
    let add_parser = |arg: Arg| {
        let Some(operand) = operand(&arg, path) else { return arg };
        let namespace = namespace.to_owned();
        arg.value_parser(move |text: &str| operand.resolve(text, &namespace))
    };

    command.mut_args(add_parser).mut_subcommands(|one| with_full_names(one, path, namespace))
}

/// Returns what an argument names. `path` starts with the name of its top-level command.
fn operand(arg: &Arg, path: &str) -> Option<Operand> {
    let kind = match arg.get_value_names()?.first()?.as_str() {
        "TASK" | "TASK|WORKLOAD" => return Some(Operand::Task),
        "VOLUME" | "TASK/NAME" | "TASK[/NAME]" => return Some(Operand::Volume),
        "NAME/KEY" => return Some(Operand::Key),
        // `ObjectSelection` parses a list of workloads.
        "WORKLOAD" if matches!(arg.get_action(), ArgAction::Append) => return None,
        "WORKLOAD" => ObjectKind::Workload,
        "NODE" => ObjectKind::Node,
        "MIGRATION" => ObjectKind::Migration,
        "SCHEDULE" => ObjectKind::BackupSchedule,
        "CHECKPOINT" => ObjectKind::Checkpoint,
        "SECRET|CONFIG" if path.starts_with("config") => ObjectKind::Config,
        "SECRET|CONFIG" => ObjectKind::Secret,
        _ => return None,
    };

    Some(Operand::Object(kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Top-level commands whose arguments name nothing in a namespace.
    const CLUSTER_WIDE: &str = "image registry local context completion cluster scheduler \
                                namespace label taint user token auth node join-token doctor";

    /// Placeholders of arguments that name nothing in a namespace.
    const NOT_NAMESPACED: &str = "IMAGE [CONTAINER=]IMAGE NAME[:TAG] COMMAND PORT FILE";

    /// Arguments that their command qualifies, because their meaning depends on other words. See
    /// also `tests/namespaces`.
    const QUALIFIED_BY_COMMAND: &str = "get:target describe:target delete:target edit:target \
                                        scale:target restart:target why:subject \
                                        cp:source cp:destination";

    #[test]
    fn every_name_is_qualified() {
        let has = |list: &str, word: &str| list.split(' ').any(|one| one == word);
        let top = Cli::command();
        let mut commands: Vec<_> = top
            .get_subcommands()
            .filter(|command| !has(CLUSTER_WIDE, command.get_name()))
            .collect();

        while let Some(command) = commands.pop() {
            for arg in command.get_arguments().filter(|arg| operand(arg, "").is_none()) {
                let placeholder =
                    arg.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
                let kinds = ["WORKLOAD", "TASK", "VOLUME", "SECRET", "CONFIG", "CHECKPOINT"];
                let may_be_name = arg.is_positional()
                    || (arg.get_action().takes_values()
                        && kinds.iter().any(|kind| placeholder.contains(kind)));
                let id = format!("{}:{}", command.get_name(), arg.get_id());

                assert!(
                    !may_be_name
                        || has(NOT_NAMESPACED, placeholder)
                        || has(QUALIFIED_BY_COMMAND, &id),
                    "{id} ignores --namespace; give it a placeholder that `operand` knows"
                );
            }

            commands.extend(command.get_subcommands());
        }
    }

    #[test]
    fn names_are_qualified_and_other_words_are_not() {
        for (line, expected) in [
            ("exec db-0 head -n 1 a", r#"task: "db-0.shop", command: ["head", "-n", "1", "a"]"#),
            ("pause task/a-0 b-0.blog c-0.default", r#"["task/a-0.shop", "b-0.blog", "c-0"]"#),
            ("rollout undo web", r#""web.shop""#),
            ("port-forward workload/web 80", r#""workload/web.shop""#),
            ("volume attach db-0/data.1 db-0/data", r#""db-0.shop/data.1", to: "db-0.shop/data""#),
            ("volume move db-0/data --to node-1", r#""db-0.shop/data", to: "node-1""#),
            ("volume backup nightly", r#""nightly.shop""#),
            ("secret show tls/key.pem", r#""tls.shop/key.pem""#),
            ("config rm a b", r#"["a.shop", "b.shop"]"#),
            ("checkpoint export before", r#""before.shop""#),
            ("image commit box-0 tools:2", r#"name: "tools:2""#),
            ("scale workload web --replicas 1", r#"["workload", "web"]"#),
            (
                "exec -ic side task db-0 ls task",
                r#"task: "task/db-0.shop", command: ["ls", "task"]"#,
            ),
            ("logs --tail 5 deployment web", r#"Some("deployment/web.shop")"#),
            ("logs deploy -f", r#"Some("deploy.shop")"#),
            ("--context x rollout undo workload web", r#"workload: "web.shop""#),
            ("cordon node node-1 node/node-2", r#"["node-1", "node-2"]"#),
            ("label node node-1 a=b", r#"node: "node-1", labels: ["a=b"]"#),
            ("taint node-1 gpu", r#"node: "node-1", taints: ["gpu"]"#),
            ("migrate web --to node/node-2", r#"to: "node-2""#),
            ("cancel migration m-3", r#"migration: "m-3""#),
            ("volume export volume/db-0/data", r#""db-0.shop/data""#),
            ("secret rm secret secret/tls", r#"["secret.shop", "tls.shop"]"#),
        ] {
            let parsed = format!("{:?}", parse(line).unwrap());
            assert!(parsed.contains(expected), "{line}: {parsed}");
        }
    }

    #[test]
    fn name_of_another_kind_is_refused() {
        for line in ["exec node/node-1 ls", "drain task/web-0", "secret rm config/site"] {
            let error = parse(line).unwrap_err();
            assert!(error.to_string().contains("is not a"), "{line}: {error}");
        }
    }

    #[test]
    fn workload_is_refused_in_place_of_a_volume() {
        for (line, argument) in [
            ("volume restore db --schedule all", "<VOLUME>"),
            ("volume restore db-0 --schedule all --as copy", "--as"),
            ("volume export db/data", "<VOLUME>"),
        ] {
            let error = parse(line).unwrap_err().to_string();
            assert!(error.contains(argument) && error.contains("db-0/data"), "{line}: {error}");
        }
    }

    fn parse(line: &str) -> Result<Command, clap::Error> {
        parse_in("shop", &Cli::parse_line(line)?.words)
    }
}
