//! Replaces push endpoints during a migration, and reports the function triggers that need it.

use clap::Args;
use serde_json::Value;

use crate::model::trigger;

/// The `--push-endpoint` arguments of `import` and `cutover`.
#[derive(Debug, Clone, Args)]
pub struct EndpointMap {
    /// Replace a push endpoint, or its beginning, at the destination; both are URLs; may be repeated
    #[arg(long = "push-endpoint", value_name = "OLD=NEW", value_parser = parse_mapping)]
    mappings: Vec<(String, String)>,
}

/// Splits before the last URL, because a query can contain `=`.
fn parse_mapping(text: &str) -> Result<(String, String), String> {
    let at = text.rfind("=http://").max(text.rfind("=https://"));
    let is_url = |url: &str| origin(url).is_some() && url.bytes().all(|b| b.is_ascii_graphic());
    match at.map(|at| (&text[..at], &text[at + 1..])) {
        Some((old, new)) if is_url(old) && is_url(new) => Ok((old.to_owned(), new.to_owned())),
        _ => Err("must be two http or https URLs, such as https://resize.run.app=http://resize:8080".into()),
    }
}

/// The scheme, host and port. The rest of an endpoint may hold secrets.
fn origin(url: &str) -> Option<String> {
    let uri: http::Uri = url.parse().ok()?;
    let scheme = uri.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))?;
    let address = uri.authority()?.as_str().rsplit('@').next()?;
    let has_valid_port = address == uri.host()? || uri.port_u16().is_some_and(|port| port > 0);
    (has_valid_port && !uri.host()?.is_empty()).then(|| format!("{scheme}://{address}"))
}

/// The part of `endpoint` after `old`, which must end at the end of the host, of a path segment or of a query parameter.
fn remainder<'a>(endpoint: &'a str, old: &str) -> Option<&'a str> {
    endpoint.strip_prefix(old.trim_end_matches('/')).filter(|rest| rest.is_empty() || rest.starts_with(['/', '?', '&']))
}

fn path_and_query(url: &str) -> (&str, &str) {
    let url = url.split('#').next().unwrap_or_default();
    url.split_once('?').unwrap_or((url, ""))
}

fn endpoint(config: &Value) -> &str {
    config["pushEndpoint"].as_str().unwrap_or_default()
}

impl EndpointMap {
    /// The endpoint with the longest matching mapping applied, if one matches. A trigger's new endpoint always requests
    /// CloudEvents, which functions of both generations need to receive the topic and the ordering key.
    pub fn map(&self, old: &str, topic: &str) -> Option<String> {
        let matches = self.mappings.iter().filter_map(|(prefix, new)| Some((remainder(old, prefix)?, new)));
        let (rest, new) = matches.min_by_key(|(rest, _)| rest.len())?;
        let (base, new_query) = path_and_query(new);
        let (path, old_query) = rest.strip_prefix('&').map_or_else(|| path_and_query(rest), |query| ("", query));
        let mut url =
            if path.is_empty() || path == "/" { base.to_owned() } else { format!("{}{path}", base.trim_end_matches('/')) };
        append_query(&mut url, new_query);
        append_query(&mut url, old_query);
        if trigger::receiver(old).is_some() && !trigger::expects_cloud_events(&url) {
            append_query(&mut url, &trigger::cloud_events_parameter(topic));
        }
        Some(url)
    }

    /// What to do about a push endpoint, if it is a trigger that no mapping matches.
    pub fn unmapped_trigger(&self, endpoint: &str) -> Option<String> {
        let receiver = trigger::receiver(endpoint).filter(|_| self.map(endpoint, "").is_none())?;
        let origin = origin(endpoint).unwrap_or_else(|| "OLD".into());
        Some(format!("it triggers {receiver}; if that runs at Google, deploy it elsewhere and pass --push-endpoint {origin}=URL"))
    }

    /// Maps the endpoints of a resource file. Returns a line for each trigger, each other mapped endpoint and each unused mapping.
    pub fn apply(&self, document: &mut Value) -> Vec<String> {
        let mut lines = Vec::new();
        let mut unused: Vec<_> = self.mappings.iter().map(|(old, _)| old).collect();
        for subscription in document["subscriptions"].as_array_mut().into_iter().flatten() {
            let (name, config) = (subscription["name"].as_str().unwrap_or_default(), &subscription["pushConfig"]);
            unused.retain(|old| remainder(endpoint(config), old).is_none());
            let receiver = trigger::receiver(endpoint(config));
            if receiver.is_some() && subscription["deadLetterPolicy"].is_null() {
                lines.push(format!("differs: {name}: failed events are retried until retention ends; add a dead-letter policy"));
            }
            lines.extend(self.unmapped_trigger(endpoint(config)).map(|text| format!("trigger: {name}: {text}")));
            let Some(mapped) = self.map(endpoint(config), subscription["topic"].as_str().unwrap_or_default()) else { continue };
            let new = origin(&mapped).unwrap_or_default();
            lines.push(match receiver {
                Some(receiver) => format!("trigger: {name}: it triggers {receiver}, now at {new}"),
                None => format!("mapped: {name}: it now pushes to {new}"),
            });
            subscription["pushConfig"]["pushEndpoint"] = mapped.into();
        }
        let unused = unused.into_iter().filter_map(|old| origin(old));
        lines.extend(unused.map(|old| format!("warning: a --push-endpoint for {old} matches no subscription")));
        lines
    }
}

fn append_query(url: &mut String, query: &str) {
    if !query.is_empty() {
        url.push(if url.contains('?') { '&' } else { '?' });
        url.push_str(query);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    fn map(mappings: &str) -> EndpointMap {
        EndpointMap { mappings: mappings.split_whitespace().map(|text| parse_mapping(text).unwrap()).collect() }
    }

    #[test]
    fn the_longest_prefix_is_replaced_and_triggers_request_cloud_events() {
        // `*` stands for Eventarc's parameter.
        let expand = |text: &str| text.replace('*', "__GCP_CloudEventsMode=CUSTOM_PUBSUB_projects%2Fp%2Ftopics%2Ft");
        for (mappings, old, expected) in [
            ("https://a=http://b:81", "https://a/hook?key=1", "http://b:81/hook?key=1"),
            ("https://a/=http://b/in/", "https://a/hook", "http://b/in/hook"),
            ("https://a=http://b https://a/x=http://c", "https://a/x/y", "http://c/y"),
            ("https://a=http://b", "https://a.example/", ""),
            ("https://a/x=http://b", "https://a/xy", ""),
            ("https://a/?k=1=http://b/?k=2", "https://a/?k=1&z=3", "http://b/?k=2&z=3"),
            ("https://a=http://b/fn?key=1", "https://a/?*", "http://b/fn?key=1&*"),
            ("https://a/?*=http://b/", "https://a/?*", "http://b/?*"),
            ("https://a=http://b", "https://a/_ah/t?pubsub_trigger=true", "http://b/_ah/t?pubsub_trigger=true&*"),
        ] {
            let mapped = map(&expand(mappings)).map(&expand(old), "projects/p/topics/t");
            assert_eq!(mapped.unwrap_or_default(), expand(expected), "{mappings} {old}");
        }
    }

    #[test]
    fn a_mapping_is_two_urls() {
        for text in
            ["https://a", "a=http://b", "https://a=b", "https://a=http://", "https://a=http://b:99999", "https://a=http://b c"]
        {
            assert!(parse_mapping(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_report_names_triggers_and_unused_mappings_without_secrets() {
        let subscription =
            |name: &str, url: &str| json!({"name": name, "pushConfig": {"pushEndpoint": url}, "deadLetterPolicy": {}});
        let mut document = json!({"subscriptions": [
            subscription("first", "https://user:secret@a/?pubsub_trigger=true"),
            subscription("second", "https://b/?__GCP_CloudEventsMode=x&token=secret"),
            subscription("hook", "https://c/"),
            {"name": "pull"},
        ]});
        assert_eq!(
            map("https://b=http://new https://typo=http://new").apply(&mut document),
            [
                "trigger: first: it triggers a first-generation function; if that runs at Google, deploy it elsewhere and pass \
                 --push-endpoint https://a=URL",
                "trigger: second: it triggers a function or service behind Eventarc, now at http://new",
                "warning: a --push-endpoint for https://typo matches no subscription",
            ]
        );
        assert_eq!(endpoint(&document["subscriptions"][1]["pushConfig"]), "http://new?__GCP_CloudEventsMode=x&token=secret");
    }
}
