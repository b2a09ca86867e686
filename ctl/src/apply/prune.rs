//! Finds and deletes the workloads that `apply --prune` removes. Their volumes are always kept.

use std::collections::BTreeSet;

use dray_api::Object as _;
use dray_client::{Client, Selection};
use dray_model::namespace;
use dray_model::selector::Selector;
use dray_proto::v1::Workload;

use crate::deletion::{DeleteOptions, delete_quietly};
use crate::error::bail_usage;
use crate::manifest::Manifests;
use crate::object::{ObjectKind, ObjectSelection, workload_status};

/// Which workloads may be pruned.
#[derive(Debug)]
pub(super) enum PruneScope {
    /// Those of the Compose project. The scheduler finds and deletes them.
    Project,
    Selected(SelectedWorkloads),
}

/// The workloads that match a label selector.
#[derive(Debug)]
pub(super) struct SelectedWorkloads {
    label_selector: String,
    namespaces: BTreeSet<String>,
    /// The workloads of the files, also those of inactive Compose profiles.
    kept: BTreeSet<String>,
}

impl PruneScope {
    /// Returns the scope for pruning. With a `selector`, that is the workloads that match it in the
    /// namespaces of the manifests' workloads. Without one, it is the Compose project's workloads.
    ///
    /// # Errors
    /// Fails without either scope, and if the selector doesn't describe the manifests.
    pub(super) fn new(
        manifests: &Manifests,
        selector: Option<&Selector>,
    ) -> anyhow::Result<PruneScope> {
        let mut kept: BTreeSet<String> =
            manifests.workloads().map(|workload| workload.name().into()).collect();
        if kept.is_empty() {
            bail_usage!("--prune needs a workload in the files; to delete all, use `delete -l`");
        }

        let selector = match (selector, &manifests.project) {
            (Some(selector), _) => selector,
            (None, Some(_)) => return Ok(PruneScope::Project),
            (None, None) => bail_usage!(
                "--prune needs -l with labels that all of the files' workloads have, as in \
                 `--prune -l app=shop`"
            ),
        };
        check_selects_all(selector, manifests)?;
        let namespaces: BTreeSet<String> =
            kept.iter().map(|name| namespace::of(name).into()).collect();

        // The workloads of inactive profiles are in the Compose files, but have no manifests.
        if let Some(project) = &manifests.project {
            kept.extend(
                project.inactive.iter().map(|name| namespace::qualify(name, &project.name)),
            );
        }

        let label_selector = selector.to_string();
        Ok(PruneScope::Selected(SelectedWorkloads { label_selector, namespaces, kept }))
    }
}

impl SelectedWorkloads {
    /// Starts to delete the workloads that the files lack, and returns them.
    pub(super) async fn delete_absent(
        &self,
        client: &Client,
        dry_run: bool,
    ) -> anyhow::Result<ObjectSelection> {
        let mut names = Vec::new();
        for namespace in &self.namespaces {
            let selection = Selection::labels(&self.label_selector).in_namespace(namespace);
            for workload in client.list::<Workload>(&selection).await? {
                if !self.kept.contains(workload.name()) && !workload_status(&workload).deleting {
                    names.push(workload.name().to_owned());
                }
            }
        }

        let pruned = ObjectSelection { kind: ObjectKind::Workload, names };
        let options =
            DeleteOptions { dry_run, volumes: false, force: false, ignore_not_found: true };
        delete_quietly(client, &pruned, options).await?;

        Ok(pruned)
    }
}

/// Refuses a selector that is meant for other files, and so would prune all of their workloads.
fn check_selects_all(selector: &Selector, manifests: &Manifests) -> anyhow::Result<()> {
    for workload in manifests.workloads() {
        if !selector.selects_by(|key| workload.metadata().labels.get(key).cloned()) {
            bail_usage!(
                "workload/{} doesn't match the selector {selector}; --prune needs labels that all \
                 of the files' workloads have",
                workload.name()
            );
        }
    }

    Ok(())
}
