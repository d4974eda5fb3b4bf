//! The mirror's `/metrics` and `/healthz`.

use std::{
    convert::Infallible,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;

use super::progress::Progress;
use crate::telemetry::exposition::{CONTENT_TYPE, Kind, Sink, Text};

const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// A name after `landline_mirror_`, its description and its value.
type Family = (&'static str, &'static str, fn(&Progress) -> f64);

const FAMILIES: [Family; 8] = [
    ("copied_messages_total", "Messages that the destination confirmed", |route| route.copied.load(Relaxed) as f64),
    ("copied_bytes_total", "Size of the copied messages", |route| route.bytes.load(Relaxed) as f64),
    ("rejected_messages_total", "Rejections by the destination", |route| route.refused.load(Relaxed) as f64),
    ("parked_messages_total", "Rejected messages written to the park file", |route| route.parked.load(Relaxed) as f64),
    ("errors_total", "Failed calls to either endpoint", |route| route.errors.load(Relaxed) as f64),
    ("outstanding_messages", "Messages received and not yet confirmed", |route| route.waiting.load(Relaxed) as f64),
    ("lag_seconds", "Age of the oldest outstanding message", |route| route.lag_ms.load(Relaxed) as f64 / 1000.0),
    ("stalled", "1 if the route is stalled", |route| f64::from(route.stall().is_some())),
];

pub(super) async fn serve(listener: TcpListener, routes: Vec<Arc<Progress>>) {
    let routes = Arc::new(routes);
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        let routes = routes.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            std::future::ready(Ok::<_, Infallible>(respond(request.uri().path(), &routes)))
        });
        crate::util::task::spawn(http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service));
    }
}

fn respond(path: &str, routes: &[Arc<Progress>]) -> Response<String> {
    let (status, body) = match path {
        "/metrics" => (StatusCode::OK, exposition(routes)),
        "/healthz" => match routes.iter().filter_map(|route| Some(route.stall()?.to_string())).collect::<Vec<_>>() {
            stalls if stalls.is_empty() => (StatusCode::OK, "ok\n".into()),
            stalls => (StatusCode::SERVICE_UNAVAILABLE, stalls.join("\n") + "\n"),
        },
        _ => (StatusCode::NOT_FOUND, "not found\n".into()),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE));
    response
}

fn exposition(routes: &[Arc<Progress>]) -> String {
    let mut text = Text::default();
    for (name, about, value) in FAMILIES {
        let name = format!("landline_mirror_{name}");
        text.head(&name, if name.ends_with("_total") { Kind::Counter } else { Kind::Gauge }, about);
        for progress in routes {
            let (route, direction) = (&progress.route, if progress.is_reverse { "reverse" } else { "forward" });
            let labels =
                [("direction", direction), ("subscription", route.subscription.as_str()), ("topic", route.topic.as_str())];
            text.sample(&name, &labels, value(progress));
        }
    }
    text.into_string()
}
