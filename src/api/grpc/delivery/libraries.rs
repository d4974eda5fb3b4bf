//! How Google's client libraries differ in what they need from a response.

use tonic::metadata::MetadataMap;

use crate::{api::proto::pubsub::StreamingPullRequest, connector::session::EmptyResponse, rules::client_library::ClientLibrary};

/// gRPC's C core accepts 8 KiB of metadata by default, in base64. Beyond that, its caller sees another error.
const C_CORE_LIST_BYTES: usize = 5 << 10;

/// What a library concludes about an ack ID that an exactly-once error does not list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unlisted {
    /// The ID succeeded, unless the list is empty.
    Succeeded,
    /// The ID succeeded, even if the list is empty.
    AlwaysSucceeded,
    /// The status code applies to the ID: it is retried after ABORTED, and has failed after FAILED_PRECONDITION.
    FollowsCode,
    /// The ID failed. The list is read only with Google's code and reason.
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Library {
    pub unlisted: Unlisted,
    /// The size limit for the list of ack IDs in a gRPC status.
    pub max_list_bytes: usize,
    /// An error from a lease extension also affects other messages, so it is avoided where possible and never retryable.
    pub has_fragile_extensions: bool,
    /// An exactly-once ack counts as successful after any error without details, such as a timeout in the client.
    pub needs_error_details: bool,
    pub empty_response: EmptyResponse,
}

/// Current Java, Rust, and any caller that is not recognized.
const DEFAULT: Library = Library {
    unlisted: Unlisted::Succeeded,
    max_list_bytes: usize::MAX,
    has_fragile_extensions: false,
    needs_error_details: false,
    empty_response: EmptyResponse::Never,
};
const BY_CODE: Library = Library { unlisted: Unlisted::FollowsCode, max_list_bytes: C_CORE_LIST_BYTES, ..DEFAULT };

/// Java before 1.139, or without a version, as in some repackaged JAR files.
const OLD_JAVA: Library = Library { unlisted: Unlisted::AlwaysSucceeded, ..DEFAULT };

/// The keys are the language tokens of the `x-goog-api-client` header.
const LIBRARIES: [(&str, Library); 6] = [
    ("gl-go", BY_CODE),
    // Python extends nothing else while it retries an extension, and logs a warning for each ID that failed.
    ("gl-python", Library { has_fragile_extensions: true, needs_error_details: true, ..BY_CODE }),
    // After each stream that ends without a response, version 5 waits longer before it opens the next, up to a minute.
    ("gl-node", Library { empty_response: EmptyResponse::Always, ..BY_CODE }),
    // Version 3.27 does the same, and stops after 100 such streams, except for those that end with UNAVAILABLE after 45 seconds
    // or more. With exactly-once delivery, an empty response blocks it. .NET accepts 64 KiB of headers.
    ("gl-dotnet", Library { empty_response: EmptyResponse::UnlessExactlyOnce, max_list_bytes: 44 << 10, ..DEFAULT }),
    // Over gRPC, PHP reads only the separate `ErrorInfo` trailer, which is omitted above 2 KiB.
    ("gl-php", Library { unlisted: Unlisted::Failed, max_list_bytes: 1900, ..DEFAULT }),
    // Ruby's listener applies FAILED_PRECONDITION to the whole request, and drops the new messages whose first extension is in it.
    // Google's INVALID_ARGUMENT would be worse: there, version 3.4 confuses the callbacks of acks with those of extensions, so
    // that an ack gets no result, or that of an extension. Only direct callers of the API read the list.
    ("gl-ruby", Library { max_list_bytes: C_CORE_LIST_BYTES, has_fragile_extensions: true, ..DEFAULT }),
];

impl Library {
    pub fn of(metadata: &MetadataMap) -> Self {
        Self::named_in(header(metadata, "x-goog-api-client"))
    }

    /// Node.js opens its streams without the `x-goog-api-client` header.
    pub fn of_stream(metadata: &MetadataMap) -> Self {
        if is_node(metadata) { Self::named_in("gl-node") } else { Self::of(metadata) }
    }

    fn named_in(tokens: &str) -> Self {
        if is_old_java(tokens) {
            return OLD_JAVA;
        }

        let mut names = tokens.split(' ').filter_map(|token| token.split('/').next());
        let found = names.find_map(|name| LIBRARIES.iter().find(|(known, _)| *known == name));
        found.map_or(DEFAULT, |(_, library)| *library)
    }
}

/// Tells the libraries' subscribers from their generated clients, which leave receipts to the application.
pub(super) fn reader(metadata: &MetadataMap, first: &StreamingPullRequest) -> ClientLibrary {
    let tokens = header(metadata, "x-goog-api-client");
    let has = |name: &str| tokens.split(' ').any(|token| token.split('/').next() == Some(name));

    // Some subscribers share these tokens with other programs, so their remaining marks are required too.
    let is_uuid = first.client_id.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
    let is_routed = metadata.contains_key("x-goog-request-params");
    let is_node = lacks_lasting_id(metadata) && (metadata.contains_key("grpc-timeout") || first.protocol_version > 0);
    // On a channel that the program has made, as for an emulator, Java sends no tokens.
    let is_java = has("gl-java") || header(metadata, "user-agent").contains("grpc-java");

    let marks = [
        (ClientLibrary::NodeJs, is_node && is_uuid),
        (ClientLibrary::NodeJs5, is_node && first.client_id.is_empty()),
        (ClientLibrary::Go, has("gl-go") && has("gccl")),
        (ClientLibrary::Ruby, has("gl-ruby") && has("gccl")),
        (ClientLibrary::Rust, has("gl-rust") && has("gccl")),
        (ClientLibrary::Java, is_java && is_uuid && is_routed),
        (ClientLibrary::Python, has("gl-python") && is_uuid && is_routed),
        (ClientLibrary::PythonOrGenerated, has("gl-python") && is_uuid),
        (ClientLibrary::CSharp, has("gl-dotnet")),
    ];
    marks.into_iter().find_map(|(reader, is_marked)| is_marked.then_some(reader)).unwrap_or_default()
}

/// The subscriber of Node.js has a new `client_id` on each stream, and none in version 5. Its generated client leaves the ID to the
/// application, and sends `x-goog-api-client`.
pub(super) fn lacks_lasting_id(metadata: &MetadataMap) -> bool {
    is_node(metadata) && header(metadata, "x-goog-api-client").is_empty()
}

fn is_node(metadata: &MetadataMap) -> bool {
    header(metadata, "user-agent").contains("grpc-node-js/")
}

fn is_old_java(tokens: &str) -> bool {
    let value = |prefix: &str| tokens.split(' ').find_map(|token| token.strip_prefix(prefix));
    let minor_version = || value("gapic/1.").or_else(|| value("gccl/1."))?.split('.').next()?.parse::<u32>().ok();
    value("gl-java/").is_some() && minor_version().is_none_or(|minor| minor < 139)
}

fn header<'a>(metadata: &'a MetadataMap, name: &str) -> &'a str {
    metadata.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscriber_is_told_from_its_generated_client() {
        let uuid = "0e5ac2d4-7a53-4c0b-9d3e-1f6f0b1c2d3e";
        for (agent, tokens, client_id, is_routed, expected) in [
            ("grpc-node-js/1.14", "", uuid, false, ClientLibrary::NodeJs),
            ("grpc-node-js/1.14", "", "", false, ClientLibrary::NodeJs5),
            ("grpc-node-js/1.14", "", "worker", false, ClientLibrary::Other),
            ("grpc-node-js/1.14", "gl-node/20 gapic/6.3", uuid, false, ClientLibrary::Other),
            ("grpc-go/1.71", "gl-go/1.24 gccl/2.9 gapic/2.9", uuid, true, ClientLibrary::Go),
            ("grpc-go/1.71", "gl-go/1.24 gapic/2.9", uuid, true, ClientLibrary::Other),
            ("grpc-python/1.76", "gl-python/3.11 gapic/2.44", uuid, true, ClientLibrary::Python),
            ("grpc-python/1.76", "gl-python/3.11 gapic/2.44", uuid, false, ClientLibrary::PythonOrGenerated),
            ("grpc-python/1.76", "gl-python/3.11 gapic/2.44", "worker", true, ClientLibrary::Other),
            ("grpc-java-netty/1.76", "", uuid, true, ClientLibrary::Java),
            ("grpc-java-netty/1.76", "gl-java/17 gapic/1.160", uuid, false, ClientLibrary::Other),
            ("grpc-ruby/1.51", "gl-ruby/3.1 gccl/3.4", uuid, true, ClientLibrary::Ruby),
            ("grpc-ruby/1.51", "gl-ruby/3.1 gapic/1.14", uuid, false, ClientLibrary::Other),
            ("tonic/0.14", "gl-rust/1.90 gccl/1.7", uuid, true, ClientLibrary::Rust),
            ("grpc-dotnet/2.71", "gl-dotnet/8.0 gapic/3.36", "", false, ClientLibrary::CSharp),
        ] {
            let mut metadata = MetadataMap::new();
            metadata.insert("user-agent", agent.parse().unwrap());
            metadata.insert("x-goog-api-client", tokens.parse().unwrap());
            if is_routed {
                metadata.insert("x-goog-request-params", "subscription=jobs".parse().unwrap());
            }

            let first = StreamingPullRequest { client_id: client_id.into(), ..Default::default() };
            assert_ne!(reader(&metadata, &first), ClientLibrary::NodeJs, "without a deadline");

            metadata.insert("grpc-timeout", "1800S".parse().unwrap());
            assert_eq!(reader(&metadata, &first), expected, "{agent} {tokens} {client_id}");
        }
    }

    #[test]
    fn a_library_is_recognized_by_a_whole_token_in_any_position() {
        assert_eq!(Library::named_in("gax/2.14 gl-go/1.24 grpc/1.71"), BY_CODE);
        for other in ["", "x-gl-go/1", "gl-golang/1", "gl-java/17 gapic/1.139.0", "gl-java/17 gccl/1.160.0"] {
            assert_eq!(Library::named_in(other), DEFAULT, "{other}");
        }
    }
}
