//! The sending side of a directory tree transfer. The first round sends everything, and later rounds send
//! only changes.
//!
//! ```text
//! open -> live round, ... -> (the container is frozen) -> frozen round(s) -> dropped
//! ```
//!
//! While the container runs, the tree changes during a round. That is no error: vanished files are skipped,
//! shrunken files are sent partially, torn reads are sent as they are, and the next round detects all of
//! these as changed. This relies on changes updating a file's timestamps. In three cases a file is
//! *unsettled*, and is reread regardless of its timestamps:
//! - it changed within [`MARGIN_SECONDS`] before the round started: a clock tick may be 10 ms, and a write
//!   sets the timestamps before it copies its data;
//! - it is mapped with `MAP_SHARED` (see [`super::mapped`]);
//! - it was sent only partially.
//!
//! In a frozen round, any concurrent change is an error. Afterwards only CRIU is expected to change the tree:
//! it creates links to deleted files that are still open (`link_remap`), which updates timestamps as usual.

use crate::error::SendError;
use std::collections::HashMap;
use std::io;
use std::io::Write;
use std::path::Path;

use nix::time::{ClockId, clock_gettime};

use crate::frame::FrameWriter;
use crate::mapped::Mapped;
use crate::record::{End, FORMAT, Record, Start};
use crate::root::Root;
use crate::round::Round;
use crate::scan::{Plan, Scan, Stamp, Suspect};
use crate::tree::{Load, NodeId, Tree};
use crate::{Pending, Reading, Summary};

/// How long after a change a file's timestamps become reliable for change detection.
const MARGIN_SECONDS: i64 = 1;

/// Whether the container can still write to a tree during a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// The container is running and may write.
    Live,
    /// The container is frozen for good. If it is thawed, start a new transfer.
    Frozen,
}

/// Sends a directory tree in incremental rounds. Tracking the target's state takes about 300 bytes per file,
/// plus 0.1% of the content size.
#[derive(Debug)]
pub struct Source {
    root: Root,
    tree: Tree,
    stamps: HashMap<NodeId, Stamp>,
    /// Number of scans so far.
    looks: u32,
    /// Number of completed rounds.
    rounds: u32,
    state: State,
    reading: Reading,
    spent: bool,
}

impl Source {
    /// Opens the directory tree at `path` for a new transfer.
    pub fn open(path: &Path) -> Result<Self, SendError> {
        let failed = |cause| SendError::Read { what: "open", path: path.to_owned(), cause };
        Root::open(path).map_err(failed).map(Self::of)
    }

    /// Opens the tmpfs mounted at `path` in a container for a new transfer. `container` is the container's
    /// root as seen from the host (`/proc/PID/root`), and is untrusted.
    pub fn open_tmpfs(container: &Path, path: &Path) -> Result<Self, SendError> {
        let failed = |cause| SendError::Read { what: "open", path: path.to_owned(), cause };
        let root = Root::mounted(container, path).map_err(failed)?;
        root.map(Self::of).ok_or_else(|| SendError::NotMounted { path: path.to_owned() })
    }

    fn of(root: Root) -> Self {
        Self {
            root,
            tree: Tree::default(),
            stamps: HashMap::new(),
            looks: 0,
            rounds: 0,
            state: State::Live,
            reading: Reading::default(),
            spent: false,
        }
    }

    /// Sends one round to `out`. `tasks` are the host PIDs of the processes that may have mapped files of the
    /// tree.
    ///
    /// # Errors
    /// Fails if the tree can't be read or transferred, if writing to `out` fails, or if the tree changes
    /// during a frozen round. The sender is unusable afterwards.
    pub fn send(&mut self, out: impl Write, state: State, tasks: &[i32]) -> Result<Summary, SendError> {
        self.round(out, state, tasks, &|| true)
    }

    /// Sends a live round like [`Source::send`], but stops once `goes_on` returns false, possibly in the
    /// middle of a large file. The remainder is deferred to the next round.
    pub fn send_while(
        &mut self,
        out: impl Write,
        tasks: &[i32],
        goes_on: &dyn Fn() -> bool,
    ) -> Result<Summary, SendError> {
        self.round(out, State::Live, tasks, goes_on)
    }

    fn round(
        &mut self,
        out: impl Write,
        state: State,
        tasks: &[i32],
        goes_on: &dyn Fn() -> bool,
    ) -> Result<Summary, SendError> {
        if std::mem::replace(&mut self.spent, true) {
            return Err(SendError::Spent);
        }
        let settled_before = (now()? - MARGIN_SECONDS, 0);
        // List the mappings before any stat, so that writes through later mappings show in the timestamps.
        let mapped = Mapped::by(tasks, self.root.device).map_err(SendError::Mapped)?;
        let plan = self.scan(state, &mapped)?;
        let mut out = FrameWriter::new(out);
        let start = Start { format: FORMAT, round: self.rounds };
        out.record(&Record::Start(start))?;
        let mut round = Round {
            root: &self.root,
            tree: &mut self.tree,
            stamps: &mut self.stamps,
            number: self.rounds,
            live: state == State::Live,
            settled_before,
            mapped: &mapped,
            leaders: plan.leaders,
            out,
            parent: None,
            buffer: Vec::new(),
            summary: Summary::default(),
            reading: &mut self.reading,
            goes_on,
        };
        for path in plan.remove.into_iter().rev() {
            round.remove(path)?;
        }
        // Consume the plan, so that each path is freed once it is sent.
        plan.send.into_iter().try_for_each(|path| round.send(&path))?;
        let Round { mut out, summary, .. } = round;
        out.record(&Record::End(End { digest: self.tree.digest() }))?;
        let stream_bytes = out.finish()?;
        self.rounds += 1;
        self.state = state;
        self.spent = false;
        Ok(Summary { stream_bytes, ..summary })
    }

    /// Computes content checksums of the whole tree, which must not be modified meanwhile. `prefix` is
    /// prepended to each path.
    pub fn checksums(&self, prefix: &str) -> io::Result<checkpoint_process::checksums::Checksums> {
        super::checksums::of_tree(&self.root, prefix)
    }

    /// Returns the read statistics accumulated over all rounds.
    #[must_use]
    pub fn reading(&self) -> Reading {
        self.reading
    }

    /// Estimates what a round would send now, from metadata only.
    pub fn pending(&mut self) -> Result<Pending, SendError> {
        let plan = self.scan(State::Live, &Mapped::default())?;
        let entries = (plan.send.len() + plan.remove.len()) as u64;
        Ok(Pending { entries, read_bytes: plan.read_bytes, send_bytes: plan.send_bytes })
    }

    fn scan(&mut self, state: State, mapped: &Mapped) -> Result<Plan, SendError> {
        let suspect = match (self.state, state) {
            // The container hasn't run since the last round.
            (State::Frozen, State::Frozen) => Suspect::Nothing,
            (State::Live, _) | (State::Frozen, State::Live) if self.root.tmpfs => Suspect::Files,
            (State::Live, _) | (State::Frozen, State::Live) => Suspect::Unsettled,
        };
        self.looks += 1;
        let (root, tree, stamps) = (&self.root, &mut self.tree, &self.stamps);
        let live = state == State::Live;
        let (when, plan, seen) = (self.looks, Plan::default(), Load::default());
        Scan { root, tree, stamps, suspect, mapped, live, when, plan, seen }.run()
    }
}

/// Returns the current time in seconds, from the coarse clock that the kernel uses for file timestamps.
fn now() -> Result<i64, SendError> {
    Ok(clock_gettime(ClockId::CLOCK_REALTIME_COARSE).map_err(SendError::Clock)?.tv_sec())
}
