//! A self-checking workload for migration tests. It continuously changes its memory and files,
//! holds many kinds of sockets, and always knows the expected value of every byte. Clients request
//! checks over TCP (see `serve`).

mod files;
mod memory;
mod serve;
mod sockets;
mod sys;
mod workers;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result};
use clap::Parser;
use serve::Load;

/// Continuously change memory and files, hold sockets, and verify them on request (port 6379)
#[derive(Debug, Clone, Parser)]
struct Arguments {
    /// Memory per process, in MiB
    #[arg(long, default_value_t = 16)]
    mib: usize,
    /// MiB of memory that is repeatedly rewritten; 0 means all of it
    #[arg(long, default_value_t = 0)]
    hot_mib: usize,
    /// Write rate per process, in 10^6 bytes per second
    #[arg(long, default_value_t = 0)]
    rate: u64,
    /// Number of writer threads per process
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Number of processes, each with the same memory settings
    #[arg(long, default_value_t = 1)]
    processes: usize,
    /// Directory in which to continuously rewrite files
    #[arg(long)]
    files: Option<PathBuf>,
    /// Size of each of the 64 files, in KiB
    #[arg(long, default_value_t = 64)]
    file_kib: usize,
    /// Also hold a mapped file, shared memory, a deleted file, and sockets
    #[arg(long)]
    everything: bool,
    /// Read commands from stdin instead of a TCP port
    #[arg(long, hide = true)]
    worker: bool,
}

/// Process state that can verify that it is intact.
trait SelfCheck: Send {
    /// Returns the name used in error messages.
    fn name(&self) -> &'static str;

    /// Verifies the state, and may change it for the next check.
    fn check(&mut self) -> Result<()>;
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let load = start(&arguments)?;
    if arguments.worker { serve::serve_stdin(&load) } else { serve::listen(&Arc::new(load)) }
}

fn start(arguments: &Arguments) -> Result<Load> {
    let memory = memory::start(arguments);
    let mut checks: Vec<Box<dyn SelfCheck>> =
        vec![Box::new(memory.clone()), Box::new(memory::Churn::start()?)];
    if let Some(dir) = &arguments.files {
        checks.push(Box::new(files::RewrittenFiles::start(dir, arguments.file_kib << 10)?));
    }

    if arguments.everything {
        checks.push(Box::new(files::MappedFile::create("/var/tmp/mapped".as_ref())?));
        checks.push(Box::new(files::MappedFile::create("/dev/shm/mapped".as_ref())?));
        checks.push(Box::new(files::DeletedFile::create()?));
        checks.push(Box::new(sockets::UnixSocketPairs::create()?));
        checks.push(Box::new(sockets::EchoStream::start(sockets::echo_on_loopback()?)?));
        sockets::echo_datagrams()?;
    }

    let workers = (1..arguments.processes).map(|_| workers::Worker::spawn(arguments));
    let workers = workers.collect::<Result<_>>().context("failed to start a worker process")?;
    Ok(Load::new(memory, checks, workers))
}

/// Locks a mutex, ignoring poisoning: the panic has already been printed, and the data still needs
/// checking.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
