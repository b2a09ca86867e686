//! Multi-container tasks.
//!
//! The first container that is not an init container is the *main* container. All others, sidecars
//! and init containers, are *secondary* containers: they share its network and the task's volumes.
//! Init containers run first, one at a time, each to completion.

use std::collections::{BTreeMap, BTreeSet};

use crate::assignment::TaskAssignment;
use crate::spec::{Container, Port, Protocol, Template, VolumeMount};

/// Maximum number of containers in a task. More than ordinary sidecars need, and each lengthens a
/// migration's freeze.
pub const CONTAINERS_MAX: usize = 16;

impl Template {
    /// All containers except the main one: sidecars and init containers.
    pub fn secondary_containers(&self) -> impl Iterator<Item = &Container> {
        self.containers.iter().filter(|container| container.name != self.container().name)
    }

    /// Whether another container of the task waits for the container `name` to become ready
    /// (`dependsOn`).
    pub fn is_dependency(&self, name: &str) -> bool {
        self.containers
            .iter()
            .flat_map(|container| &container.depends_on)
            .any(|dependency| dependency == name)
    }

    /// The manifest path of `containers[index]`. Manifests list init containers separately.
    pub fn container_path(&self, index: usize) -> String {
        let is_init = self.containers[index].is_init;
        let position =
            self.containers[..index].iter().filter(|earlier| earlier.is_init == is_init).count();
        format!(
            "spec.template.{}[{position}]",
            if is_init { "initContainers" } else { "containers" }
        )
    }

    /// The image references of all containers in the task template.
    pub fn images(&self) -> impl Iterator<Item = &str> {
        self.containers.iter().map(|container| container.image.as_str())
    }

    /// The ports of all containers.
    pub fn ports(&self) -> impl Iterator<Item = &Port> {
        self.containers.iter().flat_map(|container| &container.ports)
    }

    /// The task's volumes. A volume that several containers mount is returned once.
    pub fn volumes(&self) -> impl Iterator<Item = &VolumeMount> {
        let mut seen = BTreeSet::new();
        self.containers
            .iter()
            .flat_map(|container| &container.volumes)
            .filter(move |volume| seen.insert(&volume.name))
    }

    /// The node's directories to which a container may write.
    pub fn writable_host_paths(&self) -> impl Iterator<Item = &str> {
        let mounts = self.containers.iter().flat_map(|container| &container.host_paths);
        mounts.filter(|mount| !mount.read_only).map(|mount| mount.path.as_str())
    }

    /// The ports of all containers, each with its path in the manifest.
    pub fn port_fields(&self) -> impl Iterator<Item = (String, &Port)> {
        self.fields("ports", |container| &container.ports)
    }

    /// The ports that nodes publish, each with its path in the manifest.
    pub fn published_ports(&self) -> impl Iterator<Item = (String, (Protocol, u16))> {
        self.port_fields()
            .filter_map(|(field, port)| Some((field + ".publish", (port.protocol, port.publish?))))
    }

    /// Those of [`Template::published_ports`] that `old` doesn't publish.
    pub fn newly_published(&self, old: Option<&Template>) -> Vec<(String, (Protocol, u16))> {
        let old_ports = old.into_iter().flat_map(Template::ports);
        let kept: BTreeSet<_> =
            old_ports.filter_map(|port| Some((port.protocol, port.publish?))).collect();
        self.published_ports().filter(|(_, port)| !kept.contains(port)).collect()
    }

    /// The volume mounts of all containers, each with its path in the manifest.
    pub fn volume_fields(&self) -> impl Iterator<Item = (String, &VolumeMount)> {
        self.fields("volumes", |container| &container.volumes)
    }

    fn fields<'a, T: 'a>(
        &'a self,
        name: &'static str,
        list: fn(&Container) -> &[T],
    ) -> impl Iterator<Item = (String, &'a T)> {
        self.containers.iter().enumerate().flat_map(move |(c, container)| {
            list(container)
                .iter()
                .enumerate()
                .map(move |(i, item)| (format!("{}.{name}[{i}]", self.container_path(c)), item))
        })
    }
}

impl TaskAssignment {
    /// Returns the task's assignment reduced to one of its containers.
    #[must_use]
    pub fn with_only(&self, container: &Container) -> TaskAssignment {
        let is_main = container.name == self.template.container().name;
        let image =
            if is_main { self.image.as_ref() } else { self.secondary_images.get(&container.name) };
        let template =
            Template { containers: vec![container.clone()], ..Template::clone(&self.template) };

        TaskAssignment {
            template: template.into(),
            image: image.cloned(),
            devices: self.devices.of_container(&self.template, container),
            secondary_images: BTreeMap::new(),
            ..self.clone()
        }
    }
}
