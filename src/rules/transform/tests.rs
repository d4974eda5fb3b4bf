use super::*;

fn transform(code: &str) -> MessageTransform {
    MessageTransform { function_name: "f".into(), code: code.into(), disabled: false, enabled: false }
}

fn metadata() -> Metadata {
    Metadata { message_id: Some("17".into()), publish_time_ms: 1_769_860_800_999 }
}

fn instance(code: &str) -> Instance {
    Instance::new(&transform(code), || {}).unwrap()
}

fn call(code: &str, message: &EncodedMessage) -> Result<Option<EncodedMessage>, TransformError> {
    instance(code).call(message, &metadata())
}

/// The error of a function on a small message.
fn error(code: &str) -> TransformError {
    call(code, &EncodedMessage::encode(b"data", [("a", "1")], "")).unwrap_err()
}

fn load_error(code: &str) -> String {
    Instance::new(&transform(code), || {}).err().unwrap().to_string()
}

#[test]
fn a_function_sees_the_message_and_changes_it() {
    let message = EncodedMessage::encode("gr\u{fc}\u{df}e \u{1F600}\0".as_bytes(), [("a", "1"), ("b", "2")], "key");
    let code = "function f(message, metadata) {
        delete message.attributes.a;
        message.attributes.seen = [metadata.message_id, metadata.publish_time, metadata.ordering_key].join(' ');
        message.data = message.data + '!';
        return message;
    }";
    let changed = call(code, &message).unwrap().unwrap();
    assert_eq!(changed.data(), "gr\u{fc}\u{df}e \u{1F600}\0!".as_bytes());
    assert_eq!(changed.ordering_key(), "key");
    let attributes: Vec<_> = changed.attributes().collect();
    assert_eq!(attributes, [("b", "2"), ("seen", "17 2026-01-31T12:00:00Z key")]);
}

#[test]
fn every_key_of_an_attribute_passes_unchanged() {
    // The last two have the same bytes, in Latin-1 and in UTF-8.
    let attributes = [("7", "1"), ("k\0a", "2"), ("k\0b", "3"), ("\u{1F600}", "4"), ("\u{c3}\u{a9}", "5"), ("\u{e9}", "6")];
    let returned = call("function f(m) { return m; }", &EncodedMessage::encode(b"data", attributes, "")).unwrap().unwrap();
    assert_eq!(returned.attributes().collect::<Vec<_>>(), attributes);
}

/// The first lines of `cases.js` say how `node.txt` is recorded.
#[test]
fn common_built_ins_have_the_results_of_node() {
    let mut cases = instance(include_str!("tests/cases.js"));
    let recorded: Vec<_> = include_str!("tests/node.txt").lines().collect();
    assert!(recorded.len() > 1000);

    let mut differences = String::new();
    for (seed, expected) in recorded.into_iter().enumerate() {
        let result = cases.call(&EncodedMessage::encode(seed.to_string().as_bytes(), [], ""), &metadata()).unwrap().unwrap();
        if result.data() != expected.as_bytes() {
            differences += &format!("Node.js: {expected}\nhere:    {}\n", String::from_utf8_lossy(result.data()));
        }
    }
    assert!(differences.is_empty(), "{differences}");
}

/// The expected values are those of Node.js.
#[test]
fn common_spellings_of_dates_have_the_results_of_node_at_their_edges() {
    let mut parser = instance("function f(m) { return { data: String(new Date(m.data).toJSON()) }; }");
    for (text, expected) in [
        ("2026-02-31", "2026-03-03T00:00:00.000Z"),
        ("2026-05-04T10:20:30.999999999", "2026-05-04T10:20:30.999Z"),
        ("2026-05-04T10:20:30-0030", "2026-05-04T10:50:30.000Z"),
        ("2026-05-04 10:20:30+02", "2026-05-04T08:20:30.000Z"),
        ("Mon, 4 May 2026 10:20:30 -0700", "2026-05-04T17:20:30.000Z"),
        ("31 Apr 2026 10:20:30 GMT", "2026-05-01T10:20:30.000Z"),
        ("2026-05-04T10:20:30+02", "null"),
        ("2026-05-04 10:20:30,123", "null"),
        ("Mon May 04 10:20:30 CEST 2026", "null"),
    ] {
        let result = parser.call(&EncodedMessage::encode(text.as_bytes(), [], ""), &metadata()).unwrap().unwrap();
        assert_eq!(String::from_utf8_lossy(result.data()), expected, "{text}");
    }
}

#[test]
fn a_sort_by_locale_decomposes_each_string_once() {
    let code = "function f() {
        const normalize = String.prototype.normalize;
        let calls = 0;
        String.prototype.normalize = function (form) { calls++; return normalize.call(this, form); };
        const names = Array.from({ length: 100 }, (_, n) => '\u{e9}' + (n * 37 % 100));
        names.sort((a, b) => a.localeCompare(b, 'en', { numeric: true }));
        return { data: [calls, names.every((name, n) => name === '\u{e9}' + n)].join() };
    }";
    assert_eq!(call(code, &EncodedMessage::encode(b"x", [], "")).unwrap().unwrap().data(), b"100,true");
}

#[test]
fn only_code_that_reads_the_last_match_pays_for_it() {
    let is_loaded = |code: &str| scripts_for(code).any(|script| script == LAST_MATCH);
    for property in [".$1", ".$_", ".input", ".lastMatch", ".lastParen", ".leftContext", ".rightContext", "['$&']"] {
        assert!(is_loaded(&format!("RegExp{property}")), "{property}");
    }
    assert!(!is_loaded("/* Splits at a RegExp. */ RegExp.prototype.test"));
}

#[test]
fn a_function_with_an_unsupported_option_still_runs() {
    let code = "function f() { return { data: (1234.5).toLocaleString('de-DE') }; }";
    assert_eq!(call(code, &EncodedMessage::encode(b"x", [], "")).unwrap().unwrap().data(), b"1234.5");
}

#[test]
fn a_message_of_ten_megabytes_passes() {
    let text = format!(r#"{{"text":"{}"}}"#, "\u{e9}x".repeat(3_333_300));
    let message = EncodedMessage::encode(text.as_bytes(), [("a", "1")], "");
    assert_eq!(call("function f(m) { return m; }", &message).unwrap().unwrap().data().len(), message.data().len());
    let written = call("function f(m) { m.attributes.length = String(m.data.length); return m; }", &message).unwrap().unwrap();
    assert_eq!(written.attribute_map()["length"], text.chars().count().to_string());
}

#[test]
fn null_drops_the_message_and_missing_attributes_clear_them() {
    let message = EncodedMessage::encode(b"x", [("a", "1")], "");
    assert_eq!(call("function f() { return null; }", &message), Ok(None));
    let cleared = call("const f = (m) => ({ data: m.data });", &message).unwrap().unwrap();
    assert_eq!((cleared.data(), cleared.attributes().count()), (&b"x"[..], 0));
}

#[test]
fn what_is_no_message_is_an_error_that_says_so() {
    for (code, part) in [
        ("function f() {}", "returned nothing"),
        ("function f(m) { return m.missing; }", "returned nothing"),
        ("function f() { return 5; }", "returned int"),
        ("function f() { return 'x'; }", "returned string"),
        ("function f() { return { data: 'x'.repeat(3e7) }; }", "larger than"),
        ("function f() { return { data: 'x', attributes: Array(5000).fill('x'.repeat(1e6)) }; }", "larger than"),
        ("function f() { return f; }", "not a message"),
        ("async function f(m) { return m; }", "promise"),
        ("function f() { return {}; }", "data of the returned message is of the type undefined"),
        ("function f() { return { data: 5 }; }", "of the type int, not a string"),
        ("function f() { return { data: '', attributes: {} }; }", "neither data nor attributes"),
        ("function f() { return { data: 'x', attributes: { n: 1 } }; }", "the attribute 'n'"),
        ("function f() { return { data: 'x', attributes: 'y' }; }", "attributes of the returned message"),
        ("function f() { return { data: '\\ud800' }; }", "not valid Unicode"),
        ("function f() { return { data: 'x', attributes: { k: '\\ud800' } }; }", "the attribute 'k' is not valid Unicode"),
        ("function f() { return { data: 'x', attributes: { 'k\\ud800': 'v' } }; }", "key of an attribute is not valid Unicode"),
    ] {
        let TransformError::Shape(text) = error(code) else { panic!("{code}: {:?}", error(code)) };
        assert!(text.contains(part), "{code}: {text}");
    }
}

#[test]
fn binary_data_passes_unchanged_or_is_replaced_but_never_corrupted() {
    // A protobuf message, a byte order mark, an encoded surrogate, and data whose text exceeds the output limit.
    for data in [&b"\x08\x96\x01"[..], b"\xef\xbb\xbf\0\xff", b"\xed\xa0\x80", &vec![0xff; MAX_OUTPUT_BYTES / 3 + 1]] {
        let message = EncodedMessage::encode(data, [], "");
        let copied = call("function f(m) { return { data: m.data, attributes: { seen: 'yes' } }; }", &message).unwrap().unwrap();
        assert!(copied.data() == data && copied.attribute_map()["seen"] == "yes");
    }
    let message = EncodedMessage::encode(b"a\xff", [], "");
    assert_eq!(call("function f() { return { data: 'new' }; }", &message).unwrap().unwrap().data(), b"new");
    let append = "function f(m) { m.data += '!'; return m; }";
    assert!(call(append, &message).unwrap_err().to_string().contains("not UTF-8"));
    let text = EncodedMessage::encode("\u{fffd}".as_bytes(), [], "");
    assert_eq!(call(append, &text).unwrap().unwrap().data(), "\u{fffd}!".as_bytes());
}

#[test]
fn thrown_errors_are_told_with_their_place() {
    let text = error("function f(m) {\n  return m.nothing.there;\n}").to_string();
    assert!(text.starts_with("TypeError: ") && text.contains("(line 2, column "), "{text}");
    assert_eq!(
        error("function f() { throw new RangeError('too far'); }"),
        TransformError::Thrown("RangeError: too far (line 1, column 26)".into())
    );
    assert_eq!(error("function f() { throw 'plain'; }"), TransformError::Thrown("plain".into()));
    assert!(matches!(error("function f() { throw { toString() { throw 1; } }; }"), TransformError::Thrown(_)));
    assert!(error("function f() { throw 'x'.repeat(100000); }").to_string().len() < 500);
}

#[test]
fn code_that_can_not_be_used_is_refused_with_the_place() {
    let text = load_error("function f(m) {\n  return m +;\n}");
    assert!(text.starts_with("SyntaxError: ") && text.contains("(line 2, column "), "{text}");
    assert!(load_error("function g() {}").contains("no function 'f'"));
    assert!(load_error("const f = 5;").contains("no function 'f'"));
    assert!(load_error("throw new Error('at the start'); function f() {}").contains("at the start"));
    assert!(load_error("function f() {} \0").contains("NUL"));
    assert!(load_error("while (true) {}").contains("longer than 500 ms"));
    let named = MessageTransform { function_name: "f;x".into(), ..transform("function f() {}") };
    assert!(Instance::new(&named, || {}).err().unwrap().to_string().contains("can't name a function"));
}

#[test]
fn what_never_ends_is_ended() {
    for code in [
        "function f() { for (;;) {} }",
        "function f() { for (;;) { try { for (;;) {} } catch (e) {} finally { for (;;) {} } } }",
        "function f() { let x = 0; while (true) { try { x++; } finally { continue; } } }",
        "function f() { throw { get message() { for (;;) {} }, toString() { for (;;) {} } }; }",
        "function f(m) { return { get data() { for (;;) {} } }; }",
        "function f(m) { return new Proxy({}, { get() { for (;;) {} } }); }",
        "function f(m) { return { data: 'x', attributes: new Proxy({}, { ownKeys() { for (;;) {} } }) }; }",
        "function f() { new Array(4294967295).indexOf(1); [].indexOf.call({ length: 2 ** 53 - 1 }, 1); for (;;) {} }",
        // A pattern that looks back more and more.
        "function f() { return /^(a+)+$/.test('a'.repeat(40) + 'b') ? null : f(); }",
        "function* g() { for (;;) yield 1; } function f() { return [...g()].length > 1e12 ? null : f(); }",
    ] {
        let outcome = error(code);
        assert!(matches!(outcome, TransformError::Time | TransformError::Memory), "{code}: {outcome:?}");
    }
}

#[test]
fn what_takes_too_much_memory_fails() {
    for code in [
        "function f() { const all = []; for (;;) all.push(new Array(1000).fill('x')); }",
        "function f() { let s = 'x'; for (;;) s += s + Math.random(); }",
        "function f() { return { data: 'x'.repeat(2 ** 29) }; }",
        "function f() { new ArrayBuffer(2 ** 31); }",
        "function f() { const m = new Map(); for (let i = 0;; i++) m.set(i, { i }); }",
    ] {
        let outcome = error(code);
        let refused = matches!(outcome, TransformError::Memory | TransformError::Time | TransformError::Thrown(_));
        assert!(refused, "{code}: {outcome:?}");
    }
    assert_eq!(error("function f() { const all = []; for (;;) all.push(new Uint8Array(1e6)); }"), TransformError::Memory);
}

#[test]
fn deep_recursion_fails_and_the_thread_lives() {
    let nested = "function f() { JSON.parse('['.repeat(200000)); }";
    let pattern = "function f() { new RegExp('('.repeat(100000) + ')'.repeat(100000)); }";
    for code in [
        "function f() { return f() + 1; }",
        "const o = { toString() { return '' + o; } }; function f() { return '' + o; }",
        nested,
        pattern,
    ] {
        let outcome = std::thread::Builder::new().stack_size(THREAD_STACK).spawn(move || error(code)).unwrap().join().unwrap();
        assert!(matches!(outcome, TransformError::Thrown(_)), "{code}: {outcome:?}");
    }
}

#[test]
fn there_is_nothing_to_reach_the_outside_with() {
    let names = "['require', 'process', 'fetch', 'console', 'setTimeout', 'std', 'os', 'WebAssembly', 'Deno', 'XMLHttpRequest']";
    let code = format!("function f(m) {{ return {{ data: {names}.filter((n) => n in globalThis).join() + '.' }}; }}");
    let seen = call(&code, &EncodedMessage::encode(b"x", [], "")).unwrap().unwrap();
    assert_eq!(seen.data(), b".");
    for code in [
        "function f() { eval('1'); }",
        "function f() { (0, eval)('1'); }",
        "function f() { new Function('return 1')(); }",
        "function f() { (() => {}).constructor('return 1')(); }",
        "function f() { (function* () {}).constructor('yield 1')(); }",
        "function f() { (async () => {}).constructor('return 1')(); }",
    ] {
        assert!(error(code).to_string().contains("EvalError"), "{code}: {:?}", error(code));
    }
    // Atomics could stop the thread.
    let code = "function f() { Atomics.wait(new Int32Array(new SharedArrayBuffer(8)), 0, 0); }";
    assert!(matches!(error(code), TransformError::Thrown(_)));
}

#[test]
fn tricks_with_prototypes_change_nothing_outside_the_function() {
    let message = EncodedMessage::encode(b"x", [("__proto__", "p"), ("constructor", "c"), ("toString", "t"), ("7", "n")], "");
    let same = call("function f(m) { return m; }", &message).unwrap().unwrap();
    assert_eq!(same.attribute_map(), message.attribute_map());
    let poison = "Object.prototype.evil = 'yes'; Object.defineProperty(Object.prototype, 'data', { get() { return 'forged'; } });
        Array.prototype.push = String.prototype.toString = () => { throw 1; };
        function f(m) { return m; }";
    let kept = call(poison, &EncodedMessage::encode(b"x", [("a", "1")], "")).unwrap().unwrap();
    assert_eq!((kept.data(), kept.attribute_map().len()), (&b"x"[..], 1));
    // Another interpreter knows nothing of it.
    let clean = call("function f(m) { return { data: String(({}).evil) }; }", &message).unwrap().unwrap();
    assert_eq!(clean.data(), b"undefined");
}

#[test]
fn an_interpreter_serves_many_messages_until_it_keeps_too_much() {
    let mut instance = instance("const all = []; function f(m) { all.push('y'.repeat(1e5) + Math.random()); return m; }");
    assert!(instance.is_fresh() && instance.is_lean());
    for _ in 0..20 {
        instance.call(&EncodedMessage::encode(b"x", [], ""), &metadata()).unwrap();
    }
    assert!(!instance.is_fresh() && instance.is_lean());
    for _ in 0..100 {
        instance.call(&EncodedMessage::encode(b"x", [], ""), &metadata()).unwrap();
    }
    assert!(!instance.is_lean());
}
