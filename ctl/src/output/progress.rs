//! Shows progress while a command waits, on standard error. On a terminal the line is
//! drawn again and again; elsewhere each change is a line of its own.

use super::Out;
use super::migration::{going, is_lent};
use super::text::{bytes, setting, span};
use super::word;
use dray_proto::v1::{Migration, MigrationPhase};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use std::collections::BTreeMap;
use std::time::Duration;

/// How often a spinner turns.
const TICK: Duration = Duration::from_millis(80);

fn style(template: &str) -> ProgressStyle {
    // A malformed template would be our mistake; the default still works.
    ProgressStyle::with_template(template)
        .unwrap_or_else(|_| ProgressStyle::default_bar())
        .tick_strings(&["⠋", "⠙", "⠹", "⠸", "⠼", "⠴", "⠦", "⠧", "⠇", "⠏", "✓"])
}

/// A line that says what the command waits for.
pub(crate) struct Waiting {
    bar: Option<ProgressBar>,
    said: String,
}

impl Waiting {
    /// Shows a new line.
    pub(crate) fn new(out: &Out) -> Waiting {
        let bar = out.is_live().then(|| {
            let bar = ProgressBar::new_spinner().with_style(style("{spinner} {wide_msg}"));
            bar.enable_steady_tick(TICK);
            bar
        });
        Waiting { bar, said: String::new() }
    }

    /// Shows a new line below these lines.
    pub(crate) fn within(lines: &MultiProgress) -> Waiting {
        let bar = lines.add(ProgressBar::new_spinner().with_style(style("{spinner} {wide_msg}")));
        bar.enable_steady_tick(TICK);
        Waiting { bar: Some(bar), said: String::new() }
    }

    /// Changes the text of the line.
    pub(crate) fn say(&mut self, out: &mut Out, text: String) {
        if text == self.said {
            return;
        }
        out.awaited.clone_from(&text);
        match &self.bar {
            Some(bar) => bar.set_message(text.clone()),
            None => out.note(&text),
        }
        self.said = text;
    }

    /// Changes the text of the line. Without a terminal only the first text is printed.
    pub(crate) fn say_quietly(&mut self, out: &mut Out, text: String) {
        if self.bar.is_some() || self.said.is_empty() { self.say(out, text) } else { out.awaited = text }
    }

    /// Prints a text above the line. The text stays when the line changes.
    pub(crate) fn keep(&mut self, out: &mut Out, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| out.note(text)),
            None => out.note(text),
        }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Shows how much of a file was sent.
pub(crate) struct Sending {
    bar: Option<ProgressBar>,
}

impl Sending {
    /// Shows that 0 of `total` bytes were sent.
    pub(crate) fn new(out: &Out, total: u64) -> Sending {
        let template = "{spinner} {bar:30} {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {msg}";
        let bar = out.is_live().then(|| {
            let bar = ProgressBar::new(total).with_style(style(template));
            bar.enable_steady_tick(TICK);
            bar
        });
        Sending { bar }
    }

    /// A function to call with the number of bytes that were sent so far.
    pub(crate) fn counter(&self) -> impl Fn(u64) + Send + Sync + 'static {
        let bar = self.bar.clone();
        move |sent| {
            if let Some(bar) = &bar {
                bar.set_position(sent);
                if Some(sent) == bar.length() {
                    bar.set_message("unpacking");
                }
            }
        }
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Shows how much was received of a file whose size isn't known.
pub(crate) struct Receiving {
    bar: Option<ProgressBar>,
}

impl Receiving {
    /// Shows that 0 bytes were received.
    pub(crate) fn new(out: &Out) -> Receiving {
        let bar = out.is_live().then(|| {
            let bar = ProgressBar::new_spinner();
            let bar = bar.with_style(style("{spinner} {binary_bytes} {binary_bytes_per_sec}"));
            bar.enable_steady_tick(TICK);
            bar
        });
        Receiving { bar }
    }

    /// Shows how many bytes were received so far.
    pub(crate) fn say(&self, received: u64) {
        if let Some(bar) = &self.bar {
            bar.set_position(received);
        }
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Shows the phases of migrations.
pub(crate) struct Phases {
    /// The lines on the terminal; `None` if standard error isn't one.
    lines: Option<MultiProgress>,
    followed: BTreeMap<String, Followed>,
    /// Whether there are several migrations, so that each line must name its own.
    several: bool,
}

/// What was shown of a migration.
#[derive(Default)]
struct Followed {
    doing: Option<Waiting>,
    /// How many phases were printed.
    said: usize,
    round: u32,
}

impl Phases {
    /// Shows nothing yet. `several`: whether there will be more than one migration.
    pub(crate) fn new(out: &Out, several: bool) -> Phases {
        let lines = out.is_live().then(MultiProgress::new);
        Phases { lines, followed: BTreeMap::new(), several }
    }

    /// Prints the phases that a migration has entered since the last call, and its progress. Without a terminal, several
    /// migrations print nothing: each gets one line in the end.
    pub(crate) fn update(&mut self, out: &mut Out, migration: &Migration) {
        let followed = self.followed.entry(migration.name.clone()).or_default();
        let about =
            if self.several { format!("{} {} ", migration.name, migration.task) } else { String::new() };
        if self.several && self.lines.is_none() {
            if let Some(text) = doing(migration) {
                out.awaited = format!("{about}{text}");
            }
            return;
        }
        if followed.doing.is_none() {
            followed.doing = self.lines.as_ref().map(Waiting::within);
        }
        for i in followed.said..migration.history.len() {
            let line = entered(migration, i);
            match &mut followed.doing {
                None => out.note(format_args!("{}: {line}", migration.task)),
                Some(doing) => {
                    let went_well = migration.history[i].phase() != MigrationPhase::Aborted;
                    let mark = out.mark(went_well);
                    doing.keep(out, &format!("{mark} {about}{line}"));
                }
            }
        }
        followed.said = followed.said.max(migration.history.len());
        followed.say(out, migration, &about);
    }
}

impl Followed {
    /// Shows what happens now. Without a terminal, prints it once for each round.
    fn say(&mut self, out: &mut Out, migration: &Migration, about: &str) {
        let round = migration.progress.map_or(0, |progress| progress.round);
        let doing = doing(migration);
        out.awaited = doing.as_ref().map_or_else(String::new, |text| format!("{about}{text}"));
        match (&mut self.doing, doing) {
            (Some(waiting), Some(text)) => waiting.say(out, format!("{about}{text}")),
            (Some(_), None) => self.doing = None,
            (None, Some(text)) if round > self.round && migration.phase() == MigrationPhase::PreCopy => {
                out.note(format_args!("{}: {text}", migration.task))
            }
            (None, Some(_) | None) => {}
        }
        self.round = self.round.max(round);
    }
}

/// The name of a phase, and the time since the phase before it.
fn entered(migration: &Migration, i: usize) -> String {
    let time = &migration.history[i];
    let phase = word::migration_phase(time.phase());
    match i.checked_sub(1).and_then(|i| migration.history.get(i)) {
        Some(before) => format!("{phase:<10} {:>9}", span(time.at_ms.saturating_sub(before.at_ms))),
        None => phase.to_owned(),
    }
}

/// What happens in a migration after it has entered its present phase; `None` if it is over.
pub(crate) fn doing(migration: &Migration) -> Option<String> {
    let Migration { source, target, .. } = migration;
    Some(match migration.phase() {
        MigrationPhase::Unspecified => return None,
        MigrationPhase::Requested => "waiting for its turn".to_owned(),
        MigrationPhase::Reserved => format!("{target} prepares the container"),
        MigrationPhase::Prepared => format!("{source} checks the task and connects to {target}"),
        MigrationPhase::PreCopy => copying(migration),
        MigrationPhase::Converged if migration.group.is_empty() => format!("{source} freezes the task"),
        MigrationPhase::Converged => format!("waiting for the other tasks of {}", migration.group),
        MigrationPhase::Restored => format!("{target} holds the restored task"),
        MigrationPhase::Frozen => {
            format!("the task is frozen; the rest of it is copied from {source} to {target}")
        }
        MigrationPhase::Committed => format!("{target} lets the task run on"),
        MigrationPhase::Resumed if is_lent(migration) => {
            let left = migration.progress.map_or(0, |progress| progress.remaining_bytes);
            let how_much = if left > 0 { bytes(left) } else { "some of its memory".into() };
            format!("the task runs on {target}; {how_much} still on {source}")
        }
        MigrationPhase::Resumed | MigrationPhase::Filled => {
            format!("the task runs on {target}; {source} cleans up")
        }
        MigrationPhase::Cleaned | MigrationPhase::Aborted => return None,
    })
}

fn copying(migration: &Migration) -> String {
    let Migration { source, target, .. } = migration;
    match &migration.progress {
        None => format!("copying memory from {source} to {target} while the task runs"),
        Some(progress) => {
            let budget = migration.terms.unwrap_or_default().downtime_budget_ms;
            format!("{} (budget {})", going(progress), setting(budget))
        }
    }
}
