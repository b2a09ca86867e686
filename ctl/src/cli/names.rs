//! Turns the names on the command line into full names, such as `db-0.shop`, before a command sees
//! them. As for shell completion, an argument's placeholder in the help text says what it names.
//!
//! A name must be qualified exactly once: `db.default` becomes `db`, which a second pass would take
//! for `db.shop`.

use std::convert::Infallible;
use std::ffi::OsString;

use clap::{Arg, ArgAction, CommandFactory, FromArgMatches};
use dray_model::namespace::qualify;

use super::{Cli, Command};

/// Resolves an argument relative to a namespace.
type Qualifier = fn(&str, &str) -> String;

/// Parses a command line, and qualifies the names in it.
pub(super) fn parse_in(
    namespace: &str,
    words: impl IntoIterator<Item = impl Into<OsString> + Clone>,
) -> Result<Command, clap::Error> {
    let matches = with_qualifiers(Cli::command(), namespace).try_get_matches_from(words)?;
    Ok(Cli::from_arg_matches(&matches)?.command)
}

fn with_qualifiers(command: clap::Command, namespace: &str) -> clap::Command {
    let add = |arg: Arg| {
        let (Some(qualifier), namespace) = (qualifier(&arg), namespace.to_owned()) else {
            return arg;
        };
        arg.value_parser(move |text: &str| Ok::<_, Infallible>(qualifier(text, &namespace)))
    };
    command.mut_args(add).mut_subcommands(|command| with_qualifiers(command, namespace))
}

fn qualifier(arg: &Arg) -> Option<Qualifier> {
    match arg.get_value_names()?.first()?.as_str() {
        // A list of workloads may start with the word `workload`, so `ObjectSelection` qualifies
        // it.
        "WORKLOAD" if matches!(arg.get_action(), ArgAction::Append) => None,
        "WORKLOAD" | "TASK" | "TASK|WORKLOAD" | "CHECKPOINT" => Some(qualify_after_kind),
        "VOLUME" | "TASK/NAME" | "TASK[/NAME]" | "SECRET|CONFIG" | "NAME/KEY" => Some(qualify),
        _ => None,
    }
}

/// Qualifies `NAME` or `KIND/NAME`.
fn qualify_after_kind(text: &str, namespace: &str) -> String {
    match text.split_once('/') {
        Some((kind, name)) => format!("{kind}/{}", qualify(name, namespace)),
        None => qualify(text, namespace),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Top-level commands whose arguments name nothing in a namespace.
    const CLUSTER_WIDE: &str = "image registry local context completion cluster scheduler \
                                namespace label taint user token auth node join-token doctor";

    /// Placeholders of arguments that name nothing in a namespace.
    const NOT_NAMESPACED: &str = "NODE MIGRATION IMAGE NAME[:TAG] COMMAND PORT FILE";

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
            for arg in command.get_arguments().filter(|arg| qualifier(arg).is_none()) {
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
                    "{id} ignores --namespace; give it a placeholder that `qualifier` knows"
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
            ("secret show tls/key.pem", r#""tls.shop/key.pem""#),
            ("config rm a b", r#"["a.shop", "b.shop"]"#),
            ("checkpoint export before", r#""before.shop""#),
            ("image commit box-0 tools:2", r#"name: "tools:2""#),
            ("scale workload web --replicas 1", r#"["workload", "web"]"#),
        ] {
            let parsed = format!(
                "{:?}",
                parse_in("shop", ["dray"].into_iter().chain(line.split(' '))).unwrap()
            );
            assert!(parsed.contains(expected), "{line}: {parsed}");
        }
    }
}
