//! Routes the fake scheduler's calls to its script. On the wire, every call is a pair of streams.

use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use dray_api::wait::Verdict;
use dray_proto::status::Reason;
use dray_proto::v1 as wire;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, StreamingService};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::{Script, Watched, unimplemented};

type Stream<T> = BoxStream<'static, Result<T, Status>>;
type Reply = BoxFuture<'static, http::Response<Body>>;

#[derive(Clone)]
pub(super) struct Fake(pub(super) Arc<Script>);

/// Serves a watch of one kind.
macro_rules! watch {
    ($call:ident, $script:ident, $kind:ident, $response:ident) => {
        streamed($call, move |request| {
            let responses = ($script.watch)(request).into_iter().filter_map(|sent| {
                let (event, object, index) = match sent {
                    Ok((index, Watched::$kind(object))) => {
                        (wire::WatchEventType::Put, Some(object), index)
                    }
                    Ok((index, Watched::Removed(removed))) => {
                        let Watched::$kind(object) = *removed else { return None };
                        (wire::WatchEventType::Deleted, Some(object), index)
                    }
                    Ok((index, Watched::Synced)) => (wire::WatchEventType::Synced, None, index),
                    Ok(_) => return None,
                    Err(status) => return Some(Err(status)),
                };
                Some(Ok(wire::$response { r#type: event.into(), object, index }))
            });
            stream::iter(responses).chain(stream::pending()).boxed()
        })
    };
}

impl Service<http::Request<Body>> for Fake {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, call: http::Request<Body>) -> Self::Future {
        route(self.0.clone(), call).map(Ok).boxed()
    }
}

/// The first two fields of a request that starts with texts or messages.
#[derive(Clone, PartialEq, Message)]
struct Leading {
    #[prost(bytes = "vec", tag = "1")]
    first: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    second: Vec<u8>,
}

fn route(script: Arc<Script>, call: http::Request<Body>) -> Reply {
    let method = call.uri().path().rsplit('/').next().unwrap().to_owned();
    if let Some(spy) = script.spy.clone() {
        return unary(call, move |Leading { first, second }| {
            spy.add(format!(
                "{method} {} {}",
                String::from_utf8_lossy(&first),
                String::from_utf8_lossy(&second)
            ));
            Err::<(), _>(Status::not_found("not found"))
        });
    }

    match method.as_str() {
        "Apply" => streamed(call, move |request| match (script.apply)(request) {
            Ok(responses) => stream::iter(responses).map(Ok).boxed(),
            Err(status) => stream::iter([Err(status)]).boxed(),
        }),
        "DeleteWorkload" => unary(call, move |request| (script.delete)(request)),
        "WaitWorkload" => unary(call, move |request| (script.wait_workload)(request)),
        "DrainNode" => unary(call, move |request| (script.drain)(request)),
        "CreateMigration" => unary(call, move |request| (script.create_migration)(request)),
        "CreateMigrationGroup" => unary(call, move |request| (script.create_group)(request)),
        "PreflightMigration" => unary(call, move |request| (script.preflight)(request)),
        "Rebalance" => unary(call, move |request| (script.rebalance)(request)),
        "GetTask" => unary(call, move |request| (script.task)(request)),
        "GetCluster" => unary(call, move |request| (script.status)(request)),
        "ListEvents" => unary(call, move |request| (script.events)(request)),
        "ListWorkloads" => unary(call, move |request| (script.workloads)(request)),
        "ListTasks" => unary(call, move |request| (script.tasks)(request)),
        "ListMigrations" => unary(call, move |request| (script.migrations)(request)),
        "ListSecrets" => unary(call, move |request| (script.secrets)(request)),
        "RevealSecret" => unary(call, move |request| (script.reveal)(request)),
        "WatchWorkloads" => watch!(call, script, Workload, WatchWorkloadsResponse),
        "WatchTasks" => watch!(call, script, Task, WatchTasksResponse),
        "WatchMigrations" => watch!(call, script, Migration, WatchMigrationsResponse),
        "Logs" => streamed(call, move |request| stream::iter((script.logs)(request)).boxed()),
        "Exec" => serve(call, shell),
        "GetWorkload" => {
            unary(call, |()| Err::<(), _>(Status::not_found("there is no such workload")))
        }
        "GetNode" => unary(call, move |()| Ok(script.node.clone())),
        "WatchNodes" => watch!(call, script, Node, WatchNodesResponse),
        "WaitNode" => streamed(call, move |_: wire::WaitNodeRequest| wait_node(&script.node)),
        "ListConnections" => unary(call, move |request| (script.connections)(request)),
        _ => unary(call, |()| unimplemented::<()>()),
    }
}

fn wait_node(node: &wire::Node) -> Stream<wire::Node> {
    let result = match Verdict::from(&node.conditions[0]) {
        Verdict::Met(_) => Ok(node.clone()),
        Verdict::Failed(why) => Err(Reason::ConditionFailed.status(why)),
        Verdict::Pending(why) => Err(Reason::WaitTimeout.status(why)),
    };

    // A pause keeps a client that repeats the call from spinning.
    let pause = tokio::time::sleep(std::time::Duration::from_millis(20));
    stream::once(pause.map(|()| result)).boxed()
}

fn unary<Q: Message + Default + 'static, A: Message + 'static>(
    call: http::Request<Body>,
    handler: impl FnOnce(Q) -> Result<A, Status> + Send + 'static,
) -> Reply {
    streamed(call, |request| stream::iter([handler(request)]).boxed())
}

fn streamed<Q: Message + Default + 'static, A: Message + 'static>(
    call: http::Request<Body>,
    handler: impl FnOnce(Q) -> Stream<A> + Send + 'static,
) -> Reply {
    serve(call, |mut requests: Streaming<Q>| {
        stream::once(async move { requests.message().await.map(|first| handler(first.unwrap())) })
            .try_flatten()
            .boxed()
    })
}

fn serve<Q: Message + Default + 'static, A: Message + 'static>(
    call: http::Request<Body>,
    handler: impl FnOnce(Streaming<Q>) -> Stream<A> + Send + 'static,
) -> Reply {
    async move { Grpc::new(ProstCodec::<A, Q>::default()).streaming(Once(Some(handler)), call).await }.boxed()
}

/// Adapts a function to the trait that tonic calls.
struct Once<F>(Option<F>);

impl<Q, A, F: FnOnce(Streaming<Q>) -> Stream<A>> StreamingService<Q> for Once<F> {
    type Response = A;
    type ResponseStream = Stream<A>;
    type Future = Ready<Result<Response<Stream<A>>, Status>>;

    fn call(&mut self, requests: Request<Streaming<Q>>) -> Self::Future {
        ready(Ok(Response::new(self.0.take().unwrap()(requests.into_inner()))))
    }
}

/// A fake shell that prints its TTY settings, echoes its input, and exits on `exit N`.
fn shell(requests: Streaming<wire::ExecRequest>) -> Stream<wire::ExecResponse> {
    use wire::exec_request::Message;

    let stdout = |text: String| wire::exec_response::Message::Stdout(text.into());
    let input =
        requests.filter_map(|message| ready(message.ok().and_then(|request| request.message)));
    let output = input.filter_map(move |message| {
        ready(match message {
            Message::Start(start) => {
                let size = start.size.map(|size| format!("{}x{}", size.rows, size.columns));
                Some(stdout(format!("tty {} {}\n", start.tty, size.unwrap_or_default())))
            }
            Message::Stdin(bytes) => {
                let text = String::from_utf8_lossy(&bytes).into_owned();
                Some(match text.trim().strip_prefix("exit ") {
                    Some(code) => wire::exec_response::Message::ExitCode(code.parse().unwrap()),
                    None => stdout(format!("read {text:?}\n")),
                })
            }
            Message::StdinClosed(_) => Some(wire::exec_response::Message::ExitCode(3)),
            Message::Resize(_) => None,
        })
    });
    let response = |message| Ok(wire::ExecResponse { message: Some(message) });
    output.map(response).boxed()
}
