//! The fuzz targets that `tests/parsers/fuzz` builds. `FUZZ_TARGET` selects one.

#![no_main]
#![allow(dead_code, unused_imports)]

mod authority;
mod frames;
mod goaway;
mod json;
mod model;
mod query;
mod rules;
mod selection;
mod syntax;
mod template;

mod util {
    pub mod lenient_base64;
    pub mod rfc3339;
}

/// The one generated type that the REST parsers use.
mod api {
    pub mod proto {
        pub mod rpc {
            pub mod bad_request {
                #[derive(Debug, Default)]
                pub struct FieldViolation {
                    pub field: String,
                    pub description: String,
                }
            }
        }
    }
}

use std::{
    fs,
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll, Waker},
};

use model::{Definition, EncodedMessage, Encoding};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};
use rules::{filter::Filter, schema::CompiledSchema};
use tokio::io::{AsyncRead, ReadBuf};

type Target = Box<dyn Fn(&[u8]) + Send + Sync>;

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_TARGET").expect("FUZZ_TARGET");
    let (seeds, target) = target(&name);
    for (index, seed) in seeds.iter().enumerate() {
        fs::write(path(&format!("corpus/{name}/seed-{index}")), seed).unwrap();
    }
    target
});

libfuzzer_sys::fuzz_target!(init: { LazyLock::force(&TARGET); }, |data: &[u8]| TARGET(data));

fn path(name: &str) -> String {
    format!("{}/{name}", env!("CARGO_MANIFEST_DIR"))
}

fn seed(name: &str) -> Vec<u8> {
    fs::read(path(&format!("seeds/{name}"))).unwrap()
}

fn text(data: &[u8]) -> String {
    String::from_utf8_lossy(data).into_owned()
}

fn descriptors(file: &str) -> Vec<u8> {
    let mut compiler = protox::Compiler::new([path("seeds"), path("proto")]).unwrap();
    compiler.include_imports(true).open_file(file).unwrap().encode_file_descriptor_set()
}

fn compiled(files: &[u8]) -> Definition {
    Definition::CompiledProto { root_message: "M".into(), files: files.to_vec() }
}

fn requests() -> [MessageDescriptor; 3] {
    let pool = DescriptorPool::decode(&descriptors("google/pubsub/v1/pubsub.proto")[..]).unwrap();
    ["UpdateSubscription", "Publish", "Seek"]
        .map(|name| pool.get_message_by_name(&format!("google.pubsub.v1.{name}Request")).unwrap())
}

fn definitions(make: fn(&[u8]) -> Definition) -> Target {
    Box::new(move |data| {
        let Ok(schema) = CompiledSchema::compile(&make(data)) else { return };
        let stored = CompiledSchema::compile_stored(&make(data)).expect("an accepted definition compiles once it is stored");
        let _ = (schema.follows(&stored), schema.validate(data, Encoding::Binary), schema.validate(b"{}", Encoding::Json));
    })
}

fn messages(definition: Definition) -> Target {
    let schema = CompiledSchema::compile(&definition).unwrap();
    Box::new(move |data| _ = (schema.validate(data, Encoding::Binary), schema.validate(data, Encoding::Json)))
}

/// The seed inputs and the function of a target.
fn target(name: &str) -> (Vec<Vec<u8>>, Target) {
    let message = EncodedMessage::encode(b"data", [("a", "1"), ("b", "")], "key");
    let requests = requests();
    match name {
        "avro" => (vec![seed("event.avsc")], definitions(|data| Definition::Avro(text(data)))),
        "proto" => (vec![seed("edition.proto"), seed("proto2.proto")], definitions(|data| Definition::Proto(text(data)))),
        "proto_compiled" => {
            let edition = b"\x0a\x25\x22\x16\x0a\x01M\x12\x11\x0a\x02id\x18\x01\x20\x01\x28\x05\x42\x05\xaa\x01\x02\x08\x03\x62\x08editions\x70\xe8\x07";
            (vec![descriptors("proto2.proto"), edition.into()], definitions(compiled))
        }
        "avro_message" => (
            vec![r#"{"u":{"long":1},"m":{"k":[1.5]},"e":"A","f":{"a.b.F":"x"}}"#.into(), b"\0\x02\x02k\0\0\0\0x".into()],
            messages(Definition::Avro(text(&seed("event.avsc")))),
        ),
        "proto_message" => (
            vec![
                r#"{"any":{"@type":"t/M","timestamp":"2020-01-01T00:00:00.5+01:00"},"duration":"-1.5s","byFlag":{"true":{}}}"#
                    .into(),
                r#"{"int64Field":"1e3","bytesField":"AA==","values":[null,{}],"choice":"B","floatValue":"NaN"}"#.into(),
                b"\x18\x01\xd2\x01\x03\x52\x01a".into(),
            ],
            messages(compiled(&descriptors("types.proto"))),
        ),
        "filter" => (
            vec![r#"NOT attributes:a AND (hasPrefix(attributes.b, "\u00e9") OR -attributes."c" != "x")"#.into()],
            Box::new(move |data| {
                _ = Filter::parse(&text(data)).map(|filter| filter.matches(&message)).map_err(|e| e.to_string())
            }),
        ),
        "message" => (
            vec![message.wire().to_vec()],
            Box::new(|data| {
                let Ok(message) = EncodedMessage::scan(data.to_vec().into()) else { return };
                let mut stored = Vec::new();
                message.seal(7, 1234, &mut stored);
                assert_eq!(EncodedMessage::sealed(&stored), Some(("7", 1234)));
                assert_eq!(EncodedMessage::scan(stored.into()), Ok(message));
            }),
        ),
        "json" => (
            vec![
                r#"{"messages":[{"data":"aGk=","attributes":{"a":"\ud83d\ude00\n"}}],"time":"2020-01-01T00:00:00Z"}"#.into(),
                "{subscription:{ackDeadlineSeconds:1e1,retryPolicy:{minimumBackoff:'1.5s'},state:1,},updateMask:'a,bC'}".into(),
            ],
            Box::new(move |data| {
                match (serde_json::from_slice::<serde_json::Value>(data), syntax::parse(data)) {
                    (Ok(standard), Ok(ours)) => assert_eq!(standard, ours),
                    (Ok(_), Err(error)) => assert!(error.starts_with("The request has more than"), "{error}"),
                    (Err(_), _) => {}
                }
                requests.iter().for_each(|request| _ = json::read_body(&mut DynamicMessage::new(request.clone()), data));
            }),
        ),
        "query" => {
            let route = template::Template::parse("/v1/{topic=projects/*/topics/*}:publish").unwrap();
            let query = "subscription.ackDeadlineSeconds=1&updateMask=a%2Cb&fields=subscription(name,labels/a)&$alt=json";
            let target = move |data: &[u8]| {
                let text = text(data);
                let _ = (route.matches(&template::Path::new(&text)), query::format(&text));
                let _ = query::read(&mut DynamicMessage::new(requests[0].clone()), &text);
                let _ = selection::Selection::parse(&query::fields(&text)).map(|selection| selection.unknown_in(&requests[0]));
            };
            (vec![query.into(), "/v1/projects/p/topics/a%2Bb:publish".into()], Box::new(target))
        }
        "wire" => (
            vec![descriptors("proto2.proto")],
            Box::new(|data| {
                let descriptor = prost_reflect::ReflectMessage::descriptor(&prost_types::FileDescriptorSet::default());
                let counted = rules::wire::count_elements(&descriptor, data, usize::MAX).unwrap();
                // Also when decoding fails halfway, it has allocated no more than was counted.
                let mut set = prost_types::FileDescriptorSet::default();
                let _ = set.merge(data);
                assert!(
                    set.file.iter().map(|file| 1 + file.message_type.len() + file.dependency.len()).sum::<usize>() <= counted
                );
            }),
        ),
        "authority" => (
            vec![b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x10\x01\x04\0\0\0\x01\x40\x0a:authority\x03a,b".into()],
            Box::new(|data| {
                let [whole, bytewise] = [usize::MAX, 1].map(|size| {
                    let (mut bytes, mut repair) = (data.to_vec(), authority::AuthorityRepair::default());
                    (bytes.chunks_mut(size).all(|chunk| repair.apply(chunk)), bytes)
                });
                assert_eq!(whole, bytewise);
            }),
        ),
        "goaway" => {
            let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice();
            let shutdown_reply = b"\0\0\x08\x06\x01\0\0\0\0\x0b\x7b\xa2\xf0\x8b\x9b\xfe\x54";
            let late_update = b"\0\0\x04\x08\0\0\0\0\x01\0\0\0\x05";
            let target = |data: &[u8]| {
                let whole = filter_late_streams(data, data.len() + 1);
                assert!(data.len() - whole.len() < frames::FRAME_HEADER_BYTES);

                for size in [1, 13] {
                    assert_eq!(filter_late_streams(data, size), whole);
                }
            };
            (vec![[preface, shutdown_reply, late_update].concat()], Box::new(target))
        }
        _ => panic!("no fuzz target {name}"),
    }
}

/// What h2 receives from a client that sends `data`, in reads of at most `size` bytes.
fn filter_late_streams(mut data: &[u8], size: usize) -> Vec<u8> {
    let mut context = Context::from_waker(Waker::noop());
    let mut filter = goaway::LateStreamFilter::default();
    let mut buffer = vec![0; size];
    let mut received = Vec::new();

    loop {
        let mut into = ReadBuf::new(&mut buffer);
        let result = filter.poll_read(&mut into, |into| Pin::new(&mut data).poll_read(&mut context, into));
        assert!(matches!(result, Poll::Ready(Ok(()))));

        if into.filled().is_empty() {
            return received;
        }
        received.extend_from_slice(into.filled());
    }
}
