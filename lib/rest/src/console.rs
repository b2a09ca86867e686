//! Serves the web console's files. They are public: the console has no data, and calls the API like
//! any client.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use bytes::Bytes;
use tokio::sync::Mutex;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors \
                      'none'; require-trusted-types-for 'script'; trusted-types 'none'";
const INDEX: &str = "index.html";
const TYPES: [(&str, &str); 4] = [
    ("html", "text/html; charset=utf-8"),
    ("js", "text/javascript"),
    ("css", "text/css"),
    ("svg", "image/svg+xml"),
];

/// Returns where the console is: `share/dray/console` next to the directory of this binary.
///
/// # Errors
/// Says how to get the console if it isn't there.
pub fn dir() -> Result<PathBuf, String> {
    let binary = std::env::current_exe().unwrap_or_default();
    let dir = binary.ancestors().nth(2).unwrap_or(&binary).join("share/dray/console");
    if dir.join(INDEX).exists() {
        return Ok(dir);
    }

    Err(format!(
        "the web console isn't installed in {}; in a source tree, run `make console`",
        dir.display()
    ))
}

/// Returns the routes `/` and `/ui/...`.
pub fn router() -> Router {
    let home = get(async || Redirect::temporary("/ui/"));
    Router::new()
        .route("/", home.clone())
        .route("/ui", home)
        .route("/ui/", get(serve))
        .route("/ui/{*view}", get(serve))
}

async fn serve(request: Request) -> Result<Response, (StatusCode, String)> {
    let not_found = || (StatusCode::NOT_FOUND, "no such file; reload the page".to_owned());
    let (name, content_type) = file_of(request.uri().path()).ok_or_else(not_found)?;
    let dir = dir().map_err(|message| (StatusCode::NOT_FOUND, message))?;
    let bytes = read(&dir, name).await.map_err(|_| not_found())?;

    // The other files have a hash in their names.
    let cache = if name == INDEX { "no-cache" } else { "max-age=31536000, immutable" };
    let headers = [
        (CONTENT_TYPE, content_type),
        (CACHE_CONTROL, cache),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
    ];
    Ok((headers, [("cross-origin-opener-policy", "same-origin")], bytes).into_response())
}

/// All responses share one copy of a file, because anybody can ask for it a thousand times and read
/// nothing. The small index is read each time, so that it names the files of the latest build.
async fn read(dir: &Path, name: &str) -> std::io::Result<Bytes> {
    static FILES: Mutex<BTreeMap<String, Bytes>> = Mutex::const_new(BTreeMap::new());
    let mut files = FILES.lock().await;
    if name == INDEX || !files.contains_key(name) {
        files.insert(name.into(), tokio::fs::read(dir.join(name)).await?.into());
    }
    Ok(files[name].clone())
}

/// Returns the name and the media type of the file for a path. Every view is the same page.
fn file_of(path: &str) -> Option<(&str, &'static str)> {
    let name = path.strip_prefix("/ui/assets/").unwrap_or(INDEX);
    let (stem, extension) = name.split_once('.')?;
    let (_, content_type) = TYPES.into_iter().find(|(known, _)| *known == extension)?;
    stem.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        .then_some((name, content_type))
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn responses_share_a_file() {
        let read =
            async || super::read(env!("CARGO_MANIFEST_DIR").as_ref(), "Cargo.toml").await.unwrap();
        let first = read().await;
        let second = read().await;
        assert_eq!(first.as_ptr(), second.as_ptr());
    }

    #[test]
    fn no_path_leaves_the_directory() {
        let name = |path| super::file_of(path).map(|(name, _)| name);
        assert_eq!(name("/ui/tasks/db-0.shop"), Some("index.html"));
        assert_eq!(name("/ui/assets/main-X7.js"), Some("main-X7.js"));

        for path in [
            "/ui/assets/../a.js",
            "/ui/assets//etc/a.js",
            "/ui/assets/%2e%2e%2fa.js",
            "/ui/assets/key.pem",
        ] {
            assert_eq!(name(path), None, "{path}");
        }
    }
}
