//! Progress indicators on stderr. On a terminal they are redrawn in place; otherwise each change is
//! printed as a new line.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dray_api::Object as _;
use dray_proto::time::WireTime;
use dray_proto::v1::{Migration, MigrationPhase};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use super::Printer;
use super::enum_name;
use super::escape::printable;
use super::migration::{format_progress, is_in_postcopy};
use super::text::{bytes, manifest_duration, span};

/// Interval between spinner frames. About twelve frames per second, which looks smooth.
const SPINNER_INTERVAL: Duration = Duration::from_millis(80);
/// How often the progress of a long pre-copy round is printed if stderr isn't a terminal. Shows
/// that the command is alive, without flooding a CI log.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);
const SPINNER_TEMPLATE: &str = "{spinner} {wide_msg}";

/// An animated line on the terminal, which is erased when it is dropped.
struct LiveLine(ProgressBar);

impl LiveLine {
    fn start(bar: ProgressBar, template: &str) -> LiveLine {
        // A malformed template is a bug, but the default style still works.
        let style =
            ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        bar.set_style(style.tick_strings(&["⠋", "⠙", "⠹", "⠸", "⠼", "⠴", "⠦", "⠧", "⠇", "⠏", "✓"]));
        bar.enable_steady_tick(SPINNER_INTERVAL);
        LiveLine(bar)
    }
}

impl Drop for LiveLine {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// A spinner with a message that describes what the command is waiting for.
pub(crate) struct Spinner {
    bar: Option<LiveLine>,
    message: String,
}

impl Spinner {
    /// Starts a spinner, which is drawn only if stderr is a terminal.
    pub(crate) fn new(out: &Printer) -> Spinner {
        let bar =
            out.is_live().then(|| LiveLine::start(ProgressBar::new_spinner(), SPINNER_TEMPLATE));
        Spinner { bar, message: String::new() }
    }

    /// Starts a spinner at the bottom of a multi-line progress display.
    pub(crate) fn within(lines: &MultiProgress) -> Spinner {
        let bar = LiveLine::start(lines.add(ProgressBar::new_spinner()), SPINNER_TEMPLATE);
        Spinner { bar: Some(bar), message: String::new() }
    }

    /// Sets the spinner's message. Without a terminal, prints the message if it changed.
    pub(crate) fn set_message(&mut self, out: &mut Printer, text: String) {
        if text == self.message {
            return;
        }

        out.awaited.clone_from(&text);
        match &self.bar {
            Some(LiveLine(bar)) => bar.set_message(text.clone()),
            None => out.note(&text),
        }

        self.message = text;
    }

    /// Sets the spinner's message. Without a terminal, prints only the first message.
    pub(crate) fn set_message_quietly(&mut self, out: &mut Printer, text: String) {
        if self.bar.is_some() || self.message.is_empty() {
            self.set_message(out, text)
        } else {
            out.awaited = text
        }
    }

    /// Prints a permanent line above the spinner.
    pub(crate) fn print_above(&mut self, out: &mut Printer, text: &str) {
        match &self.bar {
            Some(LiveLine(bar)) => bar.suspend(|| out.note(text)),
            None => out.note(text),
        }
    }
}

/// Shows `doing` while `work` runs.
pub(crate) async fn step<T>(out: &mut Printer, doing: String, work: impl Future<Output = T>) -> T {
    let mut spinner = Spinner::new(out);
    spinner.set_message(out, doing);
    work.await
}

/// Counts the bytes of an upload or download, and shows them if stderr is a terminal.
pub(crate) struct TransferProgress {
    bar: Option<LiveLine>,
    pub(crate) bytes: u64,
}

impl TransferProgress {
    /// Starts a byte counter for a transfer of unknown size.
    pub(crate) fn new(out: &Printer) -> TransferProgress {
        let template = "{spinner} {binary_bytes} {binary_bytes_per_sec}";
        let bar = out.is_live().then(|| LiveLine::start(ProgressBar::new_spinner(), template));
        TransferProgress { bar, bytes: 0 }
    }

    pub(crate) fn add(&mut self, chunk: &[u8]) {
        self.bytes += chunk.len() as u64;
        if let Some(LiveLine(bar)) = &self.bar {
            bar.set_position(self.bytes);
        }
    }
}

/// A progress bar for a file upload.
pub(crate) struct UploadProgress(Option<LiveLine>);

impl UploadProgress {
    /// Starts a progress bar for an upload of `total` bytes.
    pub(crate) fn new(out: &Printer, total: u64) -> UploadProgress {
        let template =
            "{spinner} {bar:30} {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {msg}";
        UploadProgress(out.is_live().then(|| LiveLine::start(ProgressBar::new(total), template)))
    }

    /// Returns a callback for each chunk of one attempt to upload the file.
    pub(crate) fn counter(&self) -> impl FnMut(&Bytes) + Send + use<> {
        let bar = self.0.as_ref().map(|line| line.0.clone());
        let mut sent = 0;
        move |chunk| {
            sent += chunk.len() as u64;
            if let Some(bar) = &bar {
                bar.set_position(sent);
                if Some(sent) == bar.length() {
                    bar.set_message("unpacking");
                }
            }
        }
    }
}

/// The migrations that have been reported as waiting for a transient blocker.
#[derive(Default)]
pub(crate) struct ReportedWaits(BTreeSet<String>);

impl ReportedWaits {
    /// Returns a line to print the first time that a migration waits for a transient blocker.
    pub(crate) fn new_line(&mut self, migration: &Migration) -> Option<String> {
        let text = postponement(migration)?;
        self.0.insert(migration.name().into()).then(|| format!("{}: {text}", migration.task))
    }
}

/// Displays the phases and progress of one or more migrations.
pub(crate) struct MigrationDisplay {
    /// The multi-line progress display, or `None` if stderr isn't a terminal.
    terminal: Option<MultiProgress>,
    followed: BTreeMap<String, DisplayState>,
    waits: ReportedWaits,
    /// Whether several migrations are displayed, so that each line must name its migration.
    is_multiple: bool,
}

/// The progress display state of one migration.
#[derive(Default)]
struct DisplayState {
    spinner: Option<Spinner>,
    /// Number of migration phases already printed.
    phases_printed: usize,
    /// The pre-copy round whose progress was printed last, and when.
    printed: Option<(u32, Instant)>,
}

impl MigrationDisplay {
    /// Creates an empty migration progress display. Set `is_multiple` if it will show more than one
    /// migration.
    pub(crate) fn new(out: &Printer, is_multiple: bool) -> MigrationDisplay {
        let terminal = out.is_live().then(MultiProgress::new);
        MigrationDisplay {
            terminal,
            followed: BTreeMap::new(),
            waits: ReportedWaits::default(),
            is_multiple,
        }
    }

    /// Prints the phases that a migration has entered since the last call, and its progress. With
    /// several migrations and no terminal, prints only a wait for a transient blocker; each
    /// migration gets one summary line at the end.
    pub(crate) fn update(&mut self, out: &mut Printer, migration: &Migration) {
        self.show_progress(out, migration);

        // On a terminal, the spinner shows the wait.
        if self.terminal.is_none()
            && let Some(line) = self.waits.new_line(migration)
        {
            out.note(line);
        }
    }

    fn show_progress(&mut self, out: &mut Printer, migration: &Migration) {
        let state = self.followed.entry(migration.name().into()).or_default();
        let prefix = if self.is_multiple {
            format!("{} {} ", migration.name(), migration.task)
        } else {
            String::new()
        };

        // Without a terminal, only record the activity, as what the command is waiting for.
        if self.is_multiple && self.terminal.is_none() {
            if let Some(text) = current_activity(migration) {
                out.awaited = format!("{prefix}{text}");
            }
            return;
        }

        // On a terminal, each migration has a spinner.
        if state.spinner.is_none() {
            state.spinner = self.terminal.as_ref().map(Spinner::within);
        }

        state.print_new_phases(out, migration, &prefix);
        state.show_activity(out, migration, &prefix);
    }
}

impl DisplayState {
    /// Prints a line for each phase that the migration has entered since the last call.
    fn print_new_phases(&mut self, out: &mut Printer, migration: &Migration, prefix: &str) {
        for i in self.phases_printed..migration.history.len() {
            let line = phase_line(migration, i);
            match &mut self.spinner {
                None => out.note(format_args!("{}: {line}", migration.task)),
                Some(spinner) => {
                    let succeeded = migration.history[i].phase() != MigrationPhase::Aborted;
                    let mark = out.mark(succeeded);
                    spinner.print_above(out, &format!("{mark} {prefix}{line}"));
                }
            }
        }
        self.phases_printed = self.phases_printed.max(migration.history.len());
    }

    /// Shows the migration's current activity. Without a terminal, prints only the progress of
    /// pre-copy.
    fn show_activity(&mut self, out: &mut Printer, migration: &Migration, about: &str) {
        let round = migration.progress.as_ref().map_or(0, |progress| progress.round);
        let now = Instant::now();
        let is_due = migration.phase() == MigrationPhase::PreCopy
            && postponement(migration).is_none()
            && self.is_line_due(round, now);

        let doing = current_activity(migration);
        out.awaited = doing.as_ref().map_or_else(String::new, |text| format!("{about}{text}"));
        match (&mut self.spinner, doing) {
            (Some(waiting), Some(text)) => waiting.set_message(out, format!("{about}{text}")),
            (Some(_), None) => self.spinner = None,
            (None, Some(text)) if is_due => {
                out.note(format_args!("{}: {text}", migration.task));
                self.printed = Some((round, now));
            }
            (None, Some(_) | None) => {}
        }
    }

    fn is_line_due(&self, round: u32, now: Instant) -> bool {
        match self.printed {
            Some((printed, at)) => round > printed || now >= at + PROGRESS_LINE_INTERVAL,
            None => round > 0,
        }
    }
}

/// Formats entry `i` of a migration's history: the phase name and the time since the previous
/// phase.
fn phase_line(migration: &Migration, i: usize) -> String {
    let time = &migration.history[i];
    let phase = enum_name::of(time.phase());
    match i.checked_sub(1).and_then(|i| migration.history.get(i)) {
        Some(before) => {
            format!("{phase:<10} after {}", span(time.at.ms().saturating_sub(before.at.ms())))
        }
        None => phase,
    }
}

/// Describes what a migration is doing in its current phase, or returns `None` if it has finished.
pub(crate) fn current_activity(migration: &Migration) -> Option<String> {
    if let Some(text) = postponement(migration) {
        return Some(text);
    }

    let Migration { source, target, .. } = migration;
    Some(match migration.phase() {
        MigrationPhase::Unspecified => return None,
        MigrationPhase::Requested => "waiting in the migration queue".to_owned(),
        MigrationPhase::Reserved => format!("preparing the container on {target}"),
        MigrationPhase::Prepared => {
            format!("inspecting the task on {source} and connecting to {target}")
        }
        MigrationPhase::PreCopy => copying(migration),
        MigrationPhase::Converged if migration.group.is_empty() => {
            format!("freezing the task on {source}")
        }
        MigrationPhase::Converged => {
            format!("waiting for the other tasks in group {}", migration.group)
        }
        MigrationPhase::Restored => format!("task restored on {target}; waiting for the commit"),
        MigrationPhase::Frozen => {
            format!("task frozen; copying the remaining state from {source} to {target}")
        }
        MigrationPhase::Committed => format!("resuming the task on {target}"),
        MigrationPhase::Resumed if is_in_postcopy(migration) => {
            let left = migration.progress.as_ref().map_or(0, |progress| progress.remaining_bytes);
            let how_much = if left > 0 { bytes(left) } else { "some memory".into() };
            format!("task running on {target}; {how_much} still on {source}")
        }
        MigrationPhase::Resumed | MigrationPhase::Filled => {
            format!("task running on {target}; cleaning up on {source}")
        }
        MigrationPhase::Cleaned | MigrationPhase::Aborted => return None,
    })
}

/// Says which transient blockers postpone a migration's freeze, if any.
fn postponement(migration: &Migration) -> Option<String> {
    use MigrationPhase::{Converged, PreCopy, Prepared};

    let blockers = &migration.progress.as_ref()?.waiting_for;
    // The source's last report from before the freeze stays until the commit.
    let is_before_freeze = matches!(migration.phase(), Prepared | PreCopy | Converged);
    (is_before_freeze && !blockers.is_empty())
        .then(|| format!("the freeze is postponed: {}", printable(blockers)))
}

fn copying(migration: &Migration) -> String {
    let Migration { source, target, .. } = migration;
    match &migration.progress {
        None => format!("pre-copying memory from {source} to {target}"),
        Some(progress) => {
            let budget = migration.params.unwrap_or_default().downtime_budget.ms();
            format!("{} (budget {})", format_progress(progress), manifest_duration(budget))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_round_is_printed_repeatedly() {
        let at = Instant::now();
        let state = DisplayState { printed: Some((1, at)), ..DisplayState::default() };

        assert!(!state.is_line_due(1, at));
        assert!(state.is_line_due(2, at));
        assert!(state.is_line_due(1, at + PROGRESS_LINE_INTERVAL));
    }
}
