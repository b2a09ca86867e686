//! Sends the files that a task takes along, tree by tree and round by round.

use super::subject::Subject;
use super::volumes::Volumes;
use crate::instance::{log_trees, trees as on_disk};
use crate::transfer::{Archive, Outbox};
use agent_core::converge::Files;
use anyhow::{Context as _, Result};
use container_checkpoint::Freezer;
use container_checkpoint::files::{Reading, Source, State};
use container_runtime::{Backing, Container};
use container_volume::Frozen;
use dray_linux::clock::unix_us;
use dray_model::ids::InstanceId;
use std::convert::Infallible;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// How long volumes stay frozen while CRIU dumps their task.
const DUMP_PATIENCE: Duration = Duration::from_secs(1);

/// All files that move with a container: what it has written to its root file system, its volumes, its tmpfs mounts, and its
/// logs.
#[derive(Debug)]
pub(super) struct Trees {
    containers: Vec<Container>,
    trees: Vec<(Archive, Source)>,
    volumes: Volumes,
    freezers: Vec<Freezer>,
    outbox: Outbox,
    /// How much had been read by the last look.
    read: Reading,
}

impl Trees {
    /// Opens all trees of a container. Nothing is sent yet.
    pub(super) fn open(
        sender: &super::Source,
        id: &InstanceId,
        subject: &Subject,
        outbox: &Outbox,
    ) -> Result<Trees> {
        let machine = &sender.machine;
        let on_disk = on_disk(machine, id)?.into_iter().chain(log_trees(machine, id)?);
        let mut trees: Vec<_> =
            on_disk.map(|(archive, dir)| Ok((archive, Source::open(&dir)?))).collect::<Result<_>>()?;
        for subject in subject.all() {
            for external in subject.state.externals.iter().filter(|e| e.backing == Backing::Tmpfs) {
                let root = format!("/proc/{}/root", subject.spec.init);
                let tmpfs = Source::open_tmpfs(Path::new(&root), &external.path)?;
                trees.push((Archive::Tmpfs(external.path.clone()).of(subject.member.companion()), tmpfs));
            }
        }
        Ok(Trees {
            containers: subject.all().map(|one| one.container.clone()).collect(),
            trees,
            volumes: Volumes::open(sender, id)?,
            freezers: subject.all().map(|one| one.spec.freezer.clone()).collect(),
            outbox: outbox.clone(),
            read: Reading::default(),
        })
    }

    /// Looks how much the next round would read and send. Only names, sizes and times are looked at. Also returns how
    /// much was read since the last look.
    pub(super) fn look(&mut self) -> Result<Files> {
        let began = Instant::now();
        let (mut files, mut read) = (Files::default(), Reading::default());
        for (archive, tree) in &mut self.trees {
            let pending = tree.pending().with_context(|| format!("look at the {archive}"))?;
            // A file can claim any size, because it may consist of holes.
            files.read_bytes = files.read_bytes.saturating_add(pending.read_bytes);
            files.send_bytes = files.send_bytes.saturating_add(pending.send_bytes);
            read.bytes = read.bytes.saturating_add(tree.reading().bytes);
            read.took += tree.reading().took;
        }
        files.send_bytes = files.send_bytes.saturating_add(self.volumes.pending()?);
        let before = std::mem::replace(&mut self.read, read);
        files.was_read_bytes = read.bytes.saturating_sub(before.bytes);
        files.was_read_in = read.took.saturating_sub(before.took);
        Ok(Files { look: began.elapsed(), ..files })
    }

    /// Sends what has changed, as long as `goes_on` says so. A tree that wasn't begun by then has its turn in the
    /// next round.
    pub(super) fn send_while(&mut self, goes_on: &dyn Fn() -> bool) -> Result<()> {
        self.send_some(&|_| true, goes_on)?;
        self.volumes.send_while(&self.outbox, goes_on)
    }

    /// Sends what has changed in the logs, as long as `goes_on` says so.
    pub(super) fn send_logs(&mut self, goes_on: &dyn Fn() -> bool) -> Result<()> {
        self.send_some(&Archive::is_log, goes_on)
    }

    fn send_some(&mut self, which: &dyn Fn(&Archive) -> bool, goes_on: &dyn Fn() -> bool) -> Result<()> {
        let tasks = self.pids()?;
        for (archive, tree) in self.trees.iter_mut().filter(|(archive, _)| which(archive)) {
            if !goes_on() {
                return Ok(());
            }
            let mut writer = self.outbox.archive(archive.to_string());
            let sent = tree.send_while(&mut writer, archive.writers(&tasks), goes_on);
            sent.with_context(|| format!("send the {archive}"))?;
            writer.finish()?;
        }
        Ok(())
    }

    /// The processes of all containers.
    fn pids(&self) -> Result<Vec<i32>> {
        Ok(self.freezers.iter().map(Freezer::pids).collect::<Result<Vec<_>, _>>()?.concat())
    }

    /// How many bytes have been handed to the connections so far, of any kind.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.outbox.sent().total()
    }

    /// Sends the rest, now that the task is frozen. The volumes are frozen, too, which takes the kernel a while: so this is done
    /// while CRIU dumps the task. `dumping` ends with the dump.
    pub(super) fn finish(mut self, dumping: &Receiver<Infallible>) -> Result<SentTrees> {
        let (began_us, began) = (unix_us(), Instant::now());
        // So that little is left when the volumes are frozen.
        self.volumes.pending()?;
        self.volumes.send_while(&self.outbox, &|| true)?;
        for container in &self.containers {
            if let Err(error) = container.put_output_aside() {
                // The disk may be full. Then the log loses lines without a move, too.
                let (instance, error) = (container.instance(), anyhow::Error::from(error));
                tracing::warn!(%instance, "complete the log: {error:#}");
            }
        }
        self.send_frozen()?;
        // CRIU can't read a watch while its file system is being frozen, so watched volumes are frozen after the dump.
        let is_watched = self.volumes.are_watched_by(&self.pids()?);
        let volumes = if is_watched { None } else { Some(self.finish_volumes()?) };
        let took = began.elapsed();
        // If the dump takes long, CRIU may be waiting to write to a volume: it gives files a name that have lost theirs.
        let waits = dumping.recv_timeout(DUMP_PATIENCE) == Err(RecvTimeoutError::Timeout);
        let volumes = volumes.filter(|_| !waits);
        Ok(SentTrees { trees: self, volumes, began_us, took })
    }

    /// Sends what has changed before the freeze, and what CRIU has changed since.
    pub(super) fn send_frozen(&mut self) -> Result<()> {
        let tasks = self.pids()?;
        self.trees.iter_mut().try_for_each(|(archive, tree)| send(&self.outbox, archive, tree, &tasks))
    }
}

impl Trees {
    /// Sends the rest of the volumes. They stay frozen as long as what this returns is kept.
    pub(super) fn finish_volumes(&mut self) -> Result<Vec<Frozen>> {
        self.volumes.finish(&self.outbox)
    }

    /// Reads all files and volumes, and sends their checksums. Everything else must have been sent. Logs are left out.
    pub(super) fn send_checksums(&mut self, frozen: &[Frozen]) -> Result<()> {
        let mut list = self.volumes.checksums(&self.outbox, frozen)?;
        for (archive, tree) in self.trees.iter().filter(|(archive, _)| !archive.is_log()) {
            let sums = tree.checksums(&archive.label());
            list.insert(
                archive.to_string(),
                sums.with_context(|| format!("compute the checksums of the {archive}"))?,
            );
        }
        let mut writer = self.outbox.archive(Archive::Checksums.to_string());
        serde_json::to_writer(&mut writer, &list)?;
        writer.finish()
    }

    /// For fault injection: the latest writes to the volumes are never sent, and no audit notices.
    pub(super) fn lose_volume_writes(&mut self) -> Result<()> {
        self.volumes.lose_pending_writes()
    }
}

/// The trees after the rest was sent.
#[derive(Debug)]
pub(super) struct SentTrees {
    pub(super) trees: Trees,
    /// The frozen volumes; none if they are still to be frozen, or CRIU may have written to them since.
    pub(super) volumes: Option<Vec<Frozen>>,
    /// When sending the rest began, in Unix µs.
    pub(super) began_us: u64,
    pub(super) took: Duration,
}

/// Sends a tree that nobody writes to any more.
pub(super) fn send(outbox: &Outbox, archive: &Archive, tree: &mut Source, tasks: &[i32]) -> Result<()> {
    let mut writer = outbox.archive(archive.to_string());
    tree.send(&mut writer, State::Frozen, archive.writers(tasks))
        .with_context(|| format!("send the {archive}"))?;
    writer.finish()
}
