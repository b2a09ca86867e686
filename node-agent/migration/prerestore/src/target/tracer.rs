//! Runs scripts in the threads of the *copy*, the processes that the target builds for a migrating
//! container. The threads are stopped by ptrace(2) at all other times.
//!
//! A *script* is a list of steps, each for one thread. Most steps are *calls*: system calls that
//! the thread makes. Consecutive calls of one thread form a *batch*, which takes one ptrace round
//! trip.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::mem::take;
use std::os::unix::fs::FileExt;

use dray_linux::process::{duplicate_fd, open_memory, pidfd};
use dray_process::inject::{InjectError, InjectionSession};
use dray_process::ranges::{Ranges, Span};
use dray_process::sys::ptrace::{self, ResumeMode, StopReason, TraceEvent};
use dray_process::vmas;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::uio::{RemoteIoVec, process_vm_writev};
use nix::unistd::Pid;
use syscalls::Sysno;

use super::batch::Batch;
use crate::error::{Error, Result, Unsupported, require};
use crate::script::{Script, Step};
use crate::x86_64::{RESULT, SCRATCH, STUB, STUB_CODE, StubProgress, enter_stub, stub_progress};
use crate::{INIT, Id, mappings, paths, signals, system_v, threads};

pub(super) struct Tracer {
    tids: BTreeMap<Id, i32>,
    /// The threads that have stopped while another was awaited: new ones, or those in the
    /// background.
    stopped: BTreeMap<i32, StopReason>,
}

impl Tracer {
    /// Stops a blank init, and gives it the stub.
    pub(super) fn attach(init: i32) -> Result<Self> {
        ptrace::seize_with_exit_kill(init)?;
        ptrace::interrupt(init)?;
        next_stop()?;

        InjectionSession::while_stopped::<InjectError>(init, |session| {
            let protection = libc::PROT_READ | libc::PROT_WRITE | libc::PROT_EXEC;
            let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
            let [protection, kind] = [protection, kind].map(|flags| flags.unsigned_abs().into());
            session.syscall(libc::SYS_mmap, [STUB.start, STUB.bytes(), protection, kind, 0, 0])?;
            session.write(STUB.start, &STUB_CODE)
        })?;

        ptrace::take_control(init)?;
        ptrace::set_signal_mask(init, signals::building_mask())?;
        Ok(Self { tids: [(INIT, init)].into(), stopped: BTreeMap::new() })
    }

    pub(super) fn tid(&self, thread: Id) -> Result<i32> {
        self.tids.get(&thread).copied().ok_or(Error::Invalid("thread"))
    }

    /// Runs a script, and stops at the first call that fails. A thread's consecutive calls are
    /// collected in a batch, which runs when it is full or another kind of step needs its effects.
    pub(super) fn run(&mut self, script: &Script) -> Result<()> {
        require(!script.is_truncated(), Unsupported::Size)?;

        // The batches that have been started, and that the next barrier waits for.
        let mut background = Vec::new();
        for steps in
            script.steps.chunk_by(|(one_thread, _), (next_thread, _)| one_thread == next_thread)
        {
            let (thread, _) = steps[0];
            let mut batch = Batch::default();
            for (_, step) in steps {
                match step {
                    Step::Call(call) => {
                        if batch.is_full() {
                            self.run_batch(thread, &take(&mut batch))?;
                        }
                        batch.push(call);
                    }
                    // The calls in the batch end the thread.
                    Step::Exited => self.run_batch_until_exit(thread, &take(&mut batch))?,
                    // Start the batch without waiting, so that several processes work at once.
                    Step::RunPrecedingInBackground => {
                        start_batch(self.tid(thread)?, &batch)?;
                        background.push((thread, take(&mut batch)));
                    }
                    Step::Barrier => {
                        for (its_thread, started_batch) in background.drain(..) {
                            self.finish_batch(its_thread, &started_batch)?;
                        }
                        self.run_batch(thread, &take(&mut batch))?;
                    }
                    // This call is made only if the preceding call has returned zero.
                    Step::IfZero(call) => {
                        let last_result = self.run_batch(thread, &take(&mut batch))?;
                        if last_result == 0 {
                            batch.push(call);
                        }
                    }
                    tracer_step => {
                        self.run_batch(thread, &take(&mut batch))?;
                        self.perform_from_outside(thread, tracer_step)?;
                    }
                }
            }

            self.run_batch(thread, &batch)?;
        }

        Ok(())
    }

    pub(super) fn write_pages(&self, process: Id, pages: &Ranges, mut bytes: &[u8]) -> Result<()> {
        let tid = self.tid(process)?;
        if write_memory(tid, &[bytes], pages.iter()).is_ok() {
            return Ok(());
        }

        // Some aren't writable.
        let memory = open_memory(tid)?;
        for span in pages.iter() {
            let (now, later) = bytes.split_at(length(span));
            memory.write_all_at(now, span.start)?;
            bytes = later;
        }
        Ok(())
    }

    /// Init goes last: as long as it is traced, a tracer's death ends its whole PID namespace.
    pub(super) fn detach(self) -> Result<()> {
        for &tid in self.tids.values().rev() {
            ptrace::detach(tid)?;
        }
        Ok(())
    }

    /// Performs a step that the tracer does itself, from outside the copy.
    fn perform_from_outside(&mut self, thread: Id, step: &Step) -> Result<()> {
        let tid = self.tid(thread)?;
        match step {
            // `run` handles these.
            Step::Call(_)
            | Step::Exited
            | Step::RunPrecedingInBackground
            | Step::Barrier
            | Step::IfZero(_) => {}
            Step::MoveToScratch { bytes } => self.move_to_scratch(thread, *bytes)?,
            Step::Spawned(id) => {
                // The preceding calls have created a thread or process, whose TID we learn from its
                // initial ptrace stop. That stop is in `self.stopped` if it arrived while we waited
                // for those calls.
                let (child, _) = match self.stopped.pop_first() {
                    Some(stop) => stop,
                    None => next_stop()?,
                };
                self.tids.insert(*id, child);
            }
            Step::SetRegisters(registers) => registers.write(tid)?,
            Step::Write { address, bytes } => open_memory(tid)?.write_all_at(bytes, *address)?,
            Step::ResizeBuffers { fd, send_bytes, receive_bytes } => {
                // The kernel doubles the sizes that it is given.
                let socket = duplicate_fd(pidfd(tid)?, *fd)?;
                setsockopt(&socket, sockopt::SndBufForce, &(*send_bytes as usize / 2))
                    .map_err(io::Error::from)?;
                setsockopt(&socket, sockopt::RcvBufForce, &(*receive_bytes as usize / 2))
                    .map_err(io::Error::from)?;
            }
            // The `Expect` steps change nothing. They fail if the copy isn't as described.
            Step::ExpectSocket(path) => paths::expect_socket(tid, path)?,
            Step::ExpectAffinity(mask) => threads::expect_affinity(tid, mask)?,
            Step::ChooseSegmentId(id) => system_v::choose_next_id(tid, *id)?,
        }

        Ok(())
    }

    fn move_to_scratch(&mut self, thread: Id, bytes: u64) -> Result<()> {
        let mut address = [0; 8];
        open_memory(self.tid(thread)?)?.read_exact_at(&mut address, RESULT)?;

        let start = u64::from_ne_bytes(address);
        let is_whole = vmas::list(self.tid(thread)?)?
            .iter()
            .any(|vma| vma.start == start && vma.end - start == bytes);
        require(is_whole, Error::Differs("the size of a mapping".to_owned()))?;

        let mut script = Script::default();
        script.switch_to(thread);
        mappings::relocate(start, SCRATCH.start, bytes, &mut script);
        self.run(&script)
    }

    fn run_batch(&mut self, thread: Id, batch: &Batch<'_>) -> Result<i64> {
        if batch.calls.is_empty() {
            return Ok(0);
        }
        start_batch(self.tid(thread)?, batch)?;
        self.finish_batch(thread, batch)
    }

    /// Waits for a batch, and returns the result of its last call, or zero if it is empty. The
    /// stub, which is the code that makes the calls in the copy, ends with a `SIGTRAP`.
    fn finish_batch(&mut self, thread: Id, batch: &Batch<'_>) -> Result<i64> {
        let Some(last) = batch.calls.last() else { return Ok(0) };
        let tid = self.tid(thread)?;

        let reason = self.wait_for_end_of_batch(tid)?;
        match (reason, stub_progress(tid)?) {
            (StopReason::Signal(libc::SIGTRAP), StubProgress { calls_left: 0, result }) => {
                Ok(result)
            }
            // A process's last call unmaps the stub, which then faults instead of trapping.
            (StopReason::Signal(libc::SIGSEGV), StubProgress { calls_left: 1, result: 0 })
                if last.number == Sysno::munmap =>
            {
                Ok(0)
            }
            (_, progress) => Err(failure(thread, batch, &progress)),
        }
    }

    fn wait_for_end_of_batch(&mut self, tid: i32) -> io::Result<StopReason> {
        loop {
            match self.stopped.remove(&tid) {
                // A ptrace event, such as that of a fork, doesn't end the batch.
                Some(StopReason::Trap) => ptrace::resume(tid, ResumeMode::Continue, 0)?,
                Some(reason) => return Ok(reason),
                None => {
                    // The next stop may be another thread's, and is then kept for later.
                    let (stopped_tid, reason) = next_stop()?;
                    self.stopped.insert(stopped_tid, reason);
                }
            }
        }
    }

    fn run_batch_until_exit(&mut self, thread: Id, batch: &Batch<'_>) -> Result<()> {
        let tid = self.tid(thread)?;
        start_batch(tid, batch)?;

        while let Some((_, TraceEvent::Stopped(reason))) = ptrace::next_event(tid, 0)? {
            match reason {
                StopReason::Signal(signal) if signal != libc::SIGTRAP => {
                    ptrace::resume(tid, ResumeMode::Continue, signal)?
                }
                _ => return Err(failure(thread, batch, &stub_progress(tid)?)),
            }
        }

        self.tids.remove(&thread);
        Ok(())
    }
}

fn start_batch(tid: i32, batch: &Batch<'_>) -> Result<()> {
    if batch.calls.is_empty() {
        return Ok(());
    }
    require(batch.fits(), Error::Invalid("argument"))?;

    write_memory(tid, &batch.parts(), [batch.span()])?;
    enter_stub(tid, batch.table_address(), batch.calls.len() as u64)?;
    Ok(ptrace::resume(tid, ResumeMode::Continue, 0)?)
}

/// Waits for any thread, because a killed main thread would be reported only after the others.
fn next_stop() -> io::Result<(i32, StopReason)> {
    match ptrace::next_event(ptrace::ANY_TRACEE, 0)? {
        Some((tid, TraceEvent::Stopped(reason))) => Ok((tid, reason)),
        _ => Err(io::Error::other("the copy has been killed")),
    }
}

fn failure(thread: Id, batch: &Batch<'_>, progress: &StubProgress) -> Error {
    let left = usize::try_from(progress.calls_left).unwrap_or(0);
    let call = batch
        .calls
        .iter()
        .nth_back(left.saturating_sub(1))
        .map(ToString::to_string)
        .unwrap_or_default();

    let cause = match i32::try_from(progress.result) {
        Ok(error @ -4095..0) => io::Error::from_raw_os_error(-error),
        _ => io::Error::other(format!("unexpected result {}", progress.result)),
    };
    Error::Call { thread, call, cause }
}

fn write_memory(tid: i32, parts: &[&[u8]], to: impl IntoIterator<Item = Span>) -> io::Result<()> {
    let remote = |span: Span| RemoteIoVec {
        base: length(Span { start: 0, end: span.start }),
        len: length(span),
    };
    let local: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
    let remote: Vec<_> = to.into_iter().map(remote).collect();

    let written = process_vm_writev(Pid::from_raw(tid), &local, &remote)?;
    if written == parts.iter().map(|part| part.len()).sum::<usize>() {
        Ok(())
    } else {
        Err(io::ErrorKind::WriteZero.into())
    }
}

pub(super) fn length(span: Span) -> usize {
    usize::try_from(span.bytes()).unwrap_or(usize::MAX)
}
