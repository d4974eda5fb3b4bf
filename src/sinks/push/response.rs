//! What push does with a response, apart from judging its status.

use std::time::{Duration, SystemTime};

use http::{Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;

/// The same as the longest backoff of a retry policy.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(600);
/// A body that is longer or slower than this costs more than a new connection.
const MAX_BODY_BYTES: usize = 256 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// How long an overloaded endpoint wants no requests (RFC 9110, section 10.2.3).
pub fn retry_after<B>(response: &Response<B>) -> Option<Duration> {
    if !matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        return None;
    }

    let text = |name| response.headers().get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    // Some rate limiters send fractions of a second.
    let seconds = text(header::RETRY_AFTER)?.parse().ok().filter(|seconds: &f64| seconds.is_finite()).or_else(|| {
        // The endpoint's clock may differ from this one.
        let now = date(header::DATE).unwrap_or_else(SystemTime::now);
        Some(date(header::RETRY_AFTER)?.duration_since(now).ok()?.as_secs_f64())
    })?;

    (seconds > 0.0).then(|| Duration::from_secs_f64(seconds.min(MAX_RETRY_AFTER.as_secs_f64())))
}

/// Reads and discards the body. Dropping it unread would close an HTTP/1.1 connection.
pub async fn discard(body: Incoming) {
    let mut body = Limited::new(body, MAX_BODY_BYTES);
    let read = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = tokio::time::timeout(BODY_TIMEOUT, read).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_or_a_date_of_at_most_ten_minutes() {
        for (status, value, expected_ms) in [
            (429, "12", Some(12_000)),
            (503, "1.5", Some(1500)),
            (429, "99999999999999999999999", Some(600_000)),
            (503, "Sun, 06 Nov 1994 08:00:30 GMT", Some(30_000)),
            (503, "Mon, 07 Nov 1994 08:00:00 GMT", Some(600_000)),
            (503, "Sun, 06 Nov 1994 07:00:00 GMT", None),
            (429, "0", None),
            (429, "-1", None),
            (429, "inf", None),
            (429, "", None),
            (500, "12", None),
            (202, "12", None),
        ] {
            let response = Response::builder().status(status).header("date", "Sun, 06 Nov 1994 08:00:00 GMT");
            let response = response.header("retry-after", value).body(()).unwrap();
            assert_eq!(retry_after(&response), expected_ms.map(Duration::from_millis), "{status} {value}");
        }
    }
}
