use super::*;
use crate::model::projects::EVERY_PROJECT;

const ORDERS: &str = "projects/shop/locations/global/keyRings/landline/cryptoKeys/orders";
const DEFAULT: &str = "projects/landline/locations/global/keyRings/landline/cryptoKeys/default";
/// The start of the base64 of `[7; 32]`.
const SECRET: &str = "BwcHBwcH";

fn sample() -> EncryptionKeys {
    let key = |project: &str, versions| EncryptionKey { versions, projects: Projects([project.to_owned()].into()) };
    let destroyed = KeyVersion { secret: None, ..KeyVersion::new(1, [6; 32]) };
    let keys = [
        (ORDERS.to_owned(), key("shop", vec![destroyed, KeyVersion::new(2, [7; 32])])),
        (DEFAULT.to_owned(), key(EVERY_PROJECT, vec![KeyVersion::new(1, [8; 32])])),
    ];
    EncryptionKeys { keys: keys.into(), default_key: Some(DEFAULT.into()), allows_plain_text: false }
}

fn destroyed(file: &EncryptionKeys) -> Vec<KeyId> {
    file.keys
        .values()
        .flat_map(|key| &key.versions)
        .filter(|version| version.secret.is_none())
        .map(|version| version.id)
        .collect()
}

#[test]
fn a_file_reads_as_it_was_written() {
    for file in [sample(), EncryptionKeys::default()] {
        assert_eq!(EncryptionKeys::parse(&file.render()).unwrap(), file);
    }

    let keys = sample().keys;
    assert!(keys[ORDERS].allows("shop") && !keys[ORDERS].allows("billing") && keys[DEFAULT].allows("billing"));
}

#[test]
fn a_file_of_format_1_opens_whole() {
    assert_eq!(EncryptionKeys::parse(include_str!("../../../tests/formats/encryption-keys-1.yaml")).unwrap(), sample());
}

#[test]
fn a_truncated_file_is_invalid() {
    let text = sample().render();
    for length in 0..text.trim_end().len() {
        let (_, why) = EncryptionKeys::parse(&text[..length]).unwrap_err();
        assert!(!why.contains(SECRET), "{why}");
    }
}

#[test]
fn no_missing_line_value_or_character_destroys_a_version_or_shows_a_secret() {
    let text = sample().render();
    let lines = text.lines().map(|line| text.replacen(&format!("{line}\n"), "", 1));
    let values = text.lines().filter_map(|line| Some(text.replacen(line, &format!("{}:", line.split_once(": ")?.0), 1)));
    let characters = (0..text.len()).map(|at| format!("{}{}", &text[..at], &text[at + 1..]));

    for edited in lines.chain(values).chain(characters) {
        match EncryptionKeys::parse(&edited) {
            Ok(file) => assert_eq!(destroyed(&file), destroyed(&sample()), "{edited}"),
            Err((_, why)) => assert!(!why.contains(SECRET), "{why}"),
        }
    }
}

#[test]
fn mistakes_are_named() {
    let text = sample().render();
    let line = |part: &str| text.lines().find(|line| line.contains(part)).unwrap().trim();
    let copy = format!("keys:\n  {ORDERS}2: {{projects: [], versions: [{{number: 1, id: ID, {}}}]}}", line(SECRET))
        .replace("ID", &hex::encode(KeyVersion::new(1, [7; 32]).id));

    for (from, to, expected) in [
        (SECRET, "CwcHBwcH", "secret: does not match the version's ID"),
        (line(SECRET), "destroyed: true", "only `landline encryption-keys destroy`"),
        (line(SECRET), line("destroyed:"), "only `landline encryption-keys destroy`"),
        ("number: 2", "number: 1", "version 1 is listed twice"),
        ("keys:", &copy, "has the ID of another version"),
        ("[\"*\"]", "[shop]", "default_key: the key is for all topics"),
        (line("default_key"), "default_key:", "default_key: must be the name of a key"),
        ("[\"shop\"]", "shop", "projects: must be a list"),
        (ORDERS, "orders", KEY_NAME_PATTERN),
        ("format: 1", "format: 2", "needs a later release"),
    ] {
        let (_, why) = EncryptionKeys::parse(&text.replacen(from, to, 1)).unwrap_err();
        assert!(why.contains(expected), "{to}: {why}");
    }
}

#[test]
fn debug_output_has_no_secret() {
    let version = KeyVersion::new(2, [7; 32]);
    assert_eq!(format!("{version:?}"), format!("version 2 ({}, enabled)", hex::encode(version.id)));
}
