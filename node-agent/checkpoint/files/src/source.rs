//! Source: a directory tree goes out in rounds, the first with everything, each later one with what has changed.
//!
//! ```text
//! open -> live round, ... -> (the container is frozen) -> frozen round(s) -> dropped
//! ```
//!
//! While the container runs, the tree changes under the reader. Nothing fails for that: what vanishes is left out, what
//! becomes shorter is cut, what is torn is torn at the target as well, and all of it looks changed in the next round.
//! That works because a change shows in a file's times, with three exceptions, in which a file is *not settled* and
//! read again whatever its times say:
//! - it changed no longer than [`MARGIN_SECONDS`] before the round began: a clock's tick may be 10 ms, and a write
//!   takes its time before it copies its data;
//! - it is mapped shared, see [`super::mapped`];
//! - it was cut.
//!
//! A frozen round is strict: what changes is an error then. After it nothing is taken to change any more, but by CRIU,
//! which makes names for deleted files that are still open (`link_remap`) and doesn't hide that.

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

/// How long after its change a file's times can be relied on.
const MARGIN_SECONDS: i64 = 1;

/// Whether a container can write to a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// It can.
    Live,
    /// It can't, and never will again: after a thaw begin anew.
    Frozen,
}

/// A tree that is sent in rounds. It remembers what the target has, with about 300 bytes for each file and another
/// thousandth of the files' content.
#[derive(Debug)]
pub struct Source {
    root: Root,
    tree: Tree,
    stamps: HashMap<NodeId, Stamp>,
    /// How many looks there have been.
    looks: u32,
    /// How many rounds.
    rounds: u32,
    state: State,
    reading: Reading,
    spent: bool,
}

impl Source {
    /// Opens the tree in a directory. Nothing has been sent of it.
    ///
    /// # Errors
    /// When it can't be opened.
    pub fn open(path: &Path) -> Result<Self, SendError> {
        let failed = |cause| SendError::Read { what: "open", path: path.to_owned(), cause };
        Root::open(path).map_err(failed).map(Self::of)
    }

    /// Opens the tree of the tmpfs that is mounted at `path` of a container. `container` is its root as we see it, which is
    /// as hostile as the container: `/proc/PID/root`.
    ///
    /// # Errors
    /// When there is no such tmpfs.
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

    /// Sends a round. `tasks` are the processes, as numbered here, that may have files of the tree mapped.
    ///
    /// # Errors
    /// When the tree can't be read or carried, or `out` fails; in a frozen round also when the tree changes. The source
    /// is of no use then.
    pub fn send(&mut self, out: impl Write, state: State, tasks: &[i32]) -> Result<Summary, SendError> {
        self.round(out, state, tasks, &|| true)
    }

    /// Sends a live round as [`Source::send`] does, but only as long as `goes_on` says so. What is left out is left to
    /// the next round; also a large file may be cut.
    ///
    /// # Errors
    /// As those of [`Source::send`].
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
        // Before any file is looked at, so that what is mapped later shows in its times.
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
        // Each path is given up as it is sent.
        plan.send.into_iter().try_for_each(|path| round.send(&path))?;
        let Round { mut out, summary, .. } = round;
        out.record(&Record::End(End { digest: self.tree.digest() }))?;
        let stream_bytes = out.finish()?;
        self.rounds += 1;
        self.state = state;
        self.spent = false;
        Ok(Summary { stream_bytes, ..summary })
    }

    /// Reads the whole tree, which nobody may write to. `prefix` is put before each path.
    ///
    /// # Errors
    /// When a file can't be read.
    pub fn checksums(&self, prefix: &str) -> io::Result<checkpoint_process::checksums::Checksums> {
        super::checksums::of_tree(&self.root, prefix)
    }

    /// What all rounds together have read so far.
    #[must_use]
    pub fn reading(&self) -> Reading {
        self.reading
    }

    /// What a round would send now; found by looking only, without reading files.
    ///
    /// # Errors
    /// When the tree can't be looked at.
    pub fn pending(&mut self) -> Result<Pending, SendError> {
        let plan = self.scan(State::Live, &Mapped::default())?;
        let entries = (plan.send.len() + plan.remove.len()) as u64;
        Ok(Pending { entries, read_bytes: plan.read_bytes, send_bytes: plan.send_bytes })
    }

    fn scan(&mut self, state: State, mapped: &Mapped) -> Result<Plan, SendError> {
        let suspect = match (self.state, state) {
            // Nothing has run in between.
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

/// The time by which the kernel stamps files, in seconds.
fn now() -> Result<i64, SendError> {
    Ok(clock_gettime(ClockId::CLOCK_REALTIME_COARSE).map_err(SendError::Clock)?.tv_sec())
}
