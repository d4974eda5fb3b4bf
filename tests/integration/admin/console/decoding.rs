//! How message data is shown: JSON, Avro and protobuf.

use landline::api::proto::pubsub::PubsubMessage;

use super::{Console, path};
use crate::{
    fixture::{Api, Backend, message, message::Build},
    for_one_backend,
};

for_one_backend!(json_is_only_indented, direction_overrides_are_shown_as_escapes, binary_messages_are_decoded_with_their_schema);

fn json_blocks(html: &str) -> Vec<String> {
    let blocks = html.split("<pre class=\"json\">").skip(1);
    blocks.map(|rest| rest.split("</pre>").next().unwrap().replace("&#34;", "\"")).collect()
}

async fn json_is_only_indented(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (topic, subscription) = api.pair().await;
    let data = r#" {"y":98765432109876543210987,"x":20.50,"x":[1E400,-0,{ },[]],"s":"\u00e9 \"{, :\\"}"#;
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    api.publish_texts(&topic, &[data, &deep, "{\"cut\":"]).await;
    let blocks = json_blocks(&console.page(&format!("{}/messages", path(&subscription))).await);
    let expected = r#"{
  "y": 98765432109876543210987,
  "x": 20.50,
  "x": [
    1E400,
    -0,
    {},
    []
  ],
  "s": "\u00e9 \"{, :\\"
}"#;
    assert_eq!((blocks[0].as_str(), blocks[1].len(), blocks.len()), (expected, 4096, 2));
}

async fn direction_overrides_are_shown_as_escapes(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (topic, subscription) = api.pair().await;
    let name = "a\u{202e}\u{2067}b";
    let messages = [name.to_owned(), format!("[\"{name}\"]")].map(|data| message(&data).key(name).attribute(name, name));
    api.publish(&topic, messages).await;
    let page = console.page(&format!("{}/messages", path(&subscription))).await;
    assert!(page.matches(r"a\u202e\u2067b").count() == 8 && !page.contains(['\u{202e}', '\u{2067}']), "{page}");
}

/// Publishes `data` to a new topic with this schema and returns the path of the page that shows it.
async fn publish(console: &Console, api: &Api, id: &str, definition: &str, data: &[u8]) -> String {
    let project = ("project", api.project.as_str());
    let kind = if definition.starts_with('{') { "Avro" } else { "Protocol Buffers" };
    console.submit("/schemas/new", &[project, ("id", id), ("type", kind), ("definition", definition)]).await;
    console.submit("/topics/new", &[project, ("id", id), ("schema", id), ("encoding", "Binary")]).await;
    let subscription = api.create_subscription(id, &api.topic(id)).await;
    api.publish(&api.topic(id), [PubsubMessage { data: data.to_vec().into(), ..Default::default() }]).await;
    format!("{}/messages", path(&subscription))
}

async fn binary_messages_are_decoded_with_their_schema(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let shown = async |page: &str| json_blocks(&console.page(page).await).concat().replace([' ', '\n'], "");
    let record = |fields: &str| format!(r#"{{"type":"record","name":"R","fields":[{fields}]}}"#);
    let fields = r#"{"name":"id","type":"long"}, {"name":"note","type":["null","string"]},
        {"name":"state","type":{"type":"enum","name":"E","symbols":["NEW","PAID","DONE"]}},
        {"name":"amount","type":{"type":"bytes","logicalType":"decimal","precision":9,"scale":2}},
        {"name":"raw","type":"bytes"}, {"name":"ratios","type":{"type":"array","items":"float"}},
        {"name":"flags","type":{"type":"map","values":"boolean"}}"#;
    let data = b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01\x02\x04hi\x02\x04\xfc\x0e\x02\xff\
                 \x02\xcd\xcc\xcc\x3d\x01\x08\0\0\x80\xff\0\x02\x02k\x01\0";
    let expected = r#"{"id":9223372036854775807,"note":"hi","state":"PAID","amount":-10.10,"raw":"/w==","#.to_owned()
        + r#""ratios":[0.1,"-Infinity"],"flags":{"k":true}}"#;
    let avro = publish(&console, &api, "avro", &record(fields), data).await;
    let revised = record(&format!(r#"{{"name":"added","type":"int","default":0}},{fields}"#));
    console.submit(&format!("{}/edit", path(&api.schema("avro"))), &[("definition", revised.as_str())]).await;
    assert_eq!(shown(&avro).await, expected, "the revision that the message was published with");
    assert_eq!(shown(&format!("{avro}?q=PAID")).await, expected);
    assert!(console.page(&format!("{avro}?as=hex")).await.contains("fe ff ff"));

    let source = "syntax = 'proto3'; package shop; message M { enum E { NEW = 0; PAID = 1; } sint64 order_id = 1; E state = 2; }";
    let proto = publish(&console, &api, "proto", source, b"\x08\x05\x10\x01").await;
    assert_eq!(shown(&proto).await, r#"{"order_id":"-3","state":"PAID"}"#);
    let source = "edition = '2023'; message M { M inner = 1 [features.message_encoding = DELIMITED]; repeated int32 n = 2; }";
    let edition = publish(&console, &api, "edition", source, b"\x0b\x12\x02\x01\x02\x0c").await;
    assert_eq!(shown(&edition).await, r#"{"inner":{"n":[1,2]}}"#);

    let list = record(r#"{"name":"next","type":["null","R"]}"#);
    let deep = publish(&console, &api, "deep", &list, &[vec![2; 5000], vec![0]].concat()).await;
    let item = format!(r#"{{"type":"record","name":"I","fields":[{{"name":"{}","type":"null"}}]}}"#, "n".repeat(2000));
    let items = record(&format!(r#"{{"name":"items","type":{{"type":"array","items":{item}}}}}"#));
    let large = publish(&console, &api, "large", &items, b"\x80\x40\0").await;
    console.submit(&format!("{}/delete", path(&api.schema("proto"))), &[("confirm", "proto")]).await;
    for (page, reason) in [(deep, "nested deeper than 64"), (large, "exceeds 4194304 bytes"), (proto, "not found")] {
        let html = console.page(&page).await;
        assert!(html.contains(reason) && html.contains("<pre class=\"hex\">"), "{reason}: {html}");
    }
}
