//! Shows the progress of image pulls and pushes.

use std::time::{Duration, Instant};

use dray_proto::v1::ImageProgress;

use super::Printer;
use super::escape::{printable, printable_except};
use super::progress::Spinner;
use super::text::bytes;

/// Minimum time between two progress lines if stderr isn't a terminal. Shows that the command is
/// alive, without flooding a CI log.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);

/// A progress line. The `what` of its methods, such as "pulling redis:7", prefixes each message.
pub(crate) struct ProgressLine {
    spinner: Spinner,
    next_line: Instant,
}

impl ProgressLine {
    pub(crate) fn new(out: &Printer) -> ProgressLine {
        ProgressLine { spinner: Spinner::new(out), next_line: Instant::now() }
    }

    pub(crate) fn note(&mut self, what: &str, note: &str, out: &mut Printer) {
        self.spinner.print_above(out, &format!("{what}: {}", printable(note)));
    }

    /// Shows that the command is waiting for something else than an image.
    pub(crate) fn show(&mut self, text: &str, out: &mut Printer) {
        self.spinner.set_message(out, printable_except(text, "\n"));
    }

    pub(crate) fn update(&mut self, what: &str, progress: ImageProgress, out: &mut Printer) {
        let ImageProgress { done_bytes, total_bytes } = progress;
        if total_bytes == 0 {
            self.spinner.set_message(out, format!("{what}: contacting the registry"));
        } else if out.is_live() || done_bytes == total_bytes || Instant::now() >= self.next_line {
            self.spinner.set_message(
                out,
                format!("{what}: {} of {}", bytes(done_bytes), bytes(total_bytes)),
            );
            self.next_line = Instant::now() + PROGRESS_LINE_INTERVAL;
        }
    }
}
