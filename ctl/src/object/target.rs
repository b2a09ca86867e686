//! The grammar for naming objects on the command line.
//!
//! An object is `NAME`, `KIND/NAME` or `KIND NAME`, and a name is relative to the current
//! namespace. Where a command wants one task, a workload stands for its only task. There, a bare
//! name is a task's if it ends in a number, as `web-0` does.

use anyhow::bail;
use dray_api::Object as _;
use dray_client::{CallError, Client};
use dray_model::ids::TaskId;
use dray_model::namespace::{explicit, qualify};
use dray_proto::v1::{Workload, WorkloadType};
use tonic::Code;

use super::{ObjectKind, tasks_of, workload_status};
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

/// The kinds that `get` and `describe` try for a bare name, in this order.
const SEARCHED_KINDS: [ObjectKind; 6] = [
    ObjectKind::Task,
    ObjectKind::Workload,
    ObjectKind::Node,
    ObjectKind::Migration,
    ObjectKind::Volume,
    ObjectKind::Checkpoint,
];

/// How many of a workload's tasks an error lists: about a line of names.
const TASKS_LISTED_MAX: usize = 8;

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
        if let Some(kind) = lookup(&KUBERNETES_ALIASES, text) {
            return Ok(kind);
        }

        // The variant's name is the `kind` of a manifest.
        let named = ObjectKind::ALL.iter().copied().find(|kind| {
            kind.info().names.contains(&lower.as_str())
                || format!("{kind:?}").eq_ignore_ascii_case(text)
        });
        named.ok_or_else(|| {
            UsageError(format!("unknown resource type {text:?}; valid types: {}", known_kinds()))
        })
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
            // The form is `KIND [NAME...]`.
            return Ok(ObjectSelection::in_namespace(first.parse()?, rest, namespace));
        };

        // Each word must be `KIND/NAME`, with the kind of the first.
        let kind: ObjectKind = kind.parse()?;
        let mut names = Vec::new();
        for word in args {
            if let Some((word_kind, name)) = word.split_once('/')
                && word_kind.parse::<ObjectKind>()? == kind
                && !name.is_empty()
            {
                names.push(kind.qualify(name, namespace));
            } else {
                bail_usage!("invalid argument {word:?}: expected {}/NAME", kind.singular());
            }
        }

        Ok(ObjectSelection { kind, names })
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
        if specifies_kind(args) {
            ObjectSelection::parse(args, namespace)?.require_names()
        } else {
            Ok(ObjectSelection::in_namespace(kind, args, namespace))
        }
    }

    /// Like [`ObjectSelection::parse`], but also accepts bare names. The cluster says which kind of
    /// object has the first of them.
    ///
    /// # Errors
    /// Fails if the first word is neither a kind nor an object's name.
    pub(crate) async fn find(
        client: &Client,
        args: &[String],
        namespace: &str,
    ) -> anyhow::Result<ObjectSelection> {
        let name = match args.first() {
            Some(first) if !starts_with_kind(first) => first,
            Some(_) | None => return Ok(ObjectSelection::parse(args, namespace)?),
        };

        for kind in SEARCHED_KINDS {
            match super::get(client, kind, &kind.qualify(name, namespace)).await {
                Ok(_) => return Ok(ObjectSelection::in_namespace(kind, args, namespace)),
                Err(error) if may_be_other_kind(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }

        bail_usage!(
            "no object named {name:?} found, and it is no resource type; valid types: {}",
            known_kinds()
        )
    }

    /// Refuses a selection that has only a kind.
    pub(crate) fn require_names(self) -> Result<ObjectSelection, UsageError> {
        if self.names.is_empty() {
            bail_usage!("{0} name is required: `{0} NAME`", self.kind.singular());
        }
        Ok(self)
    }
}

/// Whether the error of looking up a name as one kind leaves the other kinds possible: the object
/// is missing, the name is invalid for that kind, or the user may not read that kind.
fn may_be_other_kind(error: &CallError) -> bool {
    matches!(error.code(), Some(Code::NotFound | Code::InvalidArgument | Code::PermissionDenied))
}

/// Whether arguments that may omit the kind start with one.
fn specifies_kind(args: &[String]) -> bool {
    let Some((first, rest)) = args.split_first() else { return false };
    if first.contains('/') {
        return true;
    }

    let kind = first.parse::<ObjectKind>();
    if rest.is_empty() {
        // An abbreviation by itself is a name.
        return kind.is_ok_and(|kind| kind.info().names[..2].contains(&first.as_str()));
    }

    // `service web` is two workloads only if it is written as `workload service web`.
    kind.is_ok() || lookup(&KUBERNETES_HINTS, first).is_some()
}

/// Whether a word is `KIND` or `KIND/NAME`, with a kind of Dray or of Kubernetes.
fn starts_with_kind(word: &str) -> bool {
    let head = word.split_once('/').map_or(word, |(head, _)| head);
    head.parse::<ObjectKind>().is_ok() || lookup(&KUBERNETES_HINTS, head).is_some()
}

/// What an argument names, if its command knows that in advance.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Operand {
    Object(ObjectKind),
    /// A [`TaskOrWorkload`].
    Task,
    /// `TASK/NAME`, or a task for all its volumes.
    Volume,
    /// `NAME/KEY` of a secret or config.
    Key,
}

impl Operand {
    /// Returns the full name for an argument. Only a [`TaskOrWorkload`] keeps its `KIND/`.
    pub(crate) fn resolve(self, text: &str, namespace: &str) -> Result<String, UsageError> {
        match (self, text.split_once('/')) {
            (Operand::Object(kind), _) => Ok(kind.qualify(&bare_name(kind, text)?, namespace)),
            (Operand::Task, Some((kind, name))) => {
                TaskOrWorkload::parse(text)?;
                Ok(format!("{kind}/{}", qualify(name, namespace)))
            }
            (Operand::Volume, Some((kind, name)))
                if matches!(kind.parse(), Ok(ObjectKind::Volume | ObjectKind::Task)) =>
            {
                volume_or_task(name, namespace)
            }
            (Operand::Volume, _) => volume_or_task(text, namespace),
            (Operand::Task | Operand::Key, _) => Ok(qualify(text, namespace)),
        }
    }

    /// Whether `word` is the first half of `KIND NAME` for this argument.
    pub(crate) fn is_kind(self, word: &str) -> bool {
        match (self, word.parse::<ObjectKind>()) {
            (Operand::Task, Ok(kind)) => matches!(kind, ObjectKind::Task | ObjectKind::Workload),
            // Their commands start with the kind, so `secret rm secret tls` names two secrets.
            (
                Operand::Object(ObjectKind::Secret | ObjectKind::Config | ObjectKind::Checkpoint),
                _,
            ) => false,
            (Operand::Object(wanted), Ok(kind)) => kind == wanted,
            _ => false,
        }
    }
}

/// Returns the full name for `TASK/NAME` or `TASK`. Refuses a workload, which has no volumes of its
/// own.
fn volume_or_task(text: &str, namespace: &str) -> Result<String, UsageError> {
    let task = text.split_once('/').map_or(text, |(task, _)| task);
    if task.parse::<TaskId>().is_err() {
        bail_usage!(
            "{task:?} is not a task; volumes belong to tasks, so the workload db has names such as \
             db-0 and db-0/data. `clusterctl get volumes -n {namespace}` lists them"
        );
    }

    Ok(qualify(text, namespace))
}

/// An argument that names a task, or the tasks of a workload. Both have full names.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TaskOrWorkload {
    Task(String),
    Workload(String),
}

impl TaskOrWorkload {
    pub(crate) fn parse(text: &str) -> Result<TaskOrWorkload, UsageError> {
        let (kind, name) = match text.split_once('/') {
            Some((kind, name)) => (kind.parse()?, name),
            None if text.parse::<TaskId>().is_ok() => (ObjectKind::Task, text),
            None => (ObjectKind::Workload, text),
        };

        match kind {
            ObjectKind::Task => Ok(TaskOrWorkload::Task(name.into())),
            ObjectKind::Workload => Ok(TaskOrWorkload::Workload(name.into())),
            _ => bail_usage!("{text:?} is not a task or workload"),
        }
    }

    pub(crate) fn name(&self) -> &str {
        let (TaskOrWorkload::Task(name) | TaskOrWorkload::Workload(name)) = self;
        name
    }

    /// Returns the task's name, or the names of the workload's tasks.
    ///
    /// # Errors
    /// Fails if the workload doesn't exist, or has no tasks.
    pub(crate) async fn tasks(&self, client: &Client) -> anyhow::Result<Vec<String>> {
        let TaskOrWorkload::Workload(name) = self else {
            return Ok(vec![self.name().to_owned()]);
        };

        let workload = client.get::<Workload>(name).await?;
        let tasks = tasks_of(client, name).await?;
        if tasks.is_empty() {
            bail!("workload/{name} has no tasks; {}", no_tasks_advice(&workload));
        }

        Ok(tasks.iter().map(|task| task.name().into()).collect())
    }
}

/// Says how to start the tasks of a workload that has none, or how to find out why.
fn no_tasks_advice(workload: &Workload) -> String {
    let name = explicit(workload.name());
    let spec = workload.spec.clone().unwrap_or_default();
    match spec.r#type() {
        WorkloadType::Cron if workload_status(workload).runs.is_empty() => {
            format!("it hasn't run yet; to start a run now, run `clusterctl restart {name}`")
        }
        WorkloadType::Cron | WorkloadType::Job => {
            format!("`clusterctl rollout history {name}` shows how its runs ended")
        }
        WorkloadType::Service if spec.replicas == Some(0) => {
            format!("to start one, run `clusterctl scale {name} --replicas 1`")
        }
        WorkloadType::Service | WorkloadType::Daemon | WorkloadType::Unspecified => {
            format!("run `clusterctl describe workload {name}` to see why")
        }
    }
}

/// Returns the name of the task that a [`TaskOrWorkload`] stands for.
///
/// # Errors
/// Fails for a workload that doesn't have exactly one task.
pub(crate) async fn only_task(client: &Client, text: &str) -> anyhow::Result<String> {
    let named = TaskOrWorkload::parse(text)?;
    let tasks = named.tasks(client).await?;
    if let [task] = &tasks[..] {
        return Ok(task.clone());
    }

    let listed = tasks[..tasks.len().min(TASKS_LISTED_MAX)].join(", ");
    let more = if tasks.len() > TASKS_LISTED_MAX { ", ..." } else { "" };
    bail!("workload/{} has {} tasks; name one of them: {listed}{more}", named.name(), tasks.len())
}

/// Returns the tasks that the arguments name, or `None` if they name workloads. A name
/// without a kind, such as `web-0`, is a task's unless a workload has it.
pub(crate) async fn named_tasks(
    client: &Client,
    words: &[String],
    namespace: &str,
) -> anyhow::Result<Option<Vec<String>>> {
    let ObjectSelection { kind, names } =
        ObjectSelection::parse_with_default_kind(ObjectKind::Task, words, namespace)?;
    if kind != ObjectKind::Task {
        return Ok(None);
    }

    if !specifies_kind(words) {
        for name in &names {
            let looks_like_task = name.parse::<TaskId>().is_ok();
            if !looks_like_task {
                return Ok(None);
            }
            if client.find::<Workload>(name).await?.is_some() {
                return Ok(None);
            }
        }
    }

    Ok(Some(names))
}

/// Returns the bare name from `NAME` or `KIND/NAME`, checking that the prefix matches `kind`.
pub(crate) fn bare_name(kind: ObjectKind, text: &str) -> Result<String, UsageError> {
    match text.split_once('/') {
        None => Ok(text.to_owned()),
        Some((prefix, name)) if prefix.parse::<ObjectKind>()? == kind => Ok(name.to_owned()),
        Some(_) => Err(UsageError(format!("{text:?} is not a {}", kind.singular()))),
    }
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
    fn advice_without_tasks_depends_on_the_workload() {
        for (workload_type, expected) in [
            (WorkloadType::Cron, "restart db.default`"),
            (WorkloadType::Job, "rollout history db.default`"),
            (WorkloadType::Service, "scale db.default --replicas 1`"),
            (WorkloadType::Daemon, "describe workload db.default`"),
        ] {
            let spec = dray_proto::v1::WorkloadSpec {
                r#type: workload_type.into(),
                replicas: Some(0),
                ..Default::default()
            };
            let advice = no_tasks_advice(&Workload { spec: Some(spec), ..Workload::named("db") });
            assert!(advice.contains(expected), "{advice}");
        }
    }

    #[test]
    fn name_may_have_kind_prefix() {
        assert_eq!(bare_name(ObjectKind::Task, "task/redis-0").unwrap(), "redis-0");
        assert_eq!(bare_name(ObjectKind::Task, "redis-0").unwrap(), "redis-0");
        assert!(bare_name(ObjectKind::Task, "node/node-1").is_err());
    }

    #[test]
    fn bare_name_is_a_task_if_it_ends_in_a_number() {
        let task = |name: &str| Some(TaskOrWorkload::Task(name.into()));
        let workload = |name: &str| Some(TaskOrWorkload::Workload(name.into()));

        for (text, expected) in [
            ("web-0.shop", task("web-0.shop")),
            ("pod/web-0", task("web-0")),
            ("web", workload("web")),
            ("deploy/redis-7", workload("redis-7")),
            ("node/node-1", None),
        ] {
            assert_eq!(TaskOrWorkload::parse(text).ok(), expected, "{text}");
        }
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
