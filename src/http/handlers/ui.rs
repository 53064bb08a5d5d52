//! Serves the web UI, whose files are embedded in the binary.

use axum::http::{HeaderValue, Uri};

use crate::http::error::HttpError;
use crate::http::response::ApiResponse;

/// The path, content type and content of a file.
type Asset = (&'static str, &'static str, &'static str);

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SVG: &str = "image/svg+xml";
const SCRIPT: &str = "text/javascript; charset=utf-8";

const ASSETS: [Asset; 18] = [
    ("/ui", HTML, include_str!("../ui/index.html")),
    ("/ui/style.css", CSS, include_str!("../ui/style.css")),
    ("/ui/icon.svg", SVG, include_str!("../ui/icon.svg")),
    ("/ui/page.js", SCRIPT, include_str!("../ui/page.js")),
    ("/ui/views.js", SCRIPT, include_str!("../ui/views.js")),
    ("/ui/widgets.js", SCRIPT, include_str!("../ui/widgets.js")),
    ("/ui/cluster.js", SCRIPT, include_str!("../ui/cluster.js")),
    ("/ui/topics.js", SCRIPT, include_str!("../ui/topics.js")),
    ("/ui/channels.js", SCRIPT, include_str!("../ui/channels.js")),
    ("/ui/nsqds.js", SCRIPT, include_str!("../ui/nsqds.js")),
    ("/ui/events.js", SCRIPT, include_str!("../ui/events.js")),
    ("/ui/idle.js", SCRIPT, include_str!("../ui/idle.js")),
    ("/ui/explain.js", SCRIPT, include_str!("../ui/explain.js")),
    ("/ui/table.js", SCRIPT, include_str!("../ui/table.js")),
    ("/ui/links.js", SCRIPT, include_str!("../ui/links.js")),
    ("/ui/api.js", SCRIPT, include_str!("../ui/api.js")),
    ("/ui/dom.js", SCRIPT, include_str!("../ui/dom.js")),
    ("/ui/format.js", SCRIPT, include_str!("../ui/format.js")),
];

/// The paths of the web UI and its files.
pub(in crate::http) fn paths() -> impl Iterator<Item = &'static str> {
    ASSETS.iter().map(|(path, _, _)| *path)
}

/// GET /ui, and the files that it loads.
pub(in crate::http) async fn asset(uri: Uri) -> Result<ApiResponse, HttpError> {
    let found = ASSETS.iter().find(|(path, _, _)| *path == uri.path());
    let (_, content_type, content) = found.ok_or(HttpError::NotFound)?;
    Ok(ApiResponse::ui_asset(
        HeaderValue::from_static(content_type),
        content,
    ))
}
