//! Profiles CRIU from its log, by finding the longest gaps between timestamped lines.

use std::fmt;

/// The line that CRIU logs when it sends an RPC notification to its caller and waits for the response.
const RPC_LINE: &str = "RPC";

/// The interval between two consecutive log lines.
#[derive(Debug, Clone, PartialEq)]
pub struct LogGap {
    /// Start of the gap, in milliseconds since CRIU received its request.
    pub at_ms: f64,
    /// Length of the gap, in milliseconds.
    pub took_ms: f64,
    /// The log line before the gap.
    pub after: String,
    /// The log line after the gap.
    pub until: String,
}

impl fmt::Display for LogGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let after = if self.after == RPC_LINE { "CRIU waits for Dray" } else { &self.after };
        write!(f, "{:>7.1} ms at {:>7.1}: {after} ... {}", self.took_ms, self.at_ms, self.until)
    }
}

/// Returns the gaps between a log's timestamped lines, longest first. Only verbose logs have timestamps.
#[must_use]
pub fn gaps(log: &str) -> Vec<LogGap> {
    let lines: Vec<(f64, &str)> = log.lines().filter_map(parse_line).collect();
    let mut gaps: Vec<LogGap> = lines.windows(2).map(|pair| gap(pair[0], pair[1])).collect();
    gaps.sort_by(|one, other| other.took_ms.total_cmp(&one.took_ms));
    gaps
}

fn gap((at_ms, after): (f64, &str), (end_ms, until): (f64, &str)) -> LogGap {
    LogGap { at_ms, took_ms: end_ms - at_ms, after: after.to_owned(), until: until.to_owned() }
}

/// Parses a line such as `(00.012345)     12: text` into milliseconds and text.
fn parse_line(line: &str) -> Option<(f64, &str)> {
    let (seconds, text) = line.strip_prefix('(')?.split_once(')')?;
    Some((seconds.parse::<f64>().ok()? * 1e3, text.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_sort_longest_first_and_skip_untimed_lines() {
        let log = "(00.001000) a\nno time\n(00.002000)     12: b\n(01.002000) RPC\n(01.002100) c\n(00.x) d\n";
        let formatted: Vec<String> = gaps(log).iter().map(ToString::to_string).collect();
        let expected = [
            " 1000.0 ms at     2.0: 12: b ... RPC",
            "    1.0 ms at     1.0: a ... 12: b",
            "    0.1 ms at  1002.0: CRIU waits for Dray ... c",
        ];
        assert_eq!(formatted, expected);
        assert_eq!(gaps("Warn  (criu/x.c:1): no time"), []);
    }
}
