//! Resolves container image references, and tracks which images are still in use.
//!
//! A new revision is pinned to the content that its image name refers to at that moment. Tasks,
//! migrations and checkpoints use that content. A node deletes an image only when told to, once no
//! manifest, revision or checkpoint needs it.

use std::collections::BTreeSet;

use dray_model::image::{self, Image, ReferenceParts};
use dray_model::spec::Template;

use super::State;

impl State {
    /// Resolves a container image reference. A reference with a digest always resolves to the same
    /// content.
    pub fn image(&self, reference: &str) -> Option<&Image> {
        let named = self.images().get(image::name(reference));
        let Some(digest) = ReferenceParts::split(reference).digest else { return named };
        named.filter(|image| image.digest == digest).or_else(|| self.images().get(reference))
    }

    /// Returns the superseded container images (whose name now refers to other content) that a
    /// workload revision or checkpoint still uses. A superseded image is deleted along with its
    /// last user.
    pub(crate) fn superseded_images_in_use(&self) -> BTreeSet<&str> {
        if !self.images().values().any(Image::is_superseded) {
            return BTreeSet::new();
        }

        let revisions = self.needed_templates().into_iter();
        let checkpoints =
            self.checkpoints().values().map(|checkpoint| &checkpoint.subject.spec.template);
        let used = revisions.chain(checkpoints).flat_map(Template::images);
        used.filter(|image| self.images().contains_key(*image)).collect()
    }

    /// Returns the first workload or checkpoint that references a container image or was created
    /// from it.
    pub(crate) fn user_of(&self, image: &Image) -> Option<String> {
        let pinned = image.pinned();
        let names = [image.reference.as_str(), pinned.as_str()];
        let uses = |template: &Template| template.images().any(|used| names.contains(&used));

        for workload in self.workloads().values() {
            let name = &workload.name;
            let revisions = self.tables.templates.get(name).into_iter().flatten();
            let mut in_use =
                revisions.filter(|(revision, _)| self.is_revision_in_use(name, **revision));
            if uses(&workload.spec.template) || in_use.any(|(_, template)| uses(template)) {
                return Some(format!("workload/{name}"));
            }
        }

        let checkpoint =
            self.checkpoints().values().find(|one| uses(&one.subject.spec.template))?;
        Some(format!("checkpoint/{}", checkpoint.name))
    }

    /// Returns a copy of a task template with each known container image pinned to its current
    /// digest.
    pub(super) fn with_images_pinned(&self, template: &Template) -> Template {
        let mut template = template.clone();
        for container in &mut template.containers {
            if let Some(image) = self.image(&container.image) {
                container.image = image.pinned();
            }
        }
        template
    }
}
