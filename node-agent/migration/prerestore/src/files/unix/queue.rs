//! What a Unix socket has received and nobody has read.

use std::os::fd::OwnedFd;

use dray_process::kernel::{KernelStruct, read_kernel};
use rustix::net::sockopt::socket_passcred;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::error::{Result, Unsupported, require};
use crate::files::socket::{BUFFER_BYTES_MAX, LISTENING, RawSocket, send, unread_bytes};
use crate::files::tables::Place;
use crate::script::{CHUNK_BYTES, Script, Step};

/// Messages, or a stream's bytes as one.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Queue(Vec<ByteBuf>);

impl Queue {
    pub(super) fn read(socket: &RawSocket, unix: &KernelStruct, fd: &OwnedFd) -> Result<Self> {
        if !socket.sock.is_set("sk_receive_queue.qlen")? {
            return Ok(Self::default());
        }

        require(socket.state != LISTENING && !socket_passcred(fd)?, Unsupported::UnixMessage)?;
        if socket.kind == libc::SOCK_STREAM {
            return Ok(Self(vec![unread_bytes(fd)?.into()]));
        }

        // Peeking at any but the first would need `SO_PEEK_OFF`, which a killed agent would leave
        // set.
        let buffers = socket.sock.list("sk_receive_queue", "sk_buff", "list")?;
        buffers.iter().map(|buffer| message(buffer, unix)).collect::<Result<_>>().map(Self)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `sender` is connected to the queue's socket.
    pub(super) fn restore(&self, sender: Place, script: &mut Script) {
        if self.is_empty() {
            return;
        }

        script.switch_to(sender.process);
        script.push(Step::ResizeBuffers {
            fd: sender.fd,
            send_bytes: BUFFER_BYTES_MAX,
            receive_bytes: 0,
        });
        for message in &self.0 {
            send(sender.fd, message, script);
        }
    }
}

/// The receiver's peer will send it again, or else a socket without a name.
fn message(buffer: &KernelStruct, receiver: &KernelStruct) -> Result<ByteBuf> {
    let sender = buffer.follow("sk", "unix_sock")?;
    let keeps_sender = match receiver.get::<u64>("peer")? {
        0 => !sender.is_set("addr")?,
        peer => sender.address() == peer,
    };
    let length = buffer.get("len")?;
    let is_one_piece = (1..=CHUNK_BYTES).contains(&length) && !buffer.is_set("data_len")?;
    require(keeps_sender && is_one_piece, Unsupported::UnixMessage)?;

    Ok(read_kernel(buffer.get("data")?, length)?.into())
}
