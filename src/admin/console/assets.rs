//! The scripts and styles that are compiled into the binary.

use std::sync::Arc;

use axum::{Router, routing::get};
use http::{HeaderValue, StatusCode, header};

use super::exchange::respond;
use crate::admin::Admin;

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

const FILES: &[(&str, &str, &str)] = &[
    ("/charts.js", SCRIPT, include_str!("assets/charts.js")),
    ("/console.js", SCRIPT, include_str!("assets/console.js")),
    ("/drafts.js", SCRIPT, include_str!("assets/drafts.js")),
    ("/htmx.js", SCRIPT, include_str!("assets/htmx.min.js")),
    ("/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("/messages.js", SCRIPT, include_str!("assets/messages.js")),
    ("/redrive.js", SCRIPT, include_str!("assets/redrive.js")),
    ("/session.js", SCRIPT, include_str!("assets/session.js")),
    ("/style.css", STYLE, include_str!("assets/style.css")),
    ("/tail.js", SCRIPT, include_str!("assets/tail.js")),
    ("/tail_turns.js", SCRIPT, include_str!("assets/tail_turns.js")),
    ("/theme.js", SCRIPT, include_str!("assets/theme.js")),
    ("/uplot.css", STYLE, include_str!("assets/uplot.min.css")),
    ("/uplot.js", SCRIPT, concat!("/*\n", include_str!("assets/uplot.LICENSE"), "*/\n", include_str!("assets/uplot.min.js"))),
];

/// Browsers may cache the files, because their URLs contain the version.
pub fn routes() -> Router<Arc<Admin>> {
    FILES.iter().fold(Router::new(), |router, &(path, content_type, content)| {
        let serve = move || async move {
            let mut response = respond(StatusCode::OK, content_type, content);
            response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("private, max-age=86400"));
            response
        };
        router.route(path, get(serve))
    })
}
