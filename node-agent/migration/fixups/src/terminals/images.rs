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

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use dray_criu::image::MAGIC_BYTES;
use dray_criu::wire::{join_body, split_body};
use dray_linux::error::OsContext;
use prost::Message;
use rustix::fs::makedev;

use super::{Terminal, TerminalError};

/// The CRIU image that lists all open files.
const FILES_IMAGE: &str = "files.img";
/// The CRIU image with terminal settings. CRIU writes it only if a terminal is open.
const TTY_INFO_IMAGE: &str = "tty-info.img";
/// CRIU's [`File::kind`] code for a file that is opened by path.
const NAMED: u32 = 1;

/// CRIU's `file_entry`, limited to regular files and terminals.
#[derive(Clone, PartialEq, Message)]
struct File {
    #[prost(uint32, required, tag = "1")]
    kind: u32,
    #[prost(uint32, required, tag = "2")]
    id: u32,
    #[prost(message, optional, tag = "3")]
    named: Option<NamedFile>,
    #[prost(message, optional, tag = "19")]
    terminal: Option<TerminalFile>,
}

/// The required fields of CRIU's `reg_file_entry`.
#[derive(Clone, PartialEq, Message)]
struct NamedFile {
    #[prost(uint32, required, tag = "1")]
    id: u32,
    #[prost(uint32, required, tag = "2")]
    flags: u32,
    #[prost(uint64, required, tag = "3")]
    position: u64,
    #[prost(bytes, required, tag = "5")]
    owner: Vec<u8>,
    #[prost(bytes, required, tag = "6")]
    path: Vec<u8>,
}

/// CRIU's `tty_file_entry`.
#[derive(Clone, PartialEq, Message)]
struct TerminalFile {
    #[prost(uint32, required, tag = "1")]
    id: u32,
    #[prost(uint32, required, tag = "2")]
    settings: u32,
    #[prost(uint32, required, tag = "3")]
    flags: u32,
    #[prost(bytes, required, tag = "4")]
    owner: Vec<u8>,
    /// ID of the CRIU file entry ([`NamedFile`]) that holds the terminal's path.
    #[prost(uint32, optional, tag = "6")]
    named: Option<u32>,
}

/// A subset of CRIU's `tty_info_entry`.
#[derive(Clone, Copy, PartialEq, Message)]
struct TtyInfo {
    /// CRIU's terminal ID: twice the index under `/dev/pts`, plus one for the master side.
    #[prost(uint32, tag = "1")]
    id: u32,
    #[prost(int32, tag = "6")]
    session: i32,
    #[prost(int32, tag = "7")]
    foreground: i32,
}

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
pub(super) fn complete(images: &Path, terminals: &mut [Terminal]) -> Result<(), TerminalError> {
    patch(&images.join(FILES_IMAGE), add_paths)?;
    patch(&images.join(TTY_INFO_IMAGE), |entries| {
        terminals.iter_mut().try_for_each(|terminal| add_session(entries, terminal))
    })
}

fn add_paths(entries: &mut Vec<Vec<u8>>) -> io::Result<()> {
    let files = entries
        .iter()
        .map(|entry| File::decode(entry.as_slice()))
        .collect::<Result<Vec<_>, _>>()?;
    let mut id = files.iter().map(|file| file.id).max().unwrap_or(0);

    for (at, mut file) in files.into_iter().enumerate() {
        let has_unknown_fields = file.encoded_len() < entries[at].len();
        let Some(terminal) = file.terminal.as_mut().filter(|terminal| terminal.named.is_none())
        else {
            continue;
        };
        // prost drops unknown fields, which would hide them from image validation.
        if has_unknown_fields {
            return Err(io::Error::other("unknown field in a terminal's entry"));
        }

        id += 1;
        terminal.named = Some(id);
        let flags = terminal.flags;
        let owner = terminal.owner.clone();
        let named = NamedFile { id, flags, position: 0, owner, path: b"/dev/tty".to_vec() };
        entries[at] = file.encode_to_vec();
        entries.push(File { kind: NAMED, id, named: Some(named), terminal: None }.encode_to_vec());
    }

    Ok(())
}

fn add_session(entries: &mut [Vec<u8>], terminal: &mut Terminal) -> io::Result<()> {
    let Some(session) = &mut terminal.session else { return Ok(()) };
    let foreground = session.foreground.unwrap_or(session.leader);
    for entry in entries {
        let found = TtyInfo::decode(entry.as_slice())?;
        let wanted = TtyInfo { session: session.leader, foreground, ..found };
        if found.id / 2 == terminal.number && found != wanted {
            session.foreground =
                session.foreground.or((found.foreground != 0).then_some(found.foreground));
            // In protobuf, the last occurrence of a field wins.
            entry.extend(wanted.encode_to_vec());
        }
    }

    Ok(())
}

/// Applies `edit` to the length-prefixed entries of a CRIU image and rewrites the file.
fn patch(
    path: &Path,
    edit: impl FnOnce(&mut Vec<Vec<u8>>) -> io::Result<()>,
) -> Result<(), TerminalError> {
    let rewrite = || {
        let image = fs::read(path)?;
        let (magic, body) =
            image.split_at_checked(MAGIC_BYTES).ok_or(io::ErrorKind::InvalidData)?;
        let entries =
            split_body(body).map(|entry| entry.map(<[u8]>::to_vec).map_err(io::Error::other));
        let mut entries = entries.collect::<io::Result<_>>()?;
        edit(&mut entries)?;
        fs::write(path, [magic, &join_body(entries)].concat())
    };

    Ok(rewrite().path_context("add terminal information to CRIU image", path)?)
}
