//! Adds to CRIU's images what they lack about terminals.
//!
//! **Descriptors of `/dev/tty`.** Shells, pagers and `sudo` keep one. CRIU refuses to dump nearly all of them, because it
//! couldn't open them again in a process that has lost its terminal. So we tell the dump that `/dev/tty` is an external
//! terminal. CRIU then saves all of such a descriptor but its path, and we add the path. The restore hears of nothing external.
//!
//! **The session of the container's own terminal.** CRIU asks the first process that has the terminal open. If that process
//! has passed the terminal on to another session, as `dumb-init` does, CRIU notes no session, and its restore fails.
//!
//! **A foreground job that has ended.** A shell has one after each command, until it takes the terminal back. CRIU can't put
//! a group without processes into the foreground. So the images name the leader's group instead, and we correct that later.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use prost::Message;
use rustix::fs::makedev;

use super::{Terminal, TerminalError};
use checkpoint_criu::image::MAGIC_BYTES;

/// The image with all open files.
const FILES: &str = "files.img";
/// The image with the settings of terminals. CRIU writes it only if a terminal is open.
const SETTINGS: &str = "tty-info.img";
/// CRIU's number for a file that is opened by its path, in [`File::kind`].
const NAMED: u32 = 1;

/// CRIU's `file_entry`, for two kinds of files.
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
    /// The id of the [`NamedFile`] with the path.
    #[prost(uint32, optional, tag = "6")]
    named: Option<u32>,
}

/// A part of CRIU's `tty_info_entry`.
#[derive(Clone, Copy, PartialEq, Message)]
struct Settings {
    /// Twice the terminal's number, and one more for the master.
    #[prost(uint32, tag = "1")]
    id: u32,
    #[prost(int32, tag = "6")]
    session: i32,
    #[prost(int32, tag = "7")]
    foreground: i32,
}

/// The option of a dump that makes the container's `/dev/tty` an external terminal.
pub fn external(init: i32) -> Option<String> {
    let devices = fs::symlink_metadata(format!("/proc/{init}/root/dev")).ok()?;
    Some(format!("tty[{:x}:{:x}]", makedev(5, 0), devices.dev()))
}

/// Whether the dumped container has a terminal open.
pub(super) fn have_terminals(images: &Path) -> bool {
    images.join(SETTINGS).exists()
}

/// Adds the paths and the sessions. The terminals get those foreground groups that only the images know.
pub(super) fn complete(images: &Path, terminals: &mut [Terminal]) -> Result<(), TerminalError> {
    change(&images.join(FILES), add_paths)?;
    change(&images.join(SETTINGS), |entries| {
        terminals.iter_mut().try_for_each(|terminal| add_session(entries, terminal))
    })
}

fn add_paths(entries: &mut Vec<Vec<u8>>) -> io::Result<()> {
    let files = entries.iter().map(|entry| File::decode(entry.as_slice())).collect::<Result<Vec<_>, _>>()?;
    let mut id = files.iter().map(|file| file.id).max().unwrap_or(0);
    for (at, mut file) in files.into_iter().enumerate() {
        let Some(terminal) = file.terminal.as_mut().filter(|terminal| terminal.named.is_none()) else {
            continue;
        };
        id += 1;
        terminal.named = Some(id);
        let (flags, owner) = (terminal.flags, terminal.owner.clone());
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
        let found = Settings::decode(entry.as_slice())?;
        let wanted = Settings { session: session.leader, foreground, ..found };
        if found.id / 2 == terminal.number && found != wanted {
            session.foreground = session.foreground.or((found.foreground != 0).then_some(found.foreground));
            // If a message has a field twice, the later one counts.
            entry.extend(wanted.encode_to_vec());
        }
    }
    Ok(())
}

/// Changes the entries of an image. In the file, each entry follows its length.
fn change(path: &Path, edit: impl FnOnce(&mut Vec<Vec<u8>>) -> io::Result<()>) -> Result<(), TerminalError> {
    let rewrite = || {
        let mut image = fs::read(path)?;
        let mut entries = entries(&image).ok_or(io::ErrorKind::InvalidData)?;
        edit(&mut entries)?;
        image.truncate(MAGIC_BYTES);
        for entry in entries {
            image.extend(u32::try_from(entry.len()).map_err(io::Error::other)?.to_le_bytes());
            image.extend(entry);
        }
        fs::write(path, image)
    };
    rewrite().map_err(|cause| TerminalError::Image { path: path.to_owned(), cause })
}

fn entries(image: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut rest, mut entries) = (image.get(MAGIC_BYTES..)?, Vec::new());
    while let Some((length, behind)) = rest.split_first_chunk() {
        let (entry, behind) = behind.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
        entries.push(entry.to_vec());
        rest = behind;
    }
    rest.is_empty().then_some(entries)
}
