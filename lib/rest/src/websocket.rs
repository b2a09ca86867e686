//! Carries a call that streams over a WebSocket.
//!
//! The URL gives the first message. After it, a binary message is the content of the `(body)`
//! field, and a text message is any other message as JSON. An empty text message ends the client's
//! stream, while closing the socket cancels the call. The server closes with code 1000, or sends
//! `{"error":...}` and closes with 1011.

use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::http::{StatusCode, header};
use axum::response::Response;
use dray_api::route::{self, Route};
use futures::stream::{self, SplitSink, SplitStream};
use futures::{SinkExt, StreamExt, TryStreamExt};
use prost_reflect::DynamicMessage;
use tokio::sync::mpsc;

use crate::call::{Call, Frame, Responses, broken_request};
use crate::error::Error;
use crate::response::json;

/// The subprotocol that the server selects. A browser that offers its token as one needs the server
/// to select another.
const PROTOCOL: &str = "dray";
/// Maximum size of a message from the client. Bounds a connection's memory, and is far above a
/// chunk of terminal input.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// How long a client may take to read the last messages and to close its side. Generous for a slow
/// link, and only meant to end a client that never does.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Passes messages to the handler. `None` ends its stream, while dropping the sender breaks it.
type Sender = mpsc::Sender<Option<DynamicMessage>>;

/// Upgrades the request to a WebSocket that carries the call. Starts the call before the upgrade,
/// so that a refusal gets its HTTP status.
pub(crate) async fn serve(mut call: Call, first: Frame) -> Result<Response, Error> {
    let upgrade =
        WebSocketUpgrade::from_request_parts(&mut call.head, &()).await.map_err(|rejection| {
            let message = format!("this route needs a WebSocket over HTTP/1.1: {rejection}");
            Error::http(StatusCode::UPGRADE_REQUIRED, message)
                .with_header(header::UPGRADE, "websocket")
        })?;

    let route = call.route;
    // The client's further messages. `None` ends the stream cleanly, while a dropped sender fails
    // it, so that a broken upload doesn't look complete.
    let (request_sender, receiver) = mpsc::channel(1);
    let later_requests = stream::try_unfold(receiver, |mut receiver| async {
        let next: Option<DynamicMessage> = receiver.recv().await.ok_or_else(broken_request)?;
        Ok(next.map(|message| (message, receiver)))
    });
    let later_requests = if route.call.is_client_streaming() {
        later_requests.boxed()
    } else {
        stream::empty().boxed()
    };

    // A client may pass its bearer token as a subprotocol. The server in front of this crate has
    // already seen it, so remove the header instead of passing the token on to the handler.
    call.head.headers.remove(header::SEC_WEBSOCKET_PROTOCOL);
    let responses = call.start(first, later_requests).await?;
    let upgrade = upgrade
        .protocols([PROTOCOL])
        .max_message_size(MESSAGE_BYTES_MAX)
        .max_frame_size(MESSAGE_BYTES_MAX);
    Ok(upgrade.on_upgrade(move |socket| relay(socket, route, request_sender, responses)))
}

async fn relay(socket: WebSocket, route: &Route, sender: Sender, responses: Responses) {
    let (mut sink, mut source) = socket.split();
    // The call is over when either direction is, so cancelling the other loses nothing that is
    // still wanted.
    let result = tokio::select! {
        result = receive(&mut source, route, sender) => result,
        result = send(&mut sink, responses) => result,
    };

    // Closing a socket with unread input would reset the connection, and the client could lose the
    // last messages.
    let drain = async { while let Some(Ok(_)) = source.next().await {} };
    let _ =
        tokio::time::timeout(CLOSE_TIMEOUT, futures::future::join(close(&mut sink, result), drain))
            .await;
}

/// Passes the client's messages to the handler, until the client closes the socket.
async fn receive(
    source: &mut SplitStream<WebSocket>,
    route: &Route,
    sender: Sender,
) -> Result<(), Error> {
    let unreadable =
        |error| Error::http(StatusCode::BAD_REQUEST, format!("read from the WebSocket: {error}"));
    while let Some(message) = source.try_next().await.map_err(unreadable)? {
        let next = match message {
            Message::Binary(_) | Message::Text(_) if !route.call.is_client_streaming() => {
                return Err(Error::http(StatusCode::BAD_REQUEST, "this call takes no messages"));
            }
            Message::Binary(bytes) => Some(route.chunk(bytes)),
            // An empty text message ends the client's stream.
            Message::Text(text) if text.is_empty() => None,
            Message::Text(text) => Some(route::read_message(&text, &route.call.input())?),
            Message::Ping(_) | Message::Pong(_) => continue,
            Message::Close(_) => break,
        };

        // Ignore a closed channel: a handler that has stopped reading may still send responses.
        let _ = sender.send(next).await;
    }

    Ok(())
}

/// Passes the handler's messages to the client, until the call ends.
async fn send(
    sink: &mut SplitSink<WebSocket, Message>,
    mut responses: Responses,
) -> Result<(), Error> {
    while let Some(response) = responses.try_next().await? {
        let message = match route::content(&response) {
            Some(bytes) => Message::Binary(bytes),
            None => Message::text(json(response)?),
        };
        sink.send(message).await.map_err(Error::internal)?;
    }
    Ok(())
}

async fn close(
    sink: &mut SplitSink<WebSocket, Message>,
    result: Result<(), Error>,
) -> Result<(), axum::Error> {
    let code = if result.is_ok() { close_code::NORMAL } else { close_code::ERROR };
    if let Err(error) = result {
        sink.send(Message::text(error.into_json())).await?;
    }
    sink.send(Message::Close(Some(CloseFrame { code, reason: "".into() }))).await
}
