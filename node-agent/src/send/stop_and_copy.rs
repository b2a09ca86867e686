//! The stop-and-copy phase: sends the data that is available only after the CRIU dump, and waits
//! for the target's acknowledgment.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use dray_agent_core::counters::Totals;
use dray_host::clock::unix_us;
use dray_migration::criu::image::has_link_remaps;
use dray_migration::files::TreeSender as Tree;
use dray_model::ids::InstanceId;
use dray_model::migration::{MigrationStats, MigrationStep, Side};
use dray_model::spec::MigrationEngine;
use dray_volume::VolumeFreezeGuard;
use tokio::task::JoinHandle;

use super::MigrationSource;
use super::flows::external_flows;
use super::freeze::CompletedDump;
use super::stream::MigrationStream;
use super::task::DumpCandidate;
use super::trees::{self, FileSender, SentFiles};
use super::volumes::VolumeSender;
use crate::instance::{InstanceContainer, Links, list_containers, read_totals};
use crate::machine::{Machine, spawn_blocking};
use crate::probe::load_health;
use crate::transfer::clock::{micros, step};
use crate::transfer::{Archive, Outbox, OutboxItem, SidecarMetadata, TaskMetadata};

/// After a longer dump, the connections that were listed at its start are listed again, as clients
/// may have come since. Balances missing those clients against a second listing during the freeze.
const FLOWS_AGE_MAX: Duration = Duration::from_millis(50);

/// Sends the CRIU images and the remaining state, and waits until the target confirms that it has
/// received everything.
#[tracing::instrument(name = "transfer", level = "debug", skip_all)]
pub(super) async fn send_final_state(
    source: &MigrationSource,
    candidate: &DumpCandidate,
    stream: &MigrationStream,
    mut dumped: CompletedDump,
) -> Result<MigrationStats> {
    let began_us = unix_us();
    let started = Instant::now();
    let id = &candidate.member.instance;

    // Start the background reads that the metadata needs: the task's external connections
    // (`flows`), if the list from the start of the dump is too old, and its usage totals.
    if is_connection_list_stale(&dumped) {
        dumped.flows = external_flows(source, candidate);
    }
    let mut totals = spawn_totals_reader(&source.machine, candidate);

    // Wait for the transfers of files and memory that began with the dump.
    let SentFiles { trees, volumes, began_us: files_began_us, took: files_took } =
        join_worker(&mut dumped.file_transfer).await??;
    let memory_bytes = join_worker(&mut dumped.processes.memory)
        .await?
        .context("failed to send the remaining memory")?;
    source.frozen.record_wait(id, started.elapsed());

    let metadata = TaskMetadata {
        flows: join_worker(&mut dumped.flows).await??,
        totals: join_worker(&mut totals).await?,
        oom_scores: candidate
            .with_sidecars()
            .map(|one| (one.member.number, one.oom_score))
            .collect(),
        secondary_containers: sidecar_metadata(&source.machine, id)?,
        health: load_health(&source.machine, id),
        frozen_us: stream.target_time(dumped.frozen_us),
    };
    let final_archives = FinalArchives {
        outbox: stream.outbox.clone(),
        metadata,
        image_dirs: dump_archives(candidate, dumped.processes.engine),
        volume_freeze_guards: volumes,
        trees,
        with_checksums: candidate.spec.checksums,
    };

    // A target that shares this node's kernel may take over the mounts, instead of copies of their
    // files. The handover blocks in place instead of being awaited: if this future were canceled at
    // an await, the task could be thawed while its mounts are being handed over.
    if stream.takes_mounts {
        tokio::task::block_in_place(|| super::handover::begin(&source.machine, id))?;
    }

    let (freeze_guards, mut volume_sender) =
        source.machine.blocking(move |machine| final_archives.send(machine)).await?;
    // Keep the volumes frozen until the migration commits or aborts, by storing their guards with
    // the frozen task. If the migration has already been decided, `source.frozen` has no entry for
    // the task, so `edit` drops the guards, which thaws the volumes.
    source.frozen.edit(id, |container| container.volumes = freeze_guards);
    stream.wait_until_received().await?;
    volume_sender.confirm();

    let mut steps = dump_steps(&dumped);
    steps.push(step(Side::Source, "files", files_began_us, files_took));
    steps.push(step(Side::Source, "transfer", began_us, started.elapsed()));
    Ok(transfer_stats(stream, dumped, steps, memory_bytes))
}

/// Waits for the result of a thread. Fails if the thread has panicked.
async fn join_worker<T>(worker: &mut JoinHandle<T>) -> Result<T> {
    worker.await.context("worker thread panicked")
}

/// Sums up a completed transfer. `memory_bytes` is the memory that isn't in the CRIU images.
fn transfer_stats(
    stream: &MigrationStream,
    dumped: CompletedDump,
    mut steps: Vec<MigrationStep>,
    memory_bytes: u64,
) -> MigrationStats {
    // Report the steps on the target's clock, on which the freeze ends.
    for step in &mut steps {
        step.started_us = stream.target_time(step.started_us);
    }

    let bytes = stream.outbox.sent();
    MigrationStats {
        steps,
        bytes,
        volume_bytes: stream.outbox.volume_bytes(),
        files_renumbered: stream.renumbers_files,
        frozen_bytes: bytes.total().saturating_sub(dumped.bytes_before_freeze),
        memory_bytes: memory_bytes + dumped.processes.image_bytes,
        engine: Some(dumped.processes.engine),
        engine_reason: dumped.processes.engine_reason,
        ..MigrationStats::default()
    }
}

/// What is sent once the dump is complete.
struct FinalArchives {
    outbox: Outbox,
    metadata: TaskMetadata,
    image_dirs: Vec<(Archive, PathBuf)>,
    /// `None` unless the volumes are frozen already.
    volume_freeze_guards: Option<Vec<VolumeFreezeGuard>>,
    trees: FileSender,
    with_checksums: bool,
}

impl FinalArchives {
    /// Sends the metadata, the CRIU images and the volumes' last blocks, and ends the stream.
    ///
    /// Returns the guards that keep the volumes frozen, and the volumes' sender. The caller must
    /// call `confirm` on that sender once the target has acknowledged the stream.
    fn send(mut self, machine: &Machine) -> Result<(Vec<VolumeFreezeGuard>, VolumeSender)> {
        let mut writer = self.outbox.archive(Archive::Metadata.to_string());
        serde_json::to_writer(&mut writer, &self.metadata)?;
        writer.finish()?;
        machine.failpoint_blocking("source-sending")?;

        let mut has_new_links = false;
        for (archive, image_dir) in &self.image_dirs {
            // No process of the task writes to CRIU's images.
            let writer_pids = [];
            trees::send(&self.outbox, archive, &mut Tree::open(image_dir)?, &writer_pids)?;
            has_new_links |= has_link_remaps(image_dir)?;
        }

        if has_new_links {
            // CRIU created links to open but deleted files, so the file trees have changed. The
            // volumes may have too, so they are thawed here, and frozen and sent again below.
            drop(self.volume_freeze_guards.take());
            self.trees.send_remaining_files()?;
        }

        // Volumes that are frozen have been sent completely. Otherwise freeze and send them now.
        let freeze_guards = match self.volume_freeze_guards {
            Some(guards) => guards,
            None => self.trees.freeze_and_send_volumes()?,
        };
        if self.with_checksums {
            self.trees.send_checksums(&freeze_guards)?;
        }

        self.outbox.put(OutboxItem::End)?;
        Ok((freeze_guards, self.trees.into_volumes()))
    }
}

/// CRIU dumps after the connections have been listed, and a pre-restore describes before.
fn is_connection_list_stale(CompletedDump { processes, .. }: &CompletedDump) -> bool {
    let since_stop: Duration = processes.steps.iter().skip(1).map(|(_, took)| *took).sum();
    processes.engine == MigrationEngine::Criu && since_stop > FLOWS_AGE_MAX
}

/// A pre-restore has files to send only for `verify: contents`.
fn dump_archives(candidate: &DumpCandidate, engine: MigrationEngine) -> Vec<(Archive, PathBuf)> {
    let with_files = candidate
        .with_sidecars()
        .filter(|one| engine == MigrationEngine::Criu || one.spec.checksums);
    with_files
        .map(|one| {
            (
                Archive::Checkpoint.for_container(one.member.secondary_name()),
                one.spec.images.clone(),
            )
        })
        .collect()
}

/// Collects the health and exit state of a task's sidecars and init containers, to send to the
/// migration's target.
fn sidecar_metadata(
    machine: &Machine,
    id: &InstanceId,
) -> Result<BTreeMap<String, SidecarMetadata>> {
    let entry = |member: InstanceContainer| {
        let health = load_health(machine, &member);
        let finished = member.finished(machine);
        (member.name, SidecarMetadata { health, finished })
    };
    Ok(list_containers(machine, id)?.into_iter().skip(1).map(entry).collect())
}

/// Reads the frozen containers' counters in the background. A migration doesn't fail for their
/// sake.
fn spawn_totals_reader(
    machine: &Machine,
    candidate: &DumpCandidate,
) -> JoinHandle<BTreeMap<u32, Totals>> {
    let machine = machine.clone();
    let members: Vec<_> = candidate.with_sidecars().map(|one| one.member.clone()).collect();
    spawn_blocking(move || {
        let links = Links::read();
        members
            .iter()
            .filter_map(|one| Some((one.number, read_totals(&machine, one, &links).ok()?.1)))
            .collect()
    })
}

fn dump_steps(dumped: &CompletedDump) -> Vec<MigrationStep> {
    let mut started_us = dumped.frozen_us;
    let mut steps = Vec::new();
    for &(name, took) in &dumped.processes.steps {
        steps.push(step(Side::Source, name, started_us, took));
        started_us += micros(took);
    }
    steps
}
