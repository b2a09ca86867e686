//! Reads the tail of CRIU's log. Errors include it because CRIU's RPC response reports only the
//! first failure.

use std::fmt;
use std::fs;
use std::path::Path;

/// Number of CRIU log lines included in an error. Enough for the cause and the failures that follow
/// from it, and few enough to read.
const TAIL_LINES: usize = 12;

/// Harmless lines that CRIU logs even on success, which are left out of errors: the open file limit
/// cannot be raised without `CAP_SYS_RESOURCE`; the clone flags work on every kernel since 3.8; and
/// where CRIU looks for a parent dump, it finds a file that Dray puts there to pause it
/// (`exclude::gate`).
const HARMLESS_LINES: [&str; 3] = [
    "Can't setup RLIMIT_NOFILE for self",
    "Set CLONE_PARENT | CLONE_NEWPID",
    "Unable to open inventory.img: Not a directory",
];

/// The last lines of a CRIU log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogTail {
    lines: Vec<String>,
}

impl LogTail {
    /// Reads the last lines of the CRIU log at `path`. Never fails, because it runs while another
    /// error is being reported: a read error is returned in place of the lines.
    #[must_use]
    pub fn read(path: &Path) -> Self {
        match fs::read(path) {
            Ok(bytes) => Self::of(&String::from_utf8_lossy(&bytes)),
            Err(cause) => Self {
                lines: vec![format!("(failed to read CRIU log {}: {cause})", path.display())],
            },
        }
    }

    fn of(text: &str) -> Self {
        let is_relevant = |line: &&str| {
            !line.trim().is_empty() && !HARMLESS_LINES.iter().any(|known| line.contains(known))
        };
        let lines: Vec<String> =
            text.lines().filter(is_relevant).map(|line| line.trim_end().to_owned()).collect();
        let start = lines.len().saturating_sub(TAIL_LINES);
        Self { lines: lines[start..].to_vec() }
    }
}

impl fmt::Display for LogTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Listings and events show only the first line of an error, so lead with CRIU's first
        // error, which causes the later ones.
        let cause = self.lines.iter().find(|line| line.contains("Error (")).or(self.lines.last());
        let Some(cause) = cause else { return f.write_str("CRIU log is empty") };
        write!(f, "{cause}\nlast lines of the CRIU log:")?;
        for line in &self.lines {
            write!(f, "\n  {line}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_last_relevant_lines() {
        let noise = "Error (criu/util.c:1534): rlimit: Can't setup RLIMIT_NOFILE \
            for self: Operation not permitted\n\n";
        let many: String = (0..20).map(|n| format!("Error (criu/x.c:{n}): no {n}\n")).collect();
        let tail = LogTail::of(&format!("{noise}{many}")).to_string();
        assert!(tail.contains("no 19") && tail.contains("no 8"), "{tail}");
        assert!(!tail.contains("no 7\n") && !tail.contains("RLIMIT"), "{tail}");
    }

    #[test]
    fn first_line_is_first_error() {
        let tail = LogTail::of(
            "Warn  (a.c:1): odd\nError (b.c:2): no pipes\nError (c.c:3): Dumping FAILED.\n",
        );
        assert_eq!(tail.to_string().lines().next(), Some("Error (b.c:2): no pipes"));
    }

    #[test]
    fn reports_path_of_missing_log() {
        let tail = LogTail::read(Path::new("/nonexistent/dump.log")).to_string();
        assert!(tail.contains("/nonexistent/dump.log"), "{tail}");
    }
}
