//! Plans a task's containers: gathers everything that is needed to create each of them.

use anyhow::{Context as _, Result};
use dray_image::ImageFiles;
use dray_migration::SharedNamespaces;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::sandbox::IoLimits;
use dray_model::spec::Template;
use dray_runtime::{Bundle, Container, ContainerRole};

use super::Lifecycle;
use super::bundle::bundle;
use super::sandbox::used_ids;
use crate::instance::{InstanceContainer, VolumeContents, write_container_list};
use crate::machine::Machine;
use crate::storage::images;

/// Everything needed to create one container.
pub(super) struct ContainerPlan {
    pub(super) member: InstanceContainer,
    pub(super) is_init: bool,
    pub(super) bundle: Bundle,
    pub(super) io: IoLimits,
}

impl ContainerPlan {
    /// Creates the container without starting it.
    pub(super) fn create(&self, machine: &Machine) -> Result<Container> {
        let container = machine.runtime.create(&self.bundle)?;
        self.member.record_io_limits(machine, self.io)?;
        self.member.ensure_io_limits(machine)?;
        Ok(container)
    }
}

/// Fetches the images of a task's containers and builds their runtime bundles (OCI spec, layers,
/// mounts), main container first.
pub(super) async fn plan_containers(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    task: &TaskAssignment,
    contents: VolumeContents,
) -> Result<Vec<ContainerPlan>> {
    let mut plans = Vec::new();
    // `container_task` is the task with its template reduced to this one container.
    for (member, container_task) in InstanceContainer::all_of(id, task) {
        let container = container_task.template.container();
        let build_bundle = async {
            let layers = images::fetch_and_unpack_layers(
                &lifecycle.images,
                container_task.image.as_ref(),
                &container.image,
            )
            .await?;
            bundle(lifecycle, &member, &container_task, layers, contents).await
        };
        let bundle = build_bundle.await.map_err(|error| member.error_context(error))?;

        plans.push(ContainerPlan {
            member,
            is_init: container.is_init,
            bundle,
            io: container.io_limits,
        });
    }

    if plans.len() == 1 {
        return Ok(plans);
    }

    // Several containers share namespaces, and a list on disk lets the agent find them.
    let instance = id.clone();
    let task = task.clone();
    let link_containers = move |machine: &Machine| {
        share_namespaces(&mut plans, &task.template)?;
        write_container_list(machine, &instance, &task)?;
        Ok(plans)
    };
    lifecycle.run_tracked(id, link_containers).await
}

/// Configures the bundles of a multi-container task to share the main container's namespaces.
fn share_namespaces(plans: &mut [ContainerPlan], template: &Template) -> Result<()> {
    let (main, secondaries) = plans.split_first_mut().context("task has no containers")?;
    main.bundle.role = ContainerRole::Main;

    // The containers share one user namespace, which must map the IDs of all their images.
    for ContainerPlan { bundle, .. } in secondaries.iter() {
        let ids = used_ids(bundle.user.as_deref(), ImageFiles::new(&bundle.layers))?;
        // IDs up to 65535 are always mapped, so only higher ones have to be added.
        main.bundle.idmap = main.bundle.idmap.map(|map| map.with_high(ids));
    }

    for ContainerPlan { is_init, bundle, .. } in secondaries {
        bundle.idmap = main.bundle.idmap;
        // Init containers run before the main container starts, and never share its PID namespace.
        let shares = if template.share_process_namespace && !*is_init {
            SharedNamespaces::Processes
        } else {
            SharedNamespaces::Network
        };
        bundle.role = ContainerRole::Secondary { main: main.bundle.instance.clone(), shares };
    }

    Ok(())
}
