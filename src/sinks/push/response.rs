//! What push does with a response, apart from judging its status.

use std::time::Duration;

use http::{Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;

use crate::util::retry;

/// A body that is longer or slower than this costs more than a new connection.
const MAX_BODY_BYTES: usize = 256 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// How long an overloaded endpoint wants no requests.
pub fn retry_after<B>(response: &Response<B>) -> Option<Duration> {
    let is_overloaded = matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
    if is_overloaded { retry::retry_after(response.headers()) } else { None }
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
