//! Filters log lines by `--since` and `--tail`. A line split into several entries is selected whole
//! or not at all. Does no I/O.

use std::collections::VecDeque;

use dray_proto::time::WireTime;
use dray_proto::v1::Stream;

use super::files::LogEntry;

/// Maximum number of lines returned for `--tail`. Bounds the agent's memory. Far more than a person
/// reads.
const TAIL_LINES_MAX: u64 = 100_000;

/// Selects container log lines by `--since` and `--tail`. It is fed all entries of a log in order,
/// and numbers the lines in the order in which they start.
#[derive(Default)]
pub(super) struct LogFilter {
    since_ms: u64,
    /// The `--tail` line count. `None` if not requested, or once the end of the log has been
    /// reached.
    tail_lines: Option<u64>,
    /// Buffered log entries that may be among the last `--tail` lines, with their line numbers.
    tail: VecDeque<(u64, LogEntry)>,
    /// The line number that the next log line will get.
    next: u64,
    /// Number of the first log line that `--since` and `--tail` select. Earlier lines are skipped.
    first: u64,
    /// For stdout and stderr, the number of the line that has started but not ended.
    open: [Option<u64>; 2],
}

impl LogFilter {
    pub(super) fn new(since_ms: u64, tail_lines: Option<u64>) -> LogFilter {
        LogFilter {
            since_ms,
            tail_lines: tail_lines.map(|lines| lines.min(TAIL_LINES_MAX)),
            ..LogFilter::default()
        }
    }

    /// Feeds one log entry to the `--since` and `--tail` filter. Returns the entry if it should be
    /// sent to the client now.
    pub(super) fn pass(&mut self, piece: LogEntry) -> Option<LogEntry> {
        let number = self.number(&piece);
        let Some(most) = self.tail_lines else { return (number >= self.first).then_some(piece) };
        self.first = self.first.max(self.next.saturating_sub(most));
        self.tail.push_back((number, piece));
        while self.tail.front().is_some_and(|(number, _)| *number < self.first) {
            self.tail.pop_front();
        }
        None
    }

    /// Returns the log entries buffered for `--tail`, once the end of the log is reached. Lines
    /// that start after this call are no longer filtered.
    pub(super) fn take_tail(&mut self) -> Vec<LogEntry> {
        self.since_ms = 0;
        self.tail_lines = None;
        let tail = std::mem::take(&mut self.tail).into_iter();
        tail.filter(|(number, _)| *number >= self.first).map(|(_, piece)| piece).collect()
    }

    fn number(&mut self, (_, line): &LogEntry) -> u64 {
        let open = &mut self.open[usize::from(line.stream() == Stream::Stderr)];
        let number = open.unwrap_or(self.next);
        *open = (!line.text.ends_with(b"\n")).then_some(number);
        self.next = self.next.max(number + 1);
        if line.at.ms() < self.since_ms {
            self.first = self.first.max(number + 1);
        }
        number
    }
}

#[cfg(test)]
mod tests {
    use dray_proto::time::from_ms;
    use dray_proto::v1::{LogCursor, LogLine};

    use super::*;

    #[test]
    fn split_lines_are_selected_whole() {
        let piece = |(text, at_ms): (&'static str, u64)| {
            let stream = if text == "E\n" { Stream::Stderr } else { Stream::Stdout };
            (
                LogCursor::default(),
                LogLine { at: from_ms(at_ms), stream: stream.into(), text: text.into() },
            )
        };

        for (since_ms, tail, expected) in [
            (0, Some(1), "cd"),
            (0, Some(2), "E\ncd"),
            (0, Some(3), "aE\nb\ncd"),
            (1, None, "E\ncd"),
            (4, None, ""),
        ] {
            let mut selection = LogFilter::new(since_ms, tail);
            let pieces = ["a", "E\n", "b\n", "c", "d"].into_iter().zip(0..).map(piece);
            let mut sent: Vec<_> = pieces.filter_map(|piece| selection.pass(piece)).collect();
            sent.extend(selection.take_tail());
            let text: String =
                sent.iter().map(|(_, line)| String::from_utf8_lossy(&line.text)).collect();
            assert_eq!(text, expected, "{since_ms} {tail:?}");
        }
    }
}
