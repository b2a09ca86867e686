//! The allowlist of CRIU's image types, and the check that an image has only known fields.
//!
//! A newer CRIU may act on a field that validation has never seen, and an older one ignores it and
//! loses state. So an unknown field is refused, whichever CRIU this node has.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use dray_criu::messages::{
    GhostChunk, GhostFile, MessageQueue, QueuedData, SemaphoreSet, SharedMemory,
};
use dray_criu::wire::{self, IMAGE_BYTES_MAX, MalformedMessage, Message, RawMessage};

use super::schema::{self, Schema};
use super::{ImageValidationError, failed, require};

/// CRIU pads System V messages and semaphore values to a multiple of this size.
const IPC_ALIGNMENT_BYTES: u64 = 8;

const SEMAPHORE_VALUE_BYTES: u64 = 2;

/// How protobuf entries and raw data alternate in an image.
#[derive(Clone, Copy)]
pub(super) enum Layout {
    /// Only raw data.
    Pages,
    /// Only entries.
    Entries(&'static Schema),
    /// Each entry is followed by its queued bytes.
    Queues(&'static Schema),
    /// A header, then entries.
    Pagemap,
    /// One entry, then raw data.
    TcpStream,
    /// A header, then the file's contents, either raw or in chunks with an entry each.
    GhostFile,
    /// Each entry is followed by a 16-bit value per semaphore.
    Semaphores,
    /// Each entry is followed by its messages, each of which is an entry and raw data.
    MessageQueues,
    /// Only entries, unless one has its memory inline, which is a legacy format.
    SharedMemory,
}

impl Layout {
    /// Returns the layout of an image type that a container's dump produces.
    ///
    /// Excludes types that make CRIU run binaries or reconfigure the kernel (links, routes,
    /// firewall rules, tmpfs archives, binfmt_misc, AppArmor, BPF maps), and legacy formats in
    /// which credentials and files would bypass validation.
    pub(super) fn of(kind: &str) -> Option<Layout> {
        Some(match kind {
            "inventory" => Self::Entries(&schema::INVENTORY),
            "pstree" => Self::Entries(&schema::PSTREE),
            "core" => Self::Entries(&schema::CORE),
            "ids" => Self::Entries(&schema::TASK_KOBJ_IDS),
            "mm" => Self::Entries(&schema::MM),
            "pagemap" | "pagemap-shmem" => Self::Pagemap,
            "pages" => Self::Pages,
            "fs" => Self::Entries(&schema::FS),
            "seccomp" => Self::Entries(&schema::SECCOMP),
            "cgroup" => Self::Entries(&schema::CGROUP),
            "userns" => Self::Entries(&schema::USERNS),
            "pidns" => Self::Entries(&schema::PIDNS),
            "timens" => Self::Entries(&schema::TIMENS),
            "utsns" => Self::Entries(&schema::UTSNS),
            "mountpoints" => Self::Entries(&schema::MNT),
            "ipcns-var" => Self::Entries(&schema::IPC_VAR),
            "ipcns-shm" => Self::SharedMemory,
            "ipcns-msg" => Self::MessageQueues,
            "ipcns-sem" => Self::Semaphores,
            "files" => Self::Entries(&schema::FILE),
            "fdinfo" => Self::Entries(&schema::FDINFO),
            "filelocks" => Self::Entries(&schema::FILE_LOCK),
            "remap-fpath" => Self::Entries(&schema::REMAP_FILE_PATH),
            "ghost-file" => Self::GhostFile,
            "memfd" => Self::Entries(&schema::MEMFD_INODE),
            "pipes-data" | "fifo-data" => Self::Queues(&schema::PIPE_DATA),
            "sk-queues" => Self::Queues(&schema::SK_PACKET),
            "tcp-stream" => Self::TcpStream,
            "tty-info" => Self::Entries(&schema::TTY_INFO),
            "tty-data" => Self::Entries(&schema::TTY_DATA),
            _ => return None,
        })
    }
}

/// Checks every entry of an image file. Raw data is skipped, not read.
pub(super) fn check_image(
    path: &Path,
    magic_bytes: usize,
    layout: Layout,
) -> Result<(), ImageValidationError> {
    let file = File::open(path).map_err(failed(path))?;
    let mut image = EntryReader { path, file: BufReader::new(file), entry: Vec::new() };
    image.skip(magic_bytes as u64)?;

    match layout {
        Layout::Pages => {}
        // `check_next_entry` returns false at the end of the image.
        Layout::Entries(schema) => while image.check_next_entry(schema)? {},
        Layout::Queues(schema) => {
            while image.check_next_entry(schema)? {
                let bytes = image.last_entry::<QueuedData>()?.bytes()?;
                image.skip(bytes.into())?;
            }
        }
        Layout::Pagemap => {
            image.check_next_entry(&schema::PAGEMAP_HEAD)?;
            while image.check_next_entry(&schema::PAGEMAP)? {}
        }
        Layout::TcpStream => {
            image.check_next_entry(&schema::TCP_STREAM)?;
        }
        Layout::GhostFile => check_ghost_file(&mut image)?,
        Layout::Semaphores => {
            while image.check_next_entry(&schema::IPC_SEM)? {
                let count = u64::from(image.last_entry::<SemaphoreSet>()?.count()?);
                let bytes = count * SEMAPHORE_VALUE_BYTES;
                image.skip(bytes.next_multiple_of(IPC_ALIGNMENT_BYTES))?;
            }
        }
        Layout::MessageQueues => check_message_queues(&mut image)?,
        Layout::SharedMemory => {
            while image.check_next_entry(&schema::IPC_SHM)? {
                let is_in_pagemap = image.last_entry::<SharedMemory>()?.is_in_pagemap()? != 0;
                require!(
                    is_in_pagemap,
                    "a shared memory segment is in an unsupported legacy format"
                );
            }
        }
    }

    Ok(())
}

fn check_ghost_file(image: &mut EntryReader<'_>) -> Result<(), ImageValidationError> {
    if image.check_next_entry(&schema::GHOST_FILE)?
        && image.last_entry::<GhostFile>()?.has_chunks()? != 0
    {
        while image.check_next_entry(&schema::GHOST_CHUNK)? {
            let bytes = image.last_entry::<GhostChunk>()?.bytes()?;
            image.skip(bytes)?;
        }
    }

    Ok(())
}

fn check_message_queues(image: &mut EntryReader<'_>) -> Result<(), ImageValidationError> {
    while image.check_next_entry(&schema::IPC_MSG_QUEUE)? {
        let count = image.last_entry::<MessageQueue>()?.count()?;
        for _message in 0..count {
            require!(
                image.check_next_entry(&schema::IPC_MSG)?,
                "a message queue lacks some of its messages"
            );
            let bytes = image.last_entry::<QueuedData>()?.bytes()?;
            image.skip(u64::from(bytes).next_multiple_of(IPC_ALIGNMENT_BYTES))?;
        }
    }

    Ok(())
}

struct EntryReader<'a> {
    path: &'a Path,
    file: BufReader<File>,
    /// The entry that was read last.
    entry: Vec<u8>,
}

impl EntryReader<'_> {
    /// Reads and checks the next entry. Returns false at the end of the image.
    fn check_next_entry(&mut self, schema: &Schema) -> Result<bool, ImageValidationError> {
        if self.file.fill_buf().map_err(failed(self.path))?.is_empty() {
            return Ok(false);
        }

        self.read_entry().map_err(failed(self.path))?;
        check_message(&self.entry, schema)?;
        Ok(true)
    }

    fn read_entry(&mut self) -> io::Result<()> {
        let mut length = [0; 4];
        self.file.read_exact(&mut length)?;
        let length = u64::from(u32::from_le_bytes(length));

        self.entry.clear();
        let read =
            self.file.by_ref().take(length.min(IMAGE_BYTES_MAX)).read_to_end(&mut self.entry)?;
        if read as u64 == length {
            Ok(())
        } else {
            Err(io::Error::other(MalformedMessage::Corrupt))
        }
    }

    /// Parses the entry that was read last.
    fn last_entry<'e, M: Message<'e>>(&'e self) -> Result<M, MalformedMessage> {
        RawMessage::parse(&self.entry).map(M::from_raw)
    }

    fn skip(&mut self, bytes: u64) -> Result<(), ImageValidationError> {
        let bytes = i64::try_from(bytes).map_err(|_| MalformedMessage::Corrupt)?;
        self.file.seek_relative(bytes).map_err(failed(self.path))
    }
}

/// The recursion is bounded, because a constant can't contain itself.
fn check_message(mut encoded: &[u8], schema: &Schema) -> Result<(), ImageValidationError> {
    while !encoded.is_empty() {
        let (field, bytes) = wire::skip_field(&mut encoded).ok_or(MalformedMessage::Corrupt)?;
        if !schema.knows(field) {
            return Err(ImageValidationError::UnknownField { message: schema.name, field });
        }

        if let Some(bytes) = bytes
            && let Some(nested) = schema.of_field(field)
        {
            check_message(bytes, nested)?;
        }
    }

    Ok(())
}
