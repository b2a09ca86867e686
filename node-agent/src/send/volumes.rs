//! Sends the volumes that are file systems of their own, by the blocks that were written since the last look.
//!
//! ```text
//! runs:    look (flush, count) -> send what was written -> look ...
//! stopped: flush and send -> CRIU has written what it has to -> freeze the file system -> the rest
//! ```

use crate::instance::volumes;
use crate::transfer::{Archive, Outbox};
use anyhow::{Context as _, Result};
use container_volume::{Frozen, Source, freeze};
use dray_model::ids::InstanceId;
use std::path::PathBuf;

/// The volumes of a container that is being sent.
#[derive(Debug)]
pub(super) struct Volumes(Vec<Volume>);

#[derive(Debug)]
struct Volume {
    archive: Archive,
    source: Source,
    /// Where it is mounted.
    files: PathBuf,
}

impl Volumes {
    /// Begins to listen for writes to the volumes. Nothing is sent yet.
    pub(super) fn open(sender: &super::Source, id: &InstanceId) -> Result<Volumes> {
        let images = volumes(&sender.machine, id)?.into_iter().filter(|(_, home)| home.image().exists());
        let open = |(name, home): (String, crate::instance::Home)| {
            let source = home.track(&sender.node).with_context(|| format!("track volume {name}"))?;
            Ok(Volume { archive: Archive::Blocks(name), source, files: home.files() })
        };
        Ok(Volumes(images.map(open).collect::<Result<_>>()?))
    }

    /// How many bytes the next round would send.
    pub(super) fn pending(&mut self) -> Result<u64> {
        self.0.iter_mut().try_fold(0_u64, |sum, volume| {
            let pending =
                volume.source.pending().with_context(|| format!("look at the {}", volume.archive))?;
            Ok(sum.saturating_add(pending))
        })
    }

    /// Sends what was written since the last round, as long as `goes_on` says so.
    pub(super) fn send_while(&mut self, outbox: &Outbox, goes_on: &dyn Fn() -> bool) -> Result<()> {
        for Volume { archive, source, .. } in self.0.iter_mut().take_while(|_| goes_on()) {
            let mut writer = outbox.archive(archive.to_string());
            source.send_while(&mut writer, goes_on).with_context(|| format!("send the {archive}"))?;
            writer.finish()?;
        }
        Ok(())
    }

    /// Sends the rest of volumes to which nobody writes any more. They stay frozen as long as what this returns is kept.
    pub(super) fn finish(&mut self, outbox: &Outbox) -> Result<Vec<Frozen>> {
        let finish = |Volume { archive, source, files }: &mut Volume| {
            let frozen = freeze(files)?;
            let mut writer = outbox.archive(archive.to_string());
            source
                .send_rest(&mut writer, &frozen)
                .with_context(|| format!("send the rest of the {archive}"))?;
            writer.finish()?;
            Ok(frozen)
        };
        self.0.iter_mut().map(finish).collect()
    }
}
