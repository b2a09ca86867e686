//! Adds missing terminal information to CRIU's images.
//!
//! **`/dev/tty` descriptors.** Shells, pagers and `sudo` keep one open. CRIU refuses to dump nearly
//! all of them, because it could not reopen them in a process that has lost its terminal. So the
//! dump declares `/dev/tty` an external terminal. CRIU then saves everything about such a
//! descriptor except its path, which this module adds. The restore declares no external terminal.
//!
//! **The session of the container's own terminal.** CRIU takes the session from the first process
//! that has the terminal open. If that process has passed the terminal to another session, as
//! `dumb-init` does, CRIU records no session and the restore fails.
//!
//! **An exited foreground job.** A shell has one after each command, until it reclaims the
//! terminal. CRIU cannot put an empty process group in the foreground, so the images name the
//! session leader's group instead, and the restore corrects that later.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dray_criu::files::{last_id, regular_entry, regular_file};
use dray_criu::image_file::{ImageFile, ImagePatchError};
use dray_criu::messages::{FileEntry, TerminalInfo, file_kind};
use dray_criu::wire::MalformedMessage;
use rustix::fs::makedev;

use super::Terminal;

/// The CRIU image that lists all open files.
const FILES_IMAGE: &str = "files.img";
/// The CRIU image with terminal settings. CRIU writes it only if a terminal is open.
const TTY_INFO_IMAGE: &str = "tty-info.img";

/// Returns the `--external` dump argument that declares the container's `/dev/tty` an external
/// terminal.
pub fn external(root: &Path) -> Option<String> {
    let devices = fs::symlink_metadata(root.join("dev")).ok()?;
    Some(format!("tty[{:x}:{:x}]", makedev(5, 0), devices.dev()))
}

/// Whether the dumped container has a terminal open.
pub(super) fn have_terminals(images: &Path) -> bool {
    images.join(TTY_INFO_IMAGE).exists()
}

/// Adds `/dev/tty` paths and terminal sessions to the CRIU images. Also fills in any foreground
/// process groups of `terminals` that only the images record.
pub(super) fn complete(images: &Path, terminals: &mut [Terminal]) -> Result<(), ImagePatchError> {
    ImageFile::load(images.join(FILES_IMAGE))?.edit(add_paths)?;
    ImageFile::load(images.join(TTY_INFO_IMAGE))?.edit(|entries| {
        for terminal in terminals {
            add_session(entries, terminal)?;
        }
        Ok(())
    })
}

/// Gives each terminal descriptor that has no path the path `/dev/tty`. CRIU stores a terminal's
/// path in a separate regular-file entry, and omits that for an external terminal.
fn add_paths(files: &mut Vec<FileEntry<'_>>) -> Result<(), MalformedMessage> {
    let mut last_used_id = last_id(files)?;
    let mut path_entries = Vec::new();
    for file in files.iter_mut() {
        if file.kind()? != file_kind::TERMINAL {
            continue;
        }
        let mut terminal = file.terminal()?;
        if terminal.regular_id()?.is_some() {
            continue;
        }

        last_used_id += 1;
        let path =
            regular_file(last_used_id, "/dev/tty".as_ref(), terminal.flags()?, terminal.owner()?);
        path_entries.push(regular_entry(last_used_id, path));
        terminal.set_regular_id(Some(last_used_id));
        file.set_terminal(terminal);
    }

    files.extend(path_entries);
    Ok(())
}

/// Writes a terminal's session and foreground process group into its entries in `tty-info.img`. If
/// the foreground job has exited, the session leader's group takes its place there, and the group
/// that CRIU recorded, if any, is saved in `terminal`.
fn add_session(
    entries: &mut [TerminalInfo<'_>],
    terminal: &mut Terminal,
) -> Result<(), MalformedMessage> {
    let Some(session) = &mut terminal.session else { return Ok(()) };
    let leader = session.leader.cast_unsigned();
    let foreground = session.foreground.map_or(leader, i32::cast_unsigned);

    for entry in entries {
        let recorded_foreground = entry.foreground_group()?;
        let is_complete = entry.session()? == leader && recorded_foreground == foreground;
        // CRIU's ID is twice the terminal's index, plus one for the master.
        let is_this_terminal = entry.id()? / 2 == terminal.number;
        if !is_this_terminal || is_complete {
            continue;
        }

        // `session.foreground` is `None` if the foreground job has exited. The entry is about to
        // get the leader's group instead, so save the group that CRIU recorded, for the restore to
        // correct that later. Zero means that CRIU has recorded no group.
        if session.foreground.is_none() && recorded_foreground != 0 {
            session.foreground = Some(recorded_foreground.cast_signed());
        }
        entry.set_session(leader);
        entry.set_foreground_group(foreground);
    }

    Ok(())
}
