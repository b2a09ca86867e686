//! Wipes the memory that a process doesn't want its copies to inherit (`MADV_WIPEONFORK`).
//!
//! Random number generators keep their state or a marker there, and reseed when they find zeros. A
//! checkpoint can be restored many times, so each restore counts as a fork.

use std::io;

use dray_linux::error::{OsContext, OsError};
use dray_process::freezer::{FREEZE_TIMEOUT, Freezer, FreezerError};
use dray_process::inject::{InjectError, InjectionSession, with_container_stopped};
use dray_process::ranges::Span;
use dray_process::traced::{TracedError, wait_untraced};
use dray_process::{bounded, vmas};
use thiserror::Error;

/// Unlike `MADV_DONTNEED`, this also discards locked pages (madvise(2), Linux 5.18).
const DISCARD: u64 = libc::MADV_DONTNEED_LOCKED as u64;

#[derive(Debug, Error)]
pub(super) enum WipeError {
    #[error(transparent)]
    Os(#[from] OsError),
    #[error(transparent)]
    Freezer(#[from] FreezerError),
    #[error("failed to wipe the memory that is marked with MADV_WIPEONFORK")]
    Inject(#[from] InjectError),
    #[error(transparent)]
    Traced(#[from] TracedError),
}

/// Makes the marked memory of a frozen container read as zeros. The container stays frozen.
///
/// The processes discard the pages themselves, which also tells the pager not to fill them.
pub(super) fn wipe_as_in_fork(freezer: &Freezer) -> Result<(), WipeError> {
    let mut marked = Vec::new();
    for pid in freezer.pids()? {
        let smaps = read_smaps(pid).context(format_args!("list the mappings of process {pid}"))?;
        let spans = marked_spans(&smaps);
        if !spans.is_empty() {
            marked.push((pid, spans));
        }
    }
    if marked.is_empty() {
        return Ok(());
    }

    with_container_stopped(freezer, || {
        for (pid, spans) in &marked {
            InjectionSession::while_stopped(*pid, |session| discard(session, spans))?;
        }
        Ok::<(), WipeError>(())
    })?;
    Ok(wait_untraced(freezer, FREEZE_TIMEOUT)?)
}

fn discard(session: &mut InjectionSession, spans: &[Span]) -> Result<(), InjectError> {
    for span in spans {
        session.syscall(libc::SYS_madvise, [span.start, span.bytes(), DISCARD, 0, 0, 0])?;
    }
    Ok(())
}

/// The kernel's own file is slower, because it visits every page.
fn read_smaps(pid: i32) -> io::Result<String> {
    vmas::smaps(pid).or_else(|_| bounded::read_to_string(format!("/proc/{pid}/smaps")))
}

/// Finds the mappings with the flag `wf` (proc_pid_smaps(5)).
fn marked_spans(smaps: &str) -> Vec<Span> {
    let mut marked = Vec::new();
    let mut current = None;
    for line in smaps.lines() {
        match line.strip_prefix("VmFlags:") {
            Some(flags) if flags.split(' ').any(|flag| flag == "wf") => marked.extend(current),
            Some(_) => {}
            None => current = parse_span(line).or(current),
        }
    }
    marked
}

fn parse_span(line: &str) -> Option<Span> {
    let (start, end) = line.split_once(' ')?.0.split_once('-')?;
    let start = u64::from_str_radix(start, 16).ok()?;
    let end = u64::from_str_radix(end, 16).ok()?;
    Some(Span { start, end })
}
