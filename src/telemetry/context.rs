//! W3C Trace Context in request headers and message attributes.

use std::collections::HashMap;

use http::HeaderMap;
use opentelemetry::{
    Context,
    propagation::TextMapPropagator,
    trace::{SpanContext, TraceContextExt},
};
use opentelemetry_http::HeaderInjector;
use opentelemetry_sdk::propagation::TraceContextPropagator;

/// The attribute in which Google's clients write the context that a message was created in.
pub const CREATED_BY: &str = "googclient_traceparent";
/// The attribute with the `tracestate` of that context.
pub(super) const CREATED_BY_STATE: &str = "googclient_tracestate";
/// The longest `tracestate` that is kept; the standard asks for at least this much.
const MAX_STATE_BYTES: usize = 512;

tokio::task_local! {
    static CALLER: SpanContext;
}

/// Runs a future as part of the caller's trace.
pub(crate) async fn with_caller<F: Future>(caller: Option<SpanContext>, future: F) -> F::Output {
    match caller {
        Some(caller) => CALLER.scope(caller, future).await,
        None => future.await,
    }
}

/// The span that the current request named in its headers.
pub(crate) fn caller() -> Option<SpanContext> {
    CALLER.try_with(SpanContext::clone).ok()
}

/// An invalid `traceparent` gives `None`, and an invalid `tracestate` is left out.
pub(crate) fn parse<'s>(traceparent: &str, tracestate: impl IntoIterator<Item = &'s str>) -> Option<SpanContext> {
    // The propagator does not check the lengths of the fields.
    if !traceparent.split('-').take(4).map(str::len).eq([2, 32, 16, 2]) {
        return None;
    }
    let mut bytes = 0;
    let members = tracestate.into_iter().flat_map(|list| list.split(',')).map(str::trim).filter(|member| !member.is_empty());
    let members = members.take_while(|member| {
        bytes += member.len() + 1;
        bytes <= MAX_STATE_BYTES + 1
    });
    let state = members.collect::<Vec<_>>().join(",");
    let fields = HashMap::from([("traceparent".to_owned(), traceparent.to_owned()), ("tracestate".to_owned(), state)]);
    let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &fields);
    Some(context.span().span_context().clone()).filter(SpanContext::is_valid)
}

pub(crate) fn extract(headers: &HeaderMap) -> Option<SpanContext> {
    parse(
        headers.get("traceparent")?.to_str().ok()?,
        headers.get_all("tracestate").iter().filter_map(|value| value.to_str().ok()),
    )
}

/// Adds the trace headers, unless there is a `traceparent` already.
pub(crate) fn inject(span: SpanContext, headers: &mut HeaderMap) {
    if !headers.contains_key("traceparent") {
        let mut own = HeaderMap::new();
        TraceContextPropagator::new()
            .inject_context(&Context::new().with_remote_span_context(span), &mut HeaderInjector(&mut own));
        for (name, value) in own.iter().filter(|(_, value)| !value.is_empty()) {
            headers.entry(name).or_insert_with(|| value.clone());
        }
    }
}

#[allow(clippy::unwrap_used)]
#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn a_traceparent_is_read_and_written() {
        let span = parse(GOOD, None).unwrap();
        assert!(span.is_sampled());
        assert_eq!((span.trace_id().to_bytes()[0], span.span_id().to_bytes()[7]), (0x0a, 0x31));

        let mut headers = HeaderMap::new();
        inject(span, &mut headers);
        assert_eq!(headers["traceparent"], GOOD);

        assert!(!parse(&GOOD.replace("-01", "-00"), None).unwrap().is_sampled());
        // A later version with more at its end, and flags that are not known yet.
        assert!(parse(&format!("{}-more", GOOD.replacen("00", "01", 1).replace("-01", "-ff")), None).unwrap().is_sampled());
    }

    #[test]
    fn what_is_no_traceparent_is_passed_over() {
        let zeros = |count| "0".repeat(count);
        for text in [
            "",
            "x",
            &GOOD[..54],
            &format!("{GOOD}-more"),
            &format!("{GOOD}0"),
            &GOOD.replacen("00", "ff", 1),
            &GOOD.to_uppercase(),
            &GOOD.replace('-', "_"),
            &format!("00-{}-b7ad6b7169203331-01", zeros(32)),
            &format!("00-0af7651916cd43dd8448eb211c80319c-{}-01", zeros(16)),
            &format!("é{}", &GOOD[2..]),
        ] {
            assert_eq!(parse(text, None), None, "{text}");
        }
    }
}
