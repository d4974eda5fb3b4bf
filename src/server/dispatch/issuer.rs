//! The public documents of the issuer of push tokens.

use std::sync::Arc;

use http::{HeaderValue, Response, StatusCode, header};
use tonic::body::Body;

use super::Answer;

/// A document of the issuer of push tokens.
pub(super) fn issuer_page(issuer: Option<Arc<crate::sinks::push::Issuer>>, path: String) -> Answer {
    Box::pin(async move {
        let page = match issuer {
            Some(issuer) => issuer.document(&path).await.map_err(|error| error.to_string()),
            None => Err("The broker is not ready yet.".to_owned()),
        };
        let (status, body, cache) = match page {
            Ok(page) => (StatusCode::OK, page.body, format!("public, max-age={}", page.max_age_seconds)),
            Err(text) => (StatusCode::SERVICE_UNAVAILABLE, format!("{text}\n"), "no-store".to_owned()),
        };
        let kind = if status == StatusCode::OK { "application/json; charset=UTF-8" } else { "text/plain; charset=utf-8" };
        let mut answer = Response::new(Body::new(body));
        *answer.status_mut() = status;
        answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        if let Ok(cache) = HeaderValue::try_from(cache) {
            answer.headers_mut().insert(header::CACHE_CONTROL, cache);
        }
        Ok(answer)
    })
}
