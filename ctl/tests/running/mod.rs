//! Tests how `clusterctl run` ends.

use tonic::Status;

use crate::fake::{Schedulers, Script};

#[test]
fn refused_container_is_an_error() {
    let schedulers = Schedulers::new().with(Script {
        apply: Box::new(|_| Err(Status::invalid_argument("the port is taken"))),
        ..Default::default()
    });

    let (code, _, err) = schedulers.run("run --name once -p 80 busybox:1");
    assert_eq!(code, 125, "{err}");
    assert!(err.starts_with("error: ") && err.contains("the port is taken"), "{err}");
}
