//! Parses the command-line arguments that select objects by kind and name.

use super::Kind;
use crate::error::Usage;

/// Kubernetes' names for the same kinds.
const KUBERNETES_ALIASES: [(&str, Kind); 4] = [
    ("pod pods po", Kind::Task),
    ("deployment deployments deploy statefulset statefulsets sts", Kind::Workload),
    ("persistentvolumeclaim persistentvolumeclaims pvc pv", Kind::Volume),
    ("configmap configmaps cm", Kind::Config),
];

/// Kubernetes' kinds that are no aliases, because `delete service web` must not delete a workload.
const KUBERNETES_HINTS: [(&str, &str); 3] = [
    ("service services svc endpoints ep", "every workload has a service IP; see `get workloads -o wide`"),
    (
        "job jobs cronjob cronjobs cj daemonset daemonsets ds replicaset replicasets rs",
        "these are types of workloads; see `get workloads`",
    ),
    ("namespace namespaces ns", "group workloads by labels, and select them with `-l`"),
];

impl std::str::FromStr for Kind {
    type Err = Usage;
    fn from_str(text: &str) -> Result<Kind, Usage> {
        let lower = text.to_ascii_lowercase();
        let is_in = |names: &str| names.split(' ').any(|name| name == lower);
        if let Some((_, advice)) = KUBERNETES_HINTS.iter().find(|(names, _)| is_in(names)) {
            return Err(Usage(format!("Dray has no {text:?}: {advice}")));
        }
        let alias = KUBERNETES_ALIASES.iter().find(|(names, _)| is_in(names)).map(|(_, kind)| *kind);
        let found =
            alias.or(Kind::ALL.iter().copied().find(|kind| kind.facts().names.contains(&lower.as_str())));
        found.ok_or_else(|| {
            let known = known_kinds();
            Usage(format!("unknown resource type {text:?}; valid types: {known}"))
        })
    }
}

/// The objects selected on a command line: `tasks`, `task redis-0 redis-1` or `task/redis-0`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) kind: Kind,
    /// The selected names. Empty selects all objects of the kind.
    pub(crate) names: Vec<String>,
}

impl Target {
    /// Parses `KIND [NAME...]` or `KIND/NAME...`.
    pub(crate) fn parse(words: &[String]) -> Result<Target, Usage> {
        let Some((first, rest)) = words.split_first() else {
            return Err(Usage("a resource type is required, e.g. `tasks` or `task redis-0`".into()));
        };
        let Some((kind, _)) = first.split_once('/') else {
            return Ok(Target { kind: first.parse()?, names: rest.to_vec() });
        };
        let kind: Kind = kind.parse()?;
        let names = words.iter().map(|word| match word.split_once('/') {
            Some((other, name)) if other.parse::<Kind>()? == kind && !name.is_empty() => Ok(name.to_owned()),
            Some(_) | None => Err(Usage(format!("{word:?}: expected {}/NAME", kind.word()))),
        });
        Ok(Target { kind, names: names.collect::<Result<_, _>>()? })
    }

    /// Parses object names whose kind defaults to `kind`: `redis` means `workload redis`. A single argument
    /// is a name even if it is a kind's short name: `t` means `workload t`. A kind's full name alone is an
    /// error, so that `secret $UNSET` doesn't mean `workload secret`.
    pub(crate) fn parse_of(kind: Kind, words: &[String]) -> Result<Target, Usage> {
        let is_kind = |word: &String| {
            word.parse::<Kind>()
                .is_ok_and(|said| words.len() > 1 || said.facts().names[..2].contains(&word.as_str()))
        };
        let says_kind = words.first().is_some_and(|first| first.contains('/') || is_kind(first));
        if says_kind { Target::parse_named(words) } else { Ok(Target { kind, names: words.to_vec() }) }
    }

    /// Like [`Target::parse`], but requires at least one name.
    pub(crate) fn parse_named(words: &[String]) -> Result<Target, Usage> {
        let target = Target::parse(words)?;
        if target.names.is_empty() {
            return Err(Usage(format!("{0} name is required: `{0} NAME`", target.kind.word())));
        }
        Ok(target)
    }
}

/// Returns the bare name from `NAME` or `KIND/NAME`, checking that the prefix matches `kind`.
pub(crate) fn bare(kind: Kind, text: &str) -> Result<String, Usage> {
    match text.split_once('/') {
        None => Ok(text.to_owned()),
        Some((prefix, name)) if prefix.parse::<Kind>()? == kind => Ok(name.to_owned()),
        Some(_) => Err(Usage(format!("{text:?} is not a {}", kind.word()))),
    }
}

/// Lists all kinds with their short names: `workloads (wl), tasks (t), ...`.
pub(crate) fn known_kinds() -> String {
    let known = Kind::ALL.iter().map(|kind| {
        let [_, plural, short] = kind.facts().names;
        format!("{plural} ({short})")
    });
    known.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Result<(Kind, String), String> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        Target::parse(&words).map(|t| (t.kind, t.names.join(","))).map_err(|e| e.to_string())
    }

    #[test]
    fn targets() {
        for (line, kind, names) in [
            ("tasks", Kind::Task, ""),
            ("pod/redis-0", Kind::Task, "redis-0"),
            ("T", Kind::Task, ""),
            ("task redis-0 redis-1", Kind::Task, "redis-0,redis-1"),
            ("task/redis-0 t/redis-1", Kind::Task, "redis-0,redis-1"),
            ("mig m-1", Kind::Migration, "m-1"),
            ("image library/redis:7", Kind::Image, "library/redis:7"),
            ("image/library/redis:7", Kind::Image, "library/redis:7"),
        ] {
            assert_eq!(words(line), Ok((kind, names.into())), "{line}");
        }
        for (line, problem) in [
            ("", "a resource type is required"),
            ("svc", "every workload has a service IP"),
            ("pots", "unknown resource type \"pots\"; valid types: workloads (wl), tasks (t)"),
            ("task/redis-0 node/x", "expected task/NAME"),
            ("task/ x", "expected task/NAME"),
        ] {
            assert!(words(line).unwrap_err().contains(problem), "{line}: {:?}", words(line));
        }
    }

    #[test]
    fn a_kind_that_is_clear_may_be_left_out() {
        for (line, kind, names) in [
            ("redis web", Kind::Workload, "redis,web"),
            ("t", Kind::Workload, "t"),
            ("workload redis", Kind::Workload, "redis"),
            ("workload workload", Kind::Workload, "workload"),
            ("wl/redis workload/web", Kind::Workload, "redis,web"),
            ("checkpoint before", Kind::Checkpoint, "before"),
        ] {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            let target = Target::parse_of(Kind::Workload, &words).unwrap();
            assert_eq!((target.kind, target.names.join(",").as_str()), (kind, names), "{line}");
        }
        for word in ["workload", "secret", "nodes"] {
            assert!(Target::parse_of(Kind::Workload, &[word.to_owned()]).is_err(), "a kind without a name must be rejected");
        }
    }

    #[test]
    fn a_name_may_carry_its_kind() {
        assert_eq!(bare(Kind::Task, "task/redis-0").unwrap(), "redis-0");
        assert_eq!(bare(Kind::Task, "redis-0").unwrap(), "redis-0");
        assert!(bare(Kind::Task, "node/node-1").is_err());
    }
}
