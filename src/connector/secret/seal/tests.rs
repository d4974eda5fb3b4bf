use super::*;

#[test]
fn the_recorded_seal_is_read_and_written() {
    let recorded = include_str!("../../../../tests/formats/move-seal.json");
    let found = Record { name: "secret".into(), version: 1, body: Bytes::from_static(recorded.as_bytes()) };
    let seal = Seal { id: u64::MAX, claim: 7, secret: Some(r#"{"format":1,"resource":"c2VjcmV0"}"#.into()) };

    let parse = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes).unwrap();
    assert_eq!(parse(&seal.body()), parse(&found.body));
    assert_eq!(Seal::read(&found), Some(seal));
}
