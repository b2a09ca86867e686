//! Reassigns a Compose project's named volumes to the workloads that now mount them, before the
//! project is applied.
//!
//! In Compose, a named volume belongs to the project; in Dray, it belongs to one replica of a
//! workload, such as `db-0`. Editing the project can change which workload that is, for example by
//! renaming a service or adding one that merges two others.
//!
//! ```text
//! delete the workloads involved (volumes stay) -> move the volumes of one task to one node
//!   -> attach them -> apply
//! ```
//!
//! Every step is derived from the cluster state, so the next `apply` completes an interrupted one.

use std::collections::BTreeSet;

use anyhow::{Context, bail};
use dray_api::Object;
use dray_api::manifest::{CheckedWorkload, check_workload};
use dray_client::{Client, Selection};
use dray_model::{TaskId, VolumeId, WorkloadName};
use dray_proto::v1::{Volume, Workload};

use crate::deletion;
use crate::manifest::Manifests;
use crate::object::{ObjectKind, ObjectSelection};
use crate::output::Printer;
use crate::volume;
use crate::wait::with_timeout;

/// A workload's name and the names of the volumes it mounts.
type Mounts<'a> = (WorkloadName, Vec<&'a str>);

/// The reassignment of a volume to another workload.
#[derive(Debug, PartialEq)]
pub(super) struct VolumeHandover {
    from: VolumeId,
    to: VolumeId,
    /// The node to move the volume to, so that all volumes of the task that receives it are on one
    /// node.
    node: String,
}

/// Determines which of a Compose project's volumes must be reassigned to another workload, and
/// prints which volumes will be reassigned or created.
pub(super) async fn plan(
    client: &Client,
    project: &str,
    manifests: &Manifests,
    out: &mut Printer,
) -> anyhow::Result<Vec<VolumeHandover>> {
    let mut workloads =
        manifests.workloads().cloned().map(check_workload).collect::<Result<Vec<_>, _>>()?;
    workloads.retain(|workload| workload.name.namespace() == project);

    let wanted: Vec<Mounts<'_>> = workloads
        .iter()
        .map(|one| {
            (
                one.name.clone(),
                one.spec.template.volumes().map(|volume| volume.name.as_str()).collect(),
            )
        })
        .collect();

    let existing = client.list::<Volume>(&Selection::default().in_namespace(project)).await?;
    let handovers = plan_handovers(project, &wanted, &existing)?;
    for VolumeHandover { from, to, .. } in &handovers {
        out.note(format_args!(
            "volume/{from} will be reassigned to {to}; both workloads will be stopped first"
        ));
    }

    for CheckedWorkload { name: workload, spec, .. } in &workloads {
        for wanted in spec.template.volumes() {
            let name =
                format!("{}/{}", TaskId { workload: workload.clone(), slot: 0 }, wanted.name);
            let is_there = existing.iter().any(|one| one.name() == name)
                || handovers.iter().any(|one| one.to.to_string() == name);
            if !is_there && spec.replicas > 0 {
                out.note(format_args!(
                    "volume/{name} will be created empty (size {}); existing Docker volume data \
                     is not imported",
                    wanted.size
                ));
            }
        }
    }

    Ok(handovers)
}

fn plan_handovers(
    project: &str,
    wanted: &[Mounts<'_>],
    existing: &[Volume],
) -> anyhow::Result<Vec<VolumeHandover>> {
    let all: Vec<(VolumeId, &Volume)> =
        existing.iter().filter_map(|one| Some((one.name().parse().ok()?, one))).collect();
    let is_mounted = |id: &VolumeId| {
        wanted.iter().any(|(workload, names)| {
            id.task.workload == *workload && names.contains(&id.name.as_str())
        })
    };

    // The namespace may also hold volumes of the user's own workloads.
    let is_stranded =
        |(id, volume): &&(VolumeId, &Volume)| volume.project == project && !is_mounted(id);
    let mut handovers: Vec<VolumeHandover> = Vec::new();
    for (from, volume) in all.iter().filter(is_stranded) {
        let Some((workload, _)) =
            wanted.iter().find(|(_, names)| names.contains(&from.name.as_str()))
        else {
            continue;
        };

        let task = TaskId { workload: workload.clone(), slot: from.task.slot };
        let to = VolumeId { task, name: from.name.clone() };
        if all.iter().any(|(id, _)| *id == to) {
            continue;
        }

        if let Some(other) = handovers.iter().find(|other| other.to == to) {
            bail!(
                "the project has two volumes named {}: {} and {from}; choose one with `clusterctl \
                 volume attach {from} {to}`",
                from.name,
                other.from
            );
        }

        let own = all
            .iter()
            .find(|(id, _)| id.task == to.task && !id.is_detached())
            .map(|(_, own)| own.node.as_str());
        let chosen = handovers
            .iter()
            .find(|other| other.to.task == to.task)
            .map(|other| other.node.as_str());
        let node = own.or(chosen).unwrap_or(&volume.node).to_owned();
        handovers.push(VolumeHandover { from: from.clone(), to, node });
    }

    Ok(handovers)
}

/// Deletes the workloads that lose or gain a volume, then reassigns the volumes. The caller
/// recreates the workloads afterwards by applying the Compose project.
pub(super) async fn perform(
    client: &Client,
    handovers: &[VolumeHandover],
    out: &mut Printer,
) -> anyhow::Result<()> {
    let involved: BTreeSet<&str> = handovers
        .iter()
        .flat_map(|one| [&one.from, &one.to])
        .map(|id| id.task.workload.as_str())
        .collect();
    if involved.is_empty() {
        return Ok(());
    }

    let workloads = client.list::<Workload>(&Selection::any_of("name", &involved)).await?;
    let target = ObjectSelection {
        kind: ObjectKind::Workload,
        names: workloads.iter().map(|workload| workload.name().into()).collect(),
    };

    if !target.names.is_empty() {
        deletion::delete_quietly(client, &target, deletion::DeleteOptions::default()).await?;
        with_timeout(client, "waiting for the tasks to stop", out, async |out| {
            deletion::wait_until_deleted(client, &target, out).await
        })
        .await?;
    }

    for handover in handovers {
        hand_over(client, handover, out).await.with_context(|| {
            format!(
                "failed to reassign volume/{}; no data was lost, run `clusterctl apply` again to \
                 continue",
                handover.from
            )
        })?;
    }

    Ok(())
}

async fn hand_over(
    client: &Client,
    VolumeHandover { from, to, node }: &VolumeHandover,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let from = from.to_string();
    // Query the location again: moving an earlier volume also moves the rest of its consistency
    // group.
    if client.get::<Volume>(&from).await?.node != *node {
        volume::move_to(&from, node, client, out).await?;
    }
    volume::attach(&from, &to.to_string(), false, client, out).await
}

#[cfg(test)]
mod tests {
    use dray_model::namespace::{qualify, relative};

    use super::*;

    /// `existing` lists volumes as `VOLUME@NODE`, with a trailing `!` if Compose didn't create
    /// them. All names are relative to the namespace `shop`.
    fn check(wanted: &[(&str, &[&str])], existing: &[&str]) -> Result<Vec<String>, String> {
        let volume = |text: &&str| {
            let (name, node) = text.trim_end_matches('!').split_once('@').unwrap();
            let project = if text.ends_with('!') { "" } else { "shop" };
            Volume {
                node: node.into(),
                project: project.into(),
                ..Volume::named(qualify(name, "shop"))
            }
        };

        let full = |workload| qualify(workload, "shop").parse().unwrap();
        let wanted: Vec<Mounts<'_>> =
            wanted.iter().map(|(workload, names)| (full(workload), names.to_vec())).collect();
        let planned =
            plan_handovers("shop", &wanted, &existing.iter().map(volume).collect::<Vec<_>>());
        let show = |one: &VolumeHandover| {
            let [from, to] = [&one.from, &one.to].map(|id| relative(&id.to_string(), "shop"));
            format!("{from} {to}@{}", one.node)
        };
        planned.map(|all| all.iter().map(show).collect()).map_err(|error| error.to_string())
    }

    #[test]
    fn volumes_follow_renamed_merged_and_split_services() {
        let renamed =
            check(&[("web", &["up"])], &["app-0/up@n1", "app-0/up.1@n2", "blog-0/up@n2!"]);
        assert_eq!(renamed.unwrap(), ["app-0/up web-0/up@n1"]);

        let joined = check(&[("db", &["data", "up"])], &["app-0/up@n1", "db-0/data@n2"]);
        assert_eq!(joined.unwrap(), ["app-0/up db-0/up@n2"]);
        let joined_and_renamed =
            check(&[("all", &["data", "up"])], &["app-0/up@n1", "db-0/data@n2"]);
        assert_eq!(
            joined_and_renamed.unwrap(),
            ["app-0/up all-0/up@n1", "db-0/data all-0/data@n1"]
        );
        let split = check(&[("db", &["data"]), ("app", &["up"])], &["db-0/data@n2", "db-0/up@n2"]);
        assert_eq!(split.unwrap(), ["db-0/up app-0/up@n2"]);
    }

    #[test]
    fn never_replaces_or_guesses_a_volume() {
        assert!(check(&[("web", &["up"])], &["app-0/up@n1", "web-0/up@n1"]).unwrap().is_empty());
        assert!(
            check(&[("web", &["up"])], &["a-0/up@n1", "b-0/up@n1"])
                .unwrap_err()
                .contains("two volumes named up")
        );
    }
}
