//! Keeps tonic from reusing a call's send buffer, which it never shrinks. Each long-lived stream,
//! such as a node's session, its catalog or a watch, would otherwise hold on to the space of its
//! largest message.

use axum::body::Body;
use axum::response::Response;
use http_body_util::BodyExt;

/// Keeps each frame of a response until the next one has been encoded. tonic reuses its buffer only
/// if no frame refers to it, so a later message gets a new buffer, and the old one is freed.
pub(super) async fn prevent_reuse(response: Response) -> Response {
    response.map(|body| {
        let mut previous = None;
        Body::new(body.map_frame(move |frame| {
            drop(std::mem::replace(&mut previous, frame.data_ref().cloned()));
            frame
        }))
    })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::body::Bytes;

    use super::*;

    #[tokio::test]
    async fn frame_is_kept_until_the_next_one() {
        let first = Bytes::from(vec![1; 8]);
        let frames = [first.clone(), Bytes::from(vec![2; 8])].map(Ok::<_, Infallible>);
        let response = Response::new(Body::from_stream(futures::stream::iter(frames)));
        let mut body = prevent_reuse(response).await.into_body();

        drop(body.frame().await);
        assert!(!first.is_unique());

        drop(body.frame().await);
        assert!(first.is_unique());
    }
}
