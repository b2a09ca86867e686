//! File state under test: memory-mapped files, an unlinked open file, and files that are
//! continuously rewritten.

use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::fcntl::{FcntlArg, fcntl};

use crate::{SelfCheck, locked, sys};

const MAPPED_WORDS: usize = 256 * 1024;
/// The byte-range lock held on each mapped file.
#[expect(
    clippy::cast_possible_truncation,
    reason = "both constants are small, and the C struct stores them as short"
)]
const RANGE_LOCK: libc::flock = libc::flock {
    l_type: libc::F_WRLCK as i16,
    l_whence: libc::SEEK_SET as i16,
    l_start: 120,
    l_len: 8,
    l_pid: 0,
};
const DELETED_BYTES: usize = 1 << 20;
const FILES: usize = 64;

/// A file with a shared writable mapping and a byte-range lock, as SQLite uses.
pub(crate) struct MappedFile {
    file: File,
    words: &'static [AtomicU64],
    round: u64,
}

impl MappedFile {
    pub(crate) fn create(path: &Path) -> Result<MappedFile> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path);
        let file = file.with_context(|| path.display().to_string())?;
        file.set_len((MAPPED_WORDS * 8) as u64)?;

        let words = sys::map_shared(&file, MAPPED_WORDS)?;
        fcntl(&file, FcntlArg::F_SETLK(&RANGE_LOCK)).context("failed to lock the mapped file")?;
        let mut mapped = MappedFile { file, words, round: 0 };
        mapped.fill();

        Ok(mapped)
    }

    fn fill(&mut self) {
        self.round += 1;
        for (word, value) in self.words.iter().zip(self.round..) {
            word.store(value, Ordering::Relaxed);
        }
    }

    /// Returns whether proc_pid_fdinfo(5) lists the lock for this file descriptor.
    fn is_locked(&self) -> Result<bool> {
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", self.file.as_raw_fd()))?;
        Ok(info.lines().any(|line| line.starts_with("lock:") && line.ends_with(" 120 127")))
    }
}

impl SelfCheck for MappedFile {
    fn name(&self) -> &'static str {
        "mapped file"
    }

    fn check(&mut self) -> Result<()> {
        let right = |(word, value): (&AtomicU64, u64)| word.load(Ordering::Relaxed) == value;
        ensure!(
            self.words.iter().zip(self.round..).all(right),
            "contents differ from those written in round {}",
            self.round
        );

        ensure!(self.is_locked()?, "file lock was lost");
        self.fill();
        Ok(())
    }
}

/// A file that is open but unlinked.
pub(crate) struct DeletedFile {
    file: File,
    round: u8,
}

impl DeletedFile {
    pub(crate) fn create() -> Result<DeletedFile> {
        let path = "/tmp/deleted";
        let file =
            OpenOptions::new().read(true).write(true).create_new(true).open(path).context(path)?;
        fs::remove_file(path)?;
        file.write_all_at(&vec![0; DELETED_BYTES], 0)?;
        Ok(DeletedFile { file, round: 0 })
    }
}

impl SelfCheck for DeletedFile {
    fn name(&self) -> &'static str {
        "deleted file"
    }

    fn check(&mut self) -> Result<()> {
        let mut bytes = vec![0; DELETED_BYTES];
        self.file.read_exact_at(&mut bytes, 0)?;
        ensure!(
            bytes.iter().all(|byte| *byte == self.round),
            "contents differ from those written in round {}",
            self.round
        );
        self.round = self.round.wrapping_add(1);
        Ok(self.file.write_all_at(&vec![self.round; DELETED_BYTES], 0)?)
    }
}

/// A directory whose files are in turn replaced by rename, overwritten in place, and deleted and
/// recreated.
#[derive(Clone)]
pub(crate) struct RewrittenFiles {
    dir: PathBuf,
    file_bytes: usize,
    rounds: Arc<Mutex<Vec<u64>>>,
}

impl RewrittenFiles {
    /// Creates all files, then starts a thread that keeps rewriting them.
    pub(crate) fn start(dir: &Path, file_bytes: usize) -> Result<RewrittenFiles> {
        fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
        let rounds = Arc::new(Mutex::new(vec![0; FILES]));
        let rewritten = RewrittenFiles { dir: dir.to_owned(), file_bytes, rounds };
        for number in 0..FILES {
            rewritten.rewrite(number);
        }

        let thread = rewritten.clone();
        std::thread::Builder::new().name("files".into()).spawn(move || {
            for number in (0..FILES).cycle() {
                thread.rewrite(number);
                std::thread::sleep(Duration::from_millis(10));
            }
        })?;

        Ok(rewritten)
    }

    /// Rewrites one file, retrying until it succeeds because the disk may be temporarily full.
    /// Checks block meanwhile.
    fn rewrite(&self, number: usize) {
        let mut rounds = locked(&self.rounds);
        rounds[number] += 1;
        let content = content(number, rounds[number], self.file_bytes);
        while rewrite(&self.dir, number, &content, rounds[number]).is_err() {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Rewrites a file in one of three ways, depending on `round`: rename over it, overwrite it in
/// place, or delete and recreate it.
fn rewrite(dir: &Path, number: usize, content: &[u8], round: u64) -> Result<()> {
    let path = dir.join(number.to_string());
    let draft = dir.join("draft");
    match round % 3 {
        1 => {
            fs::write(&draft, content)?;
            fs::rename(&draft, &path)?;
        }
        2 => OpenOptions::new().write(true).open(&path)?.write_all_at(content, 0)?,
        _third => match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _removed => fs::write(&path, content)?,
        },
    }

    Ok(())
}

/// Generates incompressible content that is unique to the file and round.
fn content(number: usize, round: u64, bytes: usize) -> Vec<u8> {
    // xorshift64 (Marsaglia 2003). The state must not be zero.
    let mut state = (number as u64 + 1) << 32 | round;
    let mut content = Vec::with_capacity(bytes + 8);
    while content.len() < bytes {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        content.extend_from_slice(&state.to_ne_bytes());
    }

    content.truncate(bytes);
    content
}

impl SelfCheck for RewrittenFiles {
    fn name(&self) -> &'static str {
        "files"
    }

    fn check(&mut self) -> Result<()> {
        let rounds = locked(&self.rounds);
        for (number, round) in rounds.iter().enumerate() {
            let path = self.dir.join(number.to_string());
            let found = fs::read(&path).with_context(|| path.display().to_string())?;
            ensure!(
                found == content(number, *round, self.file_bytes),
                "contents of {} differ from those written in round {round}",
                path.display()
            );
        }

        let names = fs::read_dir(&self.dir)?.count();
        ensure!(names == FILES, "found {names} files, expected {FILES}");
        Ok(())
    }
}
