//! The owner and the options of a socket.

use std::os::fd::{AsFd, OwnedFd};

use dray_inspect::verify::{Socket, SocketOption};
use libc::IPPROTO_TCP;
use serde::{Deserialize, Serialize};

use super::socket::{CLOSED, ESTABLISHED, LISTENING, RawSocket, require_unset};
use super::survey::RawFile;
use crate::credentials::Owner;
use crate::error::{Error, Result, Unsupported, require};
use crate::script::{Script, call};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Settings {
    pub(super) owner: Owner,
    options: Vec<SocketOption>,
}

impl Settings {
    /// Reads a socket's owner and options. Fails if only a privileged process could set one of
    /// them. `fd` is the agent's duplicate of the socket.
    pub(super) fn read(socket: &RawSocket, fd: &OwnedFd, raw: &RawFile<'_>) -> Result<Self> {
        let RawSocket { sock, family, kind, protocol, state } = socket;
        // Queued errors and the counter of `MSG_ZEROCOPY` sends can't be restored.
        require_unset(sock, &["sk_error_queue.qlen", "sk_zckey"])?;

        // Queues are read by peeking, which would move an offset set with `SO_PEEK_OFF`.
        let has_peek_offset = sock.get::<u32>("sk_peek_off")?.cast_signed() >= 0;
        require(!has_peek_offset, Unsupported::SocketFeature("sk_peek_off"))?;

        // Some options are read only if `listens` is set. A program may set them before it calls
        // listen(2), so also count a socket that could still become a listener.
        let may_listen_later = *state == CLOSED && !sock.is_set("sk_shutdown")?;
        let handle = Socket {
            fd: fd.as_fd(),
            family: *family,
            kind: *kind,
            protocol: *protocol,
            listens: *state == LISTENING || may_listen_later,
        };

        // A server may have thousands of connections, whose options are mostly the same, so a cache
        // saves reading them from each.
        let options = if *protocol == IPPROTO_TCP && *state == ESTABLISHED {
            raw.survey.option_cache.options(&handle, socket)?
        } else {
            handle.options()
        };

        if let Some(&SocketOption { level, number, .. }) =
            options.iter().find(|option| !option.is_unprivileged())
        {
            return Err(Unsupported::SocketOption { level, number }.into());
        }

        Ok(Self { owner: Owner::of_inode(&raw.inode, raw.survey.spec)?, options })
    }

    /// Sets the options that `is_due` selects by level and number.
    pub(super) fn set_options(
        &self,
        fd: i32,
        is_due: impl Fn((i32, i32)) -> bool,
        script: &mut Script,
    ) -> Result<()> {
        for option @ SocketOption { level, number, value } in &self.options {
            if is_due((*level, *number)) {
                require(option.is_unprivileged(), Error::Invalid("socket option"))?;
                call!(script, setsockopt(fd, *level, *number, &value[..], value.len()));
            }
        }
        Ok(())
    }
}
