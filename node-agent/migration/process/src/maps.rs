//! Parses the lines of `/proc/PID/maps`, which also head the entries of `smaps` (proc_pid_maps(5)).

use std::path::PathBuf;

use crate::ranges::Span;

/// Returns the link to the file that a process has mapped at `span` (proc_pid_map_files(5)).
pub fn map_files_path(pid: i32, span: Span) -> PathBuf {
    format!("/proc/{pid}/map_files/{:x}-{:x}", span.start, span.end).into()
}

/// One memory mapping, such as `55d0-55d2 r-xp 00002000 00:2f 417 /bin/sh`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapsLine<'a> {
    pub span: Span,
    pub permissions: &'a str,
    /// Byte offset into the mapped file.
    pub offset: u64,
    pub device: &'a str,
    pub inode: &'a str,
    /// The pathname column, which may contain spaces.
    pub name: &'a str,
}

impl<'a> MapsLine<'a> {
    /// Returns `None` for other lines, such as the statistics in `smaps`.
    pub fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.splitn(6, ' ');
        let hex = |digits| u64::from_str_radix(digits, 16).ok();
        let (start, end) = fields.next()?.split_once('-')?;
        Some(Self {
            span: Span { start: hex(start)?, end: hex(end)? },
            permissions: fields.next()?,
            offset: hex(fields.next()?)?,
            device: fields.next()?,
            inode: fields.next()?,
            name: fields.next().unwrap_or_default().trim_start(),
        })
    }

    /// Whether a file backs the mapping. That includes the hidden files of shared memory.
    pub fn has_file(&self) -> bool {
        self.device != "00:00"
    }
}
