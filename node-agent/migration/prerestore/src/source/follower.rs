//! Follows one container from round to round on the source: scans it, and sends what has changed to
//! the *copy*, the container that the target is building.
//!
//! An [`Original`] is what the last scan found of one process. A [`Mirror`] records what the copy
//! of that process has received so far. A round sends the difference between the two to a [`Sink`].

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use dray_memory::dirty::WriteTracker;
use dray_process::threads::map_in_parallel;
use tracing::instrument;

use super::Sink;
use super::check::check_supported;
use super::private::{Mirror, Original};
use super::shared::SharedFiles;
use crate::container::{Container, PidNamespace, Process, SourceSpec};
use crate::error::{Error, Result, Unsupported, require};
use crate::mappings::{Backing, Listing};
use crate::paths::Resolver;
use crate::timers::Clocks;
use crate::tree::{self, Origin, Tree};
use crate::update::Update;
use crate::{INIT, Id};

pub(super) struct Follower {
    pub(super) spec: Arc<SourceSpec>,
    pub(super) namespace: PidNamespace,
    /// The processes at the last scan.
    pub(super) originals: BTreeMap<Id, Original>,
    /// The processes that the target has.
    mirrors: BTreeMap<Id, Mirror>,
    pub(super) shared: SharedFiles,
}

/// The exact scan of a frozen container.
pub(super) struct ContainerScan {
    pub(super) container: Container,
    pub(super) listings: BTreeMap<Id, Listing>,
    pub(super) resolver: Resolver,
}

impl Follower {
    /// Prepares to follow a running container. Fails for most containers that the freeze would find
    /// [`Unsupported`]. The check has no effect on the container.
    pub(super) fn new(spec: SourceSpec) -> Result<Self> {
        let follower = Self {
            namespace: PidNamespace::of(spec.container.init)?,
            spec: Arc::new(spec),
            originals: BTreeMap::new(),
            mirrors: [(INIT, Mirror::blank_init())].into(),
            shared: SharedFiles::default(),
        };

        follower.refuse_if_clearly_unsupported()?;
        Ok(follower)
    }

    /// Fails if the running container clearly uses something that pre-restore doesn't support.
    ///
    /// A container that changes while it is read can fail the check for any reason, but hardly for
    /// the same one each time. So only a reason that every attempt gives counts.
    fn refuse_if_clearly_unsupported(&self) -> Result<()> {
        /// Enough to tell a lasting reason from chance, and each attempt reads the whole container.
        const ATTEMPTS: usize = 3;

        let mut reasons = Vec::new();
        for _ in 0..ATTEMPTS {
            match check_supported(&self.running_container()?, &self.spec) {
                Ok(()) => return Ok(()),
                Err(Error::Unsupported(reason)) if reason != Unsupported::Unsettled => {
                    reasons.push(reason);
                }
                // This node's kernel lacks a feature, which another attempt wouldn't change.
                Err(Error::Os(cause)) if cause.kind() == ErrorKind::Unsupported => {
                    return Err(cause.into());
                }
                // The check was inconclusive, for example because a process was exiting
                // (`Unsettled`). The check during the freeze will decide.
                Err(error) => {
                    tracing::debug!(%error, "the early check for pre-restore was inconclusive");
                    return Ok(());
                }
            }
        }

        reasons.dedup();
        match &reasons[..] {
            [only_reason] => Err(only_reason.clone().into()),
            _ => Ok(()),
        }
    }

    /// Scans the running container. Returns an upper bound for the bytes of memory that the next
    /// round sends.
    pub(super) fn scan(&mut self) -> Result<u64> {
        let is_first_scan = self.originals.is_empty();
        let container = self.running_container()?;
        let resolver = Resolver::new(&self.spec);

        for (process, mut original) in self.take_originals(&container) {
            // A process that can't be scanned is most likely exiting.
            if original.scan(process, &resolver).is_ok() {
                self.originals.insert(process.id, original);
            }
        }
        // Direct I/O that began before the tracking did can still write to pages without marking
        // them dirty, so wait for it to end before any page is sent.
        if is_first_scan {
            WriteTracker::wait_for_direct_reads(
                self.originals.values_mut().map(|original| &mut original.tracker),
            );
        }

        self.add_zombie_leaders(&container);
        self.shared.track_files_seen_by(&resolver);
        self.shared.find_changed_pages(&self.originals);

        let private_bytes =
            self.originals.iter().map(|(id, original)| original.unsent_bytes(self.mirrors.get(id)));
        Ok(private_bytes.sum::<u64>() + self.shared.unsent_bytes())
    }

    /// Scans the frozen container. If it is thawed again, the rounds can go on.
    #[instrument(level = "debug", skip_all)]
    pub(super) fn scan_frozen(&mut self) -> Result<ContainerScan> {
        let processes = map_in_parallel(self.spec.container.freezer.pids()?, |pid| {
            Process::read(pid, self.namespace)
        });
        let container = processes.into_iter().collect::<Result<Container>>()?;
        let resolver = Resolver::new(&self.spec);

        let scanned =
            map_in_parallel(self.take_originals(&container), |(process, mut original)| {
                (process.id, original.scan_frozen(process, &resolver), original)
            });
        // `take_originals` has emptied `self.originals`. Put every process back before returning
        // any error, so that none loses its dirty tracking.
        let mut listings = Vec::new();
        for (id, listing, original) in scanned {
            self.originals.insert(id, original);
            listings.push(listing.map(|listing| (id, listing)));
        }
        self.add_zombie_leaders(&container);
        self.shared.track_files_seen_by(&resolver);

        Ok(ContainerScan {
            container,
            listings: listings.into_iter().collect::<Result<_>>()?,
            resolver,
        })
    }

    /// Brings the copy up to the last scan, or as far as the sink allows.
    pub(super) fn send(&mut self, sink: &mut dyn Sink) -> Result<()> {
        sink.update(&Update::Clocks(Clocks::of(self.spec.container.init)?))?;
        self.send_processes(sink)?;
        self.shared.send_pages(sink)
    }

    /// Brings the copy up to [`Self::scan_frozen`], completely.
    #[instrument(level = "debug", skip_all)]
    pub(super) fn send_frozen(&mut self, sink: &mut dyn Sink) -> Result<()> {
        self.send_processes(sink)?;
        self.shared.compare_frozen()?;
        self.shared.send_pages(sink)?;

        let is_complete = self.originals.keys().eq(self.mirrors.keys())
            && self.originals.values().all(Original::is_sent)
            && self.shared.unsent_bytes() == 0;
        require(
            is_complete,
            io::Error::other("failed to read all of the frozen container's memory"),
        )
    }

    /// Returns the size of the container's memory at the last scan.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.originals.values().map(|original| original.present.bytes()).sum::<u64>()
            + self.shared.bytes()
    }

    /// Brings the copy's processes and their private memory up to the last scan, as far as the sink
    /// allows. Also creates and removes shared memory, but doesn't send its pages.
    fn send_processes(&mut self, sink: &mut dyn Sink) -> Result<()> {
        let parents_first = tree::creation_order(
            &self.originals.iter().map(|(id, original)| (*id, &original.layout.node)).collect(),
        );
        self.send_exits(&parents_first, sink)?;
        self.shared.send_layouts(sink)?;

        // A parent gets its pages first, so that a new child shares those that they have in common.
        for id in parents_first {
            let Some(original) = self.originals.get_mut(&id) else { continue };
            // A mirror records what the copy of a process has. A new process has none yet.
            let mut mirror = match self.mirrors.remove(&id) {
                Some(mirror) => mirror,
                // The round is over, so new processes wait for the next one.
                None if sink.allowance() == 0 => break,
                None => {
                    // The target will fork the new process from a template, which is its parent or
                    // a sibling. It starts with that one's memory.
                    let node = &original.layout.node;
                    let template = Origin::of(id, node, &tree_of(&self.mirrors)).template(node);
                    self.mirrors[&template].fork(original)
                }
            };

            // The mirror is put back even if sending fails.
            let sent = original.send(id, &mut mirror, sink);
            self.mirrors.insert(id, mirror);
            sent?;
        }

        let is_mapped_by_copy = |inode| {
            let mut mappings = self.mirrors.values().flat_map(|mirror| &mirror.layout.mappings);
            mappings.any(|mapping| mapping.backing == Backing::SharedMemory { inode })
        };
        self.shared.send_removals(is_mapped_by_copy, sink)
    }

    /// Ends the processes and threads of the copy that the original no longer has in the same place
    /// in its tree. `order` lists the processes that the copy should have, parents first.
    fn send_exits(&mut self, order: &[Id], sink: &mut dyn Sink) -> Result<()> {
        // The order starts at init, so it is empty only if the scan has missed init. Such a scan
        // says nothing about which processes have exited, so end none.
        if order.is_empty() {
            return Ok(());
        }

        let copy_tree = tree_of(&self.mirrors);
        let original_tree: Tree<'_> =
            order.iter().map(|id| (*id, &self.originals[id].layout.node)).collect();
        let exits = tree::plan_exits(&copy_tree, &original_tree);

        for (process, thread) in &exits {
            // The exit of a main thread stands for that of its process.
            if process == thread {
                self.mirrors.remove(process);
            } else if let Some(mirror) = self.mirrors.get_mut(process) {
                mirror.layout.node.threads.remove(thread);
            }
        }
        if !exits.is_empty() {
            sink.update(&Update::Exits(exits))?;
        }
        Ok(())
    }

    /// Returns at most one process per address space, because a scan of one would reset the dirty
    /// pages of the others. After vfork(2), that is the parent.
    fn running_container(&self) -> Result<Container> {
        let mut by_memory = BTreeMap::<u64, Vec<Process>>::new();
        for pid in self.spec.container.freezer.pids()? {
            if let Ok(process) = Process::read(pid, self.namespace) {
                by_memory.entry(process.task().get("mm")?).or_default().push(process);
            }
        }

        let owners = by_memory.into_values().filter_map(|sharing| {
            let ids: Vec<_> = sharing.iter().map(|process| process.id).collect();
            sharing.into_iter().find(|process| !ids.contains(&process.parent))
        });
        Ok(owners.collect())
    }

    /// Adds the zombies that lead a session of living processes to `originals`. The copy must
    /// create such a leader before its session's members, which would hold its ID. So the leader's
    /// copy lives until the freeze, without memory.
    fn add_zombie_leaders(&mut self, container: &Container) {
        for leader in container.zombie_leaders(self.namespace) {
            self.originals.insert(leader.id, Original::new(&leader, self.spec.tracking));
        }
    }

    /// Empties `originals`, and pairs each process with its [`Original`], or with a new one.
    fn take_originals<'a>(&mut self, container: &'a Container) -> Vec<(&'a Process, Original)> {
        let mut known = std::mem::take(&mut self.originals);

        let mut pairs = Vec::new();
        for (id, process) in &container.0 {
            let same = known.remove(id).filter(|original| original.pid() == process.pid);
            pairs.push((
                process,
                same.unwrap_or_else(|| Original::new(process, self.spec.tracking)),
            ));
        }
        pairs
    }
}

fn tree_of(mirrors: &BTreeMap<Id, Mirror>) -> Tree<'_> {
    mirrors.iter().map(|(id, mirror)| (*id, &mirror.layout.node)).collect()
}
