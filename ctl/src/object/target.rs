//! Parses the command-line arguments that select API objects by kind and name, such as
//! `task/redis-0`.

use super::ObjectKind;
use crate::error::{UsageError, bail_usage};

/// Kubernetes resource names that are accepted as aliases of Dray's object kinds.
const KUBERNETES_ALIASES: [(&str, ObjectKind); 4] = [
    ("pod pods po", ObjectKind::Task),
    ("deployment deployments deploy statefulset statefulsets sts", ObjectKind::Workload),
    ("persistentvolumeclaim persistentvolumeclaims pvc pv", ObjectKind::Volume),
    ("configmap configmaps cm", ObjectKind::Config),
];

/// Kubernetes resource names that are rejected with a hint. They aren't aliases, because
/// `delete service web` must not delete a workload.
const KUBERNETES_HINTS: [(&str, &str); 3] = [
    (
        "service services svc endpoints ep",
        "every workload has a service IP; see `get workloads -o wide`",
    ),
    (
        "job jobs cronjob cronjobs cj daemonset daemonsets ds replicaset replicasets rs",
        "these are types of workloads; see `get workloads`",
    ),
    (
        "quota quotas resourcequota resourcequotas",
        "a quota is part of a namespace; see `get namespaces`",
    ),
];

/// Finds the row of a table whose space-separated names include `word`, ignoring case.
fn lookup<T: Copy>(table: &[(&str, T)], word: &str) -> Option<T> {
    let has_word = |names: &str| names.split(' ').any(|name| name.eq_ignore_ascii_case(word));
    table.iter().find(|(names, _)| has_word(names)).map(|(_, value)| *value)
}

impl std::str::FromStr for ObjectKind {
    type Err = UsageError;
    fn from_str(text: &str) -> Result<ObjectKind, UsageError> {
        let lower = text.to_ascii_lowercase();

        if let Some(advice) = lookup(&KUBERNETES_HINTS, text) {
            bail_usage!("Dray has no {text:?}: {advice}");
        }
        // The variant's name is the `kind` of a manifest.
        let is_named = |kind: &ObjectKind| {
            kind.info().names.contains(&lower.as_str())
                || format!("{kind:?}").eq_ignore_ascii_case(text)
        };
        let own = ObjectKind::ALL.iter().copied().find(is_named);
        let unknown = || {
            UsageError(format!("unknown resource type {text:?}; valid types: {}", known_kinds()))
        };
        lookup(&KUBERNETES_ALIASES, text).or(own).ok_or_else(unknown)
    }
}

/// The objects selected on a command line: `tasks`, `task redis-0 redis-1` or `task/redis-0`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ObjectSelection {
    pub(crate) kind: ObjectKind,
    /// The full names of the selected API objects. Empty selects all objects of the kind.
    pub(crate) names: Vec<String>,
}

impl ObjectSelection {
    fn in_namespace(kind: ObjectKind, names: &[String], namespace: &str) -> ObjectSelection {
        ObjectSelection {
            kind,
            names: names.iter().map(|name| kind.qualify(name, namespace)).collect(),
        }
    }

    /// Parses `KIND [NAME...]` or `KIND/NAME...`, where the names are relative to `namespace`.
    pub(crate) fn parse(args: &[String], namespace: &str) -> Result<ObjectSelection, UsageError> {
        let Some((first, rest)) = args.split_first() else {
            bail_usage!("a resource type is required, e.g. `tasks` or `task redis-0`");
        };
        let Some((kind, _)) = first.split_once('/') else {
            return Ok(ObjectSelection::in_namespace(first.parse()?, rest, namespace));
        };

        let kind: ObjectKind = kind.parse()?;
        let names = args.iter().map(|word| match word.split_once('/') {
            Some((other, name)) if other.parse::<ObjectKind>()? == kind && !name.is_empty() => {
                Ok(kind.qualify(name, namespace))
            }
            Some(_) | None => Err(UsageError(format!(
                "invalid argument {word:?}: expected {}/NAME",
                kind.singular()
            ))),
        });

        Ok(ObjectSelection { kind, names: names.collect::<Result<_, _>>()? })
    }

    /// Parses API object names from the command line, using `kind` if none is given: with workloads
    /// as the default, `redis` means `workload redis`. A lone short kind name is treated as an
    /// object name: `t` means `workload t`. A lone full kind name is an error, so that
    /// `secret $UNSET` doesn't mean `workload secret`.
    pub(crate) fn parse_with_default_kind(
        kind: ObjectKind,
        args: &[String],
        namespace: &str,
    ) -> Result<ObjectSelection, UsageError> {
        let is_kind = |word: &String| {
            word.parse::<ObjectKind>().is_ok_and(|parsed| {
                args.len() > 1 || parsed.info().names[..2].contains(&word.as_str())
            })
        };

        // `service web` is two workloads only if it is written as `workload service web`.
        let is_foreign_kind = |word| args.len() > 1 && lookup(&KUBERNETES_HINTS, word).is_some();
        let has_kind = args
            .first()
            .is_some_and(|first| first.contains('/') || is_kind(first) || is_foreign_kind(first));
        if has_kind {
            ObjectSelection::parse_named(args, namespace)
        } else {
            Ok(ObjectSelection::in_namespace(kind, args, namespace))
        }
    }

    /// Like [`ObjectSelection::parse`], but requires at least one name.
    pub(crate) fn parse_named(
        args: &[String],
        namespace: &str,
    ) -> Result<ObjectSelection, UsageError> {
        let target = ObjectSelection::parse(args, namespace)?;
        if target.names.is_empty() {
            bail_usage!("{0} name is required: `{0} NAME`", target.kind.singular());
        }
        Ok(target)
    }
}

/// Returns the bare name from `NAME` or `KIND/NAME`, checking that the prefix matches `kind`.
pub(crate) fn bare_name(kind: ObjectKind, text: &str) -> Result<String, UsageError> {
    match text.split_once('/') {
        None => Ok(text.to_owned()),
        Some((prefix, name)) if prefix.parse::<ObjectKind>()? == kind => Ok(name.to_owned()),
        Some(_) => Err(UsageError(format!("{text:?} is not a {}", kind.singular()))),
    }
}

/// Applies [`bare_name`] to each argument.
pub(crate) fn bare_names(kind: ObjectKind, args: &[String]) -> Result<Vec<String>, UsageError> {
    args.iter().map(|arg| bare_name(kind, arg)).collect()
}

/// Lists all API object kinds with their short names: `workloads (wl), tasks (t), ...`.
pub(crate) fn known_kinds() -> String {
    let known = ObjectKind::ALL.iter().map(|kind| {
        let [_, plural, short] = kind.info().names;
        format!("{plural} ({short})")
    });
    known.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> Result<(ObjectKind, String), String> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        ObjectSelection::parse(&words, "default")
            .map(|t| (t.kind, t.names.join(",")))
            .map_err(|e| e.to_string())
    }

    #[test]
    fn parses_kinds_and_names() {
        for (line, kind, names) in [
            ("tasks", ObjectKind::Task, ""),
            ("pod/redis-0", ObjectKind::Task, "redis-0"),
            ("T", ObjectKind::Task, ""),
            ("task redis-0 redis-1", ObjectKind::Task, "redis-0,redis-1"),
            ("task/redis-0 t/redis-1", ObjectKind::Task, "redis-0,redis-1"),
            ("mig m-1", ObjectKind::Migration, "m-1"),
            ("image library/redis:7", ObjectKind::Image, "library/redis:7"),
            ("image/library/redis:7", ObjectKind::Image, "library/redis:7"),
        ] {
            assert_eq!(parse_line(line), Ok((kind, names.into())), "{line}");
        }

        for (line, problem) in [
            ("", "a resource type is required"),
            ("svc", "every workload has a service IP"),
            ("pots", "unknown resource type \"pots\"; valid types: workloads (wl), tasks (t)"),
            ("task/redis-0 node/x", "expected task/NAME"),
            ("task/ x", "expected task/NAME"),
        ] {
            assert!(
                parse_line(line).unwrap_err().contains(problem),
                "{line}: {:?}",
                parse_line(line)
            );
        }
    }

    #[test]
    fn default_kind_may_be_omitted() {
        for (line, kind, names) in [
            ("redis web", ObjectKind::Workload, "redis,web"),
            ("t", ObjectKind::Workload, "t"),
            ("workload redis", ObjectKind::Workload, "redis"),
            ("workload workload", ObjectKind::Workload, "workload"),
            ("wl/redis workload/web", ObjectKind::Workload, "redis,web"),
            ("checkpoint before", ObjectKind::Checkpoint, "before"),
        ] {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            let target =
                ObjectSelection::parse_with_default_kind(ObjectKind::Workload, &words, "default")
                    .unwrap();
            assert_eq!((target.kind, target.names.join(",").as_str()), (kind, names), "{line}");
        }

        for word in ["workload", "secret", "nodes"] {
            assert!(
                ObjectSelection::parse_with_default_kind(
                    ObjectKind::Workload,
                    &[word.to_owned()],
                    "default"
                )
                .is_err(),
                "a kind without a name must be rejected"
            );
        }
    }

    #[test]
    fn only_names_of_namespaced_kinds_are_qualified() {
        for (line, names) in [
            ("db web.blog api.default", "db.shop,web.blog,api"),
            ("workload db", "db.shop"),
            ("volume/db-0/data.1", "db-0.shop/data.1"),
            ("node node-1", "node-1"),
            ("image/library/redis:7.2", "library/redis:7.2"),
            ("migration m-3", "m-3"),
            ("ns blog", "blog"),
        ] {
            let words: Vec<_> = line.split(' ').map(String::from).collect();
            let target =
                ObjectSelection::parse_with_default_kind(ObjectKind::Workload, &words, "shop")
                    .unwrap();
            assert_eq!(target.names.join(","), names);
        }
    }

    #[test]
    fn name_may_have_kind_prefix() {
        assert_eq!(bare_name(ObjectKind::Task, "task/redis-0").unwrap(), "redis-0");
        assert_eq!(bare_name(ObjectKind::Task, "redis-0").unwrap(), "redis-0");
        assert!(bare_name(ObjectKind::Task, "node/node-1").is_err());
    }

    #[test]
    fn kubernetes_service_is_not_taken_for_a_workload_name() {
        let parse = |line: &str| {
            let words: Vec<_> = line.split(' ').map(String::from).collect();
            ObjectSelection::parse_with_default_kind(ObjectKind::Workload, &words, "default")
                .map(|found| found.names.len())
                .ok()
        };

        assert_eq!(
            ["service web", "service", "workload service web"].map(parse),
            [None, Some(1), Some(2)]
        );
    }
}
