//! The stop-and-copy phase: sends the data that is available only after the CRIU dump, and waits for the
//! target's acknowledgment.

use super::Source;
use super::freeze::Dumped;
use super::stream::Stream;
use super::subject::Subject;
use super::trees::{self, SentTrees};
use crate::failpoint;
use crate::instance::{Member, members};
use crate::probe::recall;
use crate::transfer::{Archive, CompanionNote, Item, Note};
use anyhow::{Context as _, Result};
use container_checkpoint::criu::image::has_new_names;
use container_checkpoint::dump::Phases;
use container_checkpoint::files::Source as Tree;
use container_network::Flow;
use dray_linux::clock::unix_us;
use dray_model::ids::InstanceId;
use dray_model::migration::{Figures, Side, Step};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Sends the CRIU images and the remaining state, and waits until the target confirms that it has received
/// everything.
pub(super) async fn carry(
    source: &Source,
    subject: &Subject,
    stream: &Stream,
    mut dumped: Dumped,
) -> Result<Figures> {
    let (began_us, began) = (unix_us(), Instant::now());
    let id = &subject.member.instance;
    let flows = outside(source, id);
    let SentTrees { mut trees, mut volumes, began_us: files_us, took: files } =
        (&mut dumped.trees).await.context("worker thread panicked")??;
    let memory_bytes =
        (&mut dumped.memory).await.context("worker thread panicked")?.context("failed to send the remaining memory")?;
    source.frozen.waited(id, began.elapsed());
    let flows = flows.await.context("worker thread panicked")??;
    let companions = companions(source, subject)?;
    let note = Note { frozen_us: dumped.frozen_us, health: recall(&source.machine, id), flows, companions };
    let dumps: Vec<_> = subject
        .all()
        .map(|one| (Archive::Checkpoint.of(one.member.companion()), one.spec.images.clone()))
        .collect();
    let (outbox, with_checksums) = (stream.outbox.clone(), subject.spec.checksums);
    let frozen = source
        .machine
        .blocking(move |machine| {
            let mut writer = outbox.archive(Archive::Note.to_string());
            serde_json::to_writer(&mut writer, &note)?;
            writer.finish()?;
            Handle::current().block_on(failpoint::reach(&machine.config.name, "source-sending"))?;
            let mut is_renamed = false;
            for (archive, dump) in dumps {
                trees::send(&outbox, &archive, &mut Tree::open(&dump)?, &[])?;
                is_renamed |= has_new_names(&dump)?;
            }
            if is_renamed {
                // CRIU created links to open but deleted files, so the file trees have changed.
                drop(volumes.take());
                trees.send_frozen()?;
            }
            let frozen = match volumes {
                Some(frozen) => frozen,
                None => trees.finish_volumes()?,
            };
            if with_checksums {
                trees.send_checksums(&frozen)?;
            }
            outbox.put(Item::End)?;
            Ok(frozen)
        })
        .await?;
    // Keep the volumes frozen until the migration commits or aborts. If it already has, they are thawed here.
    source.frozen.edit(id, |container| container.volumes = frozen);
    stream.received().await?;
    let mut steps = dump_steps(&dumped);
    steps.push(step("files", files_us, files));
    steps.push(step("transfer", began_us, began.elapsed()));
    let bytes = stream.outbox.sent();
    Ok(Figures {
        steps,
        bytes,
        frozen_bytes: bytes.total().saturating_sub(dumped.sent_before),
        memory_bytes: memory_bytes + dumped.image_bytes,
        ..Figures::default()
    })
}

/// Collects the health and exit state of the secondary containers for the target.
fn companions(source: &Source, subject: &Subject) -> Result<BTreeMap<String, CompanionNote>> {
    let machine = &source.machine;
    let note = |member: &Member| {
        (
            member.name.clone(),
            CompanionNote { health: recall(machine, member), finished: member.finished(machine) },
        )
    };
    Ok(members(machine, &subject.member.instance)?.iter().skip(1).map(note).collect())
}

/// Lists the frozen task's external connections in the background, while the remaining state is sent.
fn outside(source: &Source, id: &InstanceId) -> JoinHandle<Result<Vec<Flow>>> {
    let (machine, task) = (source.machine.clone(), source.node.task(id));
    tokio::task::spawn_blocking(move || Ok(machine.network()?.flows(task?.ip)?))
}

fn dump_steps(dumped: &Dumped) -> Vec<Step> {
    let Phases { freeze, dump, snapshot, .. } = dumped.phases;
    let after =
        |took: Duration| dumped.frozen_us.saturating_add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    vec![
        step("freeze", dumped.frozen_us, freeze),
        step("snapshot", after(freeze), snapshot),
        step("dump", after(freeze + snapshot), dump.saturating_sub(snapshot)),
    ]
}

fn step(name: &str, began_us: u64, took: Duration) -> Step {
    let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    Step { side: Side::Source, name: name.into(), began_us, took_us }
}
