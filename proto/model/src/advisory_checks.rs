//! Tells the health checks that only report from those that a manifest wants acted on.

use crate::health::Health;
use crate::spec::{Container, RestartPolicy, Template};

impl Container {
    /// Whether the container's readiness comes from a check that was written for Docker, which only
    /// reports it: the image's, or a Compose file's. Such a check never stops the container.
    pub fn has_advisory_check(&self, policy: &RestartPolicy) -> bool {
        let has_own = matches!(self.healthcheck, Some(Health::Probe(_)));
        self.readiness_probe.is_none() && (!has_own || policy.ignore_unhealthy)
    }
}

impl Template {
    /// Whether nothing in the manifest asks to keep clients from a task whose containers run.
    pub fn has_only_advisory_checks(&self) -> bool {
        self.containers.iter().all(|container| {
            let awaits_hook = container.lifecycle.post_start.is_some();
            container.has_advisory_check(&self.restart)
                && (!awaits_hook || self.restart.ignore_unhealthy)
        })
    }
}
