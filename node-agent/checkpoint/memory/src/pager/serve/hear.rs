//! Receives what happens meanwhile: which pages threads wait for, and what processes do with their memory.

use std::io;
use std::os::fd::AsFd;

use nix::sys::resource::{UsageWho, getrusage};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use checkpoint_process::ranges::Span;
use checkpoint_process::sys::uffd::Message;

use super::super::space::Change;
use super::{Client, Pause, ServeError, Server};

/// With fewer processes than this, nobody looks which of them have ended.
pub(super) const MANY: usize = 32;

/// How much the pager may grow for any container.
const GROWTH_BYTES: u64 = 256 << 20;

/// How much memory a pager may use that begins now. Each missing page may become an extent of its own, which takes less than a
/// 64th of the page's size.
pub(super) fn memory_budget(missing_bytes: u64) -> u64 {
    peak_bytes() + GROWTH_BYTES + missing_bytes / 64
}

/// The most memory that this process has used so far.
fn peak_bytes() -> u64 {
    getrusage(UsageWho::RUSAGE_SELF).map_or(0, |usage| usage.max_rss().unsigned_abs() << 10)
}

impl Server<'_> {
    /// Receives the messages of the kernel, the shim and an agent. Waits a little for them if there is nothing else to do.
    pub(super) fn listen(&mut self, pause: Pause) -> Result<(), ServeError> {
        let wanted = |client: &Client| if client.stuck { PollFlags::empty() } else { PollFlags::IN };
        let clients = self.clients.iter();
        let mut fds: Vec<PollFd<'_>> =
            clients.map(|client| PollFd::from_borrowed_fd(client.uffd.as_fd(), wanted(client))).collect();
        fds.extend(self.fetcher.news());
        let said = match poll(&mut fds, Some(&pause.time())) {
            Ok(said) => said,
            Err(Errno::INTR) => 0,
            Err(errno) => return Err(ServeError::Hear(errno.into())),
        };
        let clients = self.clients.len();
        let is_ready = |at: &usize| self.clients[*at].stuck || !fds[*at].revents().is_empty();
        let ready: Vec<usize> = (0..clients).filter(is_ready).collect();
        drop(fds);
        if said == 0 && pause == Pause::Long {
            // No message has come. This is the time to look at everything that is left.
            for client in self.clients.iter_mut().filter(|client| client.is_cursor_stale) {
                (client.cursor, client.is_cursor_stale) = (0, false);
            }
        }
        self.fetched = self.fetcher.listen(&self.store)?;
        self.clients.iter_mut().for_each(|client| client.is_cursor_stale |= !self.fetched.is_empty());
        ready.into_iter().try_for_each(|at| self.read(at))
    }

    /// Reads what the kernel says of one address space. If there is no descriptor for a forked child, the message stays
    /// unread, and the process that has forked waits. There will be a descriptor when other processes have ended or have
    /// all their memory.
    fn read(&mut self, at: usize) -> Result<(), ServeError> {
        let read = self.clients[at].uffd.read();
        self.clients[at].stuck = read.as_ref().is_err_and(lacks_descriptor);
        match read {
            Ok(messages) => messages.into_iter().for_each(|message| self.hear(at, message)),
            Err(_) if self.clients[at].stuck => {
                self.held_up = true;
                self.prune();
            }
            Err(cause) => return Err(ServeError::Hear(cause)),
        }
        if peak_bytes() > self.budget_bytes { Err(ServeError::TooManyChanges) } else { Ok(()) }
    }

    fn hear(&mut self, at: usize, message: Message) {
        let client = &mut self.clients[at];
        client.is_cursor_stale |= matches!(message, Message::Moved { .. } | Message::Unmapped(_));
        match message {
            Message::Fault { address } => drop(client.faults.insert(address)),
            Message::Removed(span) => client.space.apply(Change::Removed(span)),
            Message::Unmapped(span) => client.space.apply(Change::Unmapped(span)),
            Message::Moved { from, to, bytes } => {
                client.space.apply(Change::Moved { from: Span { start: from, end: from + bytes }, to });
            }
            Message::Forked(uffd) => {
                client.shares = true;
                // The child comes last: most children become another program before their turn comes.
                let (space, cursor, is_cursor_stale) =
                    (client.space.clone(), client.cursor, client.is_cursor_stale);
                self.clients.push(Client { cursor, is_cursor_stale, ..Client::new(uffd, space, true) });
                if self.clients.len() >= self.many {
                    self.prune();
                }
            }
        }
    }

    /// Finds out which processes have ended. The kernel doesn't tell it, and each of them keeps a descriptor.
    fn prune(&mut self) {
        self.clients.iter_mut().for_each(|client| client.gone = client.gone || client.uffd.has_ended());
        let alive = self.clients.iter().filter(|client| !client.gone).count();
        // This way each new process causes only a few looks.
        self.many = self.clients.len().max(2 * alive).max(MANY);
    }
}

fn lacks_descriptor(cause: &io::Error) -> bool {
    matches!(cause.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}
