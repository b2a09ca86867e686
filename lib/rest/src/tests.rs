//! Tests the transcoder against fake handlers of real calls.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use dray_proto::convert::ValidationError;
use dray_proto::status::Reason;
use dray_proto::v1 as wire;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};
use tower::ServiceExt;

type Replies<M> = Result<BoxStream<'static, Result<M, Status>>, Status>;

/// Serves one call. The handler gets the first message, and the stream of the others.
fn gateway<I, O, F>(
    handler: impl Fn(I, tonic::Request<Streaming<I>>) -> F + Clone + Send + Sync + 'static,
) -> axum::Router
where
    I: prost::Message + Default + 'static,
    O: prost::Message + 'static,
    F: Future<Output = Replies<O>> + Send + 'static,
{
    let service = tower::service_fn(move |mut request: tonic::Request<Streaming<I>>| {
        let handler = handler.clone();
        async move {
            let first = request.get_mut().message().await?.unwrap();
            handler(first, request).await.map(tonic::Response::new)
        }
    });

    let serve = |request: Request| async {
        tonic::server::Grpc::new(tonic_prost::ProstCodec::<O, I>::default())
            .streaming(service, request)
            .await
    };
    crate::router(axum::Router::new().route("/{service}/{call}", axum::routing::post(serve)).into())
}

fn replies<M: Send + 'static, const N: usize>(
    items: [Result<M, Status>; N],
) -> BoxStream<'static, Result<M, Status>> {
    stream::iter(items).boxed()
}

/// Builds a request from a line such as `GET /path name:value`.
fn request(line: &str, body: impl Into<Body>) -> Request {
    let mut words = line.split(' ');
    let head = Request::builder()
        .method(words.next().unwrap())
        .uri(words.next().unwrap())
        .header("host", "dray:7000");
    let headers = words.map(|header| header.split_once(':').unwrap());
    headers.fold(head, |head, (name, value)| head.header(name, value)).body(body.into()).unwrap()
}

async fn send(router: &axum::Router, line: &str, body: impl Into<Body>) -> Response {
    router.clone().oneshot(request(line, body)).await.unwrap()
}

async fn text(response: Response) -> String {
    String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().into()).unwrap()
}

async fn value(response: Response) -> Value {
    serde_json::from_str(&text(response).await).unwrap()
}

/// Returns the message that a handler gets for a request.
async fn received<I: prost::Message + Default + 'static>(line: &str, body: &'static str) -> I {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let router = gateway(move |first: I, _| {
        sender.send(first).unwrap();
        async { Ok(replies([Ok(())])) }
    });
    let response = send(&router, line, body).await;
    assert_eq!(response.status(), 200, "{}", text(response).await);
    receiver.recv().await.unwrap()
}

#[tokio::test]
async fn fields_come_from_path_query_and_body() {
    let logs: wire::LogsRequest =
        received("GET /v1/tasks/db%2D0:logs?follow&after.atMs=7&container=a+b", "").await;
    assert_eq!(
        (&*logs.task, &*logs.container, logs.follow, logs.after.unwrap().at_ms),
        ("db-0", "a b", true, 7)
    );

    let body = "{\n\t\"data\":{\"k\":\"\\ud83d\\ude00\\/\"}}";
    let put: wire::PutSecretRequest = received("PUT /v1/secrets/s?validateOnly=true", body).await;
    let secret = put.secret.unwrap();
    assert_eq!(
        (&*secret.metadata.unwrap().name, &*secret.data["k"], put.validate_only),
        ("s", "😀/", true)
    );

    let apply: wire::ApplyRequest =
        received("POST /v1/manifests:apply content-type:application/yaml", "a: b\n---\n").await;
    assert_eq!(apply.manifests, "a: b\n---\n");

    let query: wire::ExecRequest =
        received("POST /v1/tasks/t:exec?command=ls&command=-l", "").await;
    let line = "POST /v1/tasks/t:exec content-type:application/json";
    assert_eq!(query, received(line, r#"{"command":["ls","-l"]}"#).await);
}

#[tokio::test]
async fn invalid_requests_are_refused() {
    let router = gateway(|(): (), _| async { Ok(replies([Ok(())])) });
    let bomb = (1..40).fold("a0: &a0 [x]\n".to_owned(), |text, i| {
        format!("{text}a{i}: &a{i} [*a{0}, *a{0}]\n", i - 1)
    });
    let large = " ".repeat((4 << 20) + 1);

    for (line, body, code, field) in [
        ("GET /v1/nothing", "", 404, None),
        ("POST /v1/tasks/t", "", 405, None),
        ("POST /openapi.json", "", 405, None),
        ("GET /v1/tasks/t:attach", "", 426, None),
        ("GET /v1/tasks/t origin:https://dray:7001", "", 403, None),
        ("GET /v1/tasks/t origin:null", "", 403, None),
        ("PUT /v1/secrets/s", &large, 413, None),
        ("PUT /v1/secrets/s content-type:image/png", "{}", 415, None),
        ("POST /v1/images:import content-encoding:gzip", "x", 415, None),
        ("GET /v1/tasks?colour=red", "", 400, Some("colour")),
        ("GET /v1/tasks?pageSize=many", "", 400, Some("pageSize")),
        ("GET /v1/tasks/t?name=u", "", 400, Some("name")),
        ("GET /v1/tasks/%ff", "", 400, Some("name")),
        ("DELETE /v1/secrets/s", r#"{"dryRun":true}"#, 400, Some("dryRun")),
        ("PUT /v1/secrets/s", "", 400, Some("secret")),
        ("PUT /v1/secrets/s", "metadata: {name: other}", 400, Some("secret.metadata.name")),
        ("PUT /v1/secrets/s?secret.data.a=b", "{}", 400, Some("secret.data.a")),
        ("PUT /v1/secrets/s", r#"{"data":"#, 400, Some("body")),
        ("PUT /v1/secrets/s content-type:application/json", "{data: {}}", 400, Some("body")),
        ("PUT /v1/secrets/s", &bomb, 400, Some("body")),
    ] {
        let response = send(&router, line, body.to_owned()).await;
        assert_eq!(response.status(), code, "{line}");
        assert_eq!(
            response.headers().get("allow").is_some_and(|allow| allow == "GET"),
            code == 405
        );

        let error = &value(response).await["error"];
        assert_eq!(error["code"], code);
        assert_eq!(
            error["details"][1]["fieldViolations"][0]["field"].as_str(),
            field,
            "{line}: {error}"
        );
    }

    assert_eq!(send(&router, "GET /v1/tasks/t origin:https://dray:7000", "").await.status(), 200);
    assert_eq!(send(&router, "GET /openapi.json", "").await.status(), 200);
}

#[tokio::test]
async fn streamed_bodies_have_limits_too() {
    let router = gateway(|(): (), _| async { Ok(replies([Ok(())])) });
    let endless = |bytes: usize, pause_ms| {
        Body::from_stream(stream::repeat(Bytes::from(vec![b' '; bytes])).then(
            move |chunk| async move {
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                Ok::<_, Status>(chunk)
            },
        ))
    };
    assert_eq!(send(&router, "PUT /v1/secrets/s", endless(1, 20)).await.status(), 408);
    assert_eq!(send(&router, "PUT /v1/secrets/s", endless(3 << 20, 0)).await.status(), 413);
}

#[tokio::test]
async fn handlers_see_the_caller_and_their_errors_are_translated() {
    let router = gateway(|(): (), request| async move {
        let caller = *request.extensions().get::<&str>().unwrap();
        Replies::<()>::Err(ValidationError::field("page_size", caller).into())
    });
    let mut request = request("GET /v1/tasks", "");
    request.extensions_mut().insert("alice");

    let fields = json!([{ "field": "pageSize", "description": "alice" }]);
    let details = json!([
        { "@type": "type.googleapis.com/google.rpc.ErrorInfo", "reason": "INVALID_FIELD", "domain": "dray" },
        { "@type": "type.googleapis.com/google.rpc.BadRequest", "fieldViolations": fields },
    ]);
    let error = json!({ "code": 400, "status": "INVALID_ARGUMENT", "message": "pageSize: alice", "details": details });
    assert_eq!(value(router.oneshot(request).await.unwrap()).await, json!({ "error": error }));
}

#[tokio::test]
async fn grpc_is_passed_through() {
    let router = gateway(|(): (), _| async { Replies::<()>::Err(Status::not_found("")) });
    let response =
        send(&router, "POST /dray.v1.S/Call content-type:application/grpc+proto", vec![0; 5]).await;
    assert_eq!(response.headers()["grpc-status"], "5");
}

#[tokio::test]
async fn errors_in_streams_are_never_lost() {
    let router = gateway(|first: wire::LogsRequest, _| async move {
        let lines = vec![wire::LogLine { text: "hi\n".into(), ..Default::default() }; 2];
        let logs = wire::LogsResponse { lines, cursor: None };
        let error = Reason::NotFound.status("gone");
        Ok(match first.task.as_str() {
            "early" => replies([Err(error)]),
            "late" => replies([Ok(logs), Err(error)]),
            "empty" => replies([]),
            _ => replies([Ok(logs)]),
        })
    });
    assert_eq!(text(send(&router, "GET /v1/tasks/whole:logs", "").await).await, "hi\nhi\n");
    assert_eq!(text(send(&router, "GET /v1/tasks/empty:logs", "").await).await, "");
    assert_eq!(send(&router, "GET /v1/tasks/early:logs", "").await.status(), 404);
    assert!(
        send(&router, "GET /v1/tasks/late:logs", "").await.into_body().collect().await.is_err()
    );

    let lines =
        text(send(&router, "GET /v1/tasks/late:logs accept:application/x-ndjson", "").await).await;
    let lines: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(
        (lines.len(), &lines[0]["lines"][0]["text"], &lines[1]["error"]["code"]),
        (2, &json!("aGkK"), &json!(404))
    );
}

#[tokio::test]
async fn a_broken_upload_is_an_error_for_the_handler() {
    let router = gateway(|_: wire::CopyInRequest, rest| async {
        let chunks: Vec<_> = rest.into_inner().try_collect().await?;
        Ok(replies([Ok(wire::CopyInResponse { warnings: vec![chunks.len().to_string()] })]))
    });
    let line = "POST /v1/tasks/t:copyIn?path=/";
    let upload =
        |last: Result<&'static str, Status>| Body::from_stream(stream::iter([Ok("a"), last]));
    assert_eq!(
        value(send(&router, line, upload(Ok("b"))).await).await,
        json!({ "warnings": ["2"] })
    );

    assert_eq!(send(&router, line, upload(Err(Status::cancelled("")))).await.status(), 409);
}

/// Sends a request's head over a new HTTP/1.1 connection, and reads the response up to `until`.
async fn connect(router: axum::Router, head: &str, until: &str) -> DuplexStream {
    let (mut client, server) = tokio::io::duplex(4096);
    tokio::spawn(async {
        let io = hyper_util::rt::TokioIo::new(server);
        let service = hyper_util::service::TowerToHyperService::new(router);
        hyper::server::conn::http1::Builder::new()
            .serve_connection(io, service)
            .with_upgrades()
            .await
    });

    client.write_all(format!("{head}\r\n\r\n").as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(until.as_bytes()) {
        response.push(client.read_u8().await.unwrap());
    }

    client
}

#[tokio::test]
async fn lines_are_flushed_and_a_dropped_connection_cancels_the_call() {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let router = gateway(move |(): (), _| {
        let (reply, mut replies) = mpsc::unbounded_channel();
        reply.send(Ok(wire::WatchTasksResponse { index: 7, ..Default::default() })).unwrap();
        sender.send(reply).unwrap();
        async { Ok(stream::poll_fn(move |context| replies.poll_recv(context)).boxed()) }
    });

    let test = async {
        drop(connect(router, "GET /v1/tasks:watch HTTP/1.1", "{\"index\":7}\n").await);
        receiver.recv().await.unwrap().closed().await;
    };
    tokio::time::timeout(Duration::from_secs(20), test).await.unwrap();
}

/// Sends short messages, each with its opcode, to a command that echoes its input. Returns the
/// replies.
async fn converse(messages: &[(u8, &str)]) -> Vec<(u8, Vec<u8>)> {
    use wire::{exec_request::Message as In, exec_response::Message as Out};

    let router = gateway(|_: wire::ExecRequest, rest| async {
        let echoes = rest.into_inner().map_ok(|next| match next.message {
            Some(In::Stdin(bytes)) => Out::Stdout(bytes),
            _ => Out::ExitCode(3),
        });
        Ok(echoes.map_ok(|message| wire::ExecResponse { message: Some(message) }).boxed())
    });

    let head = "GET /v1/tasks/t:exec?command=cat HTTP/1.1\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                sec-websocket-version: 13\r\nsec-websocket-key: a2V5";
    let mut socket = connect(router, head, "\r\n\r\n").await;
    for (opcode, text) in messages {
        let header = [0x80 | opcode, 0x80 | u8::try_from(text.len()).unwrap(), 0, 0, 0, 0];
        socket.write_all(&[&header, text.as_bytes()].concat()).await.unwrap();
    }

    let mut replies: Vec<(u8, Vec<u8>)> = Vec::new();
    while replies.last().is_none_or(|(opcode, _)| *opcode != 8) {
        let opcode = socket.read_u8().await.unwrap() & 0xf;
        let length = socket.read_u8().await.unwrap();
        let length = if length == 126 { socket.read_u16().await.unwrap() } else { length.into() };
        let mut payload = vec![0; length.into()];
        socket.read_exact(&mut payload).await.unwrap();
        replies.push((opcode, payload));
    }

    replies
}

#[tokio::test]
async fn websockets_carry_both_streams() {
    let replies = converse(&[(2, "hi"), (1, r#"{"stdinClosed":true}"#), (1, "")]).await;
    assert_eq!(
        replies,
        [(2, "hi".into()), (1, r#"{"exitCode":3}"#.into()), (8, 1000u16.to_be_bytes().into())]
    );

    let replies = converse(&[(1, r#"{"colour":1}"#)]).await;
    assert_eq!(serde_json::from_slice::<Value>(&replies[0].1).unwrap()["error"]["code"], 400);
    assert_eq!(replies[1], (8, 1011u16.to_be_bytes().into()));
}
