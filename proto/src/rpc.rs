//! What the generated clients and servers run on.
//!
//! tonic is generic over a call's messages, so its own generator has the compiler build all of
//! tonic's framing once for each of our 200 calls. Here tonic sees a single kind of call, with a
//! stream of boxed messages going out and a stream of bytes coming in. A unary call is the same on
//! the wire. What remains per call is encoding and decoding.

mod client;
mod server;

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
pub use client::{Client, Transport};
pub(crate) use client::{send_all, send_one};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
pub use server::{Handler, Routes, Server};
pub(crate) use server::{handler, respond_all, respond_one};
use tonic::codec::{BufferSettings, DecodeBuf, EncodeBuf};
use tonic::{Response, Status};

/// The initial size of a call's two buffers, which grow as needed. Most messages are small, and
/// with tonic's 8 KiB, the sessions of 1,000 nodes would take 16 MiB.
const BUFFER_BYTES: usize = 256;
/// How much of a stream is encoded at once. This is tonic's default.
const YIELD_BYTES: usize = 32 << 10;

/// The future of a call, on either side.
pub type Reply<'a, T> = BoxFuture<'a, Result<Response<T>, Status>>;

/// A request or response message.
///
/// Unlike those of `prost::Message`, these methods aren't generic. They are compiled once, in this
/// crate, instead of in every binary and test that makes a call.
pub trait Payload: Send + Sync + 'static {
    fn write(&self, buffer: &mut EncodeBuf<'_>);

    /// # Errors
    /// Fails if `bytes` isn't the encoding of a valid message.
    fn read(bytes: Bytes) -> Result<Self, Status>
    where
        Self: Sized;
}

macro_rules! payload {
    ($message:ty) => {
        impl crate::rpc::Payload for $message {
            fn write(&self, buffer: &mut tonic::codec::EncodeBuf<'_>) {
                crate::rpc::write_protobuf(self, buffer);
            }

            fn read(bytes: bytes::Bytes) -> Result<Self, tonic::Status> {
                crate::rpc::read_protobuf(bytes)
            }
        }
    };
}
pub(crate) use payload;

pub(crate) fn write_protobuf(message: &impl prost::Message, buffer: &mut EncodeBuf<'_>) {
    buffer.reserve(message.encoded_len());
    message.encode_raw(buffer);
}

/// gRPC's specification assigns the code `INTERNAL` to a message that can't be parsed.
pub(crate) fn read_protobuf<M: prost::Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// The messages that one side of a call receives.
#[derive(Debug)]
pub struct Streaming<M> {
    frames: Frames,
    message: PhantomData<fn() -> M>,
}

impl<M: Payload> Streaming<M> {
    /// Returns the next message, or `None` once the stream has ended. Cancel safe.
    ///
    /// # Errors
    /// Fails if the peer ended the call with an error, the connection broke, or a message is too
    /// large, malformed or invalid.
    pub async fn message(&mut self) -> Result<Option<M>, Status> {
        self.frames.message().await?.map(M::read).transpose()
    }
}

impl<M: Payload> Stream for Streaming<M> {
    type Item = Result<M, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let frame = std::task::ready!(self.frames.poll_next_unpin(context));
        Poll::Ready(frame.map(|frame| M::read(frame?)))
    }
}

/// Received messages that haven't been decoded yet.
type Frames = tonic::Streaming<Bytes>;

/// What one side of a call receives: a single message, or a [`Streaming`].
pub(crate) trait Incoming: Sized + Send + 'static {
    fn receive(frames: Frames) -> impl Future<Output = Result<Self, Status>> + Send;
}

impl<M: Payload> Incoming for M {
    async fn receive(frames: Frames) -> Result<M, Status> {
        M::read(only_frame(frames).await?)
    }
}

impl<M: Payload> Incoming for Streaming<M> {
    async fn receive(frames: Frames) -> Result<Self, Status> {
        Ok(Streaming { frames, message: PhantomData })
    }
}

/// Returns the first message, once the stream has ended without an error.
fn only_frame(mut frames: Frames) -> BoxFuture<'static, Result<Bytes, Status>> {
    Box::pin(async move {
        let frame = frames.message().await?;
        frames.trailers().await?;
        frame.ok_or_else(|| Status::internal("the call ended without a message"))
    })
}

/// Encodes any [`Payload`], and leaves decoding to the receiver.
#[derive(Clone, Copy)]
struct Codec;

impl tonic::codec::Codec for Codec {
    type Encode = Box<dyn Payload>;
    type Decode = Bytes;
    type Encoder = Codec;
    type Decoder = Codec;

    fn encoder(&mut self) -> Codec {
        Codec
    }

    fn decoder(&mut self) -> Codec {
        Codec
    }
}

impl tonic::codec::Encoder for Codec {
    type Item = Box<dyn Payload>;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.write(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
    }
}

impl tonic::codec::Decoder for Codec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        // Despite its name, this shares the buffer.
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
    }
}
