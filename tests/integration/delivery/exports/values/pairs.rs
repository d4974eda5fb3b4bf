//! Pairs of a source type and a column type, with random values and what they mean in SQL.

use rand::{Rng, rngs::StdRng, seq::IndexedRandom};

use super::encoding::Wire;

/// A value, and the same in SQL unless the column cannot hold it.
pub type Sample = (Wire, Option<String>);

pub struct Pair {
    /// Empty if Avro has no such type, and the same for protobuf.
    pub avro: &'static str,
    pub proto: &'static str,
    /// Whether `use_table_schema` reads the value alike.
    pub is_untyped: bool,
    pub column: &'static str,
    pub sample: fn(&mut StdRng) -> Sample,
}

const fn pair(avro: &'static str, proto: &'static str, column: &'static str, sample: fn(&mut StdRng) -> Sample) -> Pair {
    Pair { avro, proto, is_untyped: true, column, sample }
}

const fn typed(avro: &'static str, proto: &'static str, column: &'static str, sample: fn(&mut StdRng) -> Sample) -> Pair {
    Pair { is_untyped: false, ..pair(avro, proto, column, sample) }
}

const LONG: &str = r#""long""#;
const DOUBLE: &str = r#""double""#;
const STRING: &str = r#""string""#;
const BYTES: &str = r#""bytes""#;
/// `NAME` becomes a name of its own for each field.
const ENUM: &str = r#"{"type": "enum", "name": "NAME", "symbols": ["S0", "S1", "S2"]}"#;
const WIDE_DECIMAL: &str = r#"{"type": "bytes", "logicalType": "decimal", "precision": 77, "scale": 38}"#;
const DAY_US: i64 = 86_400_000_000;
const TIMESTAMPS_US: std::ops::Range<i64> = -719_162 * DAY_US..2_932_897 * DAY_US;

pub const PAIRS: &[Pair] = &[
    pair(r#""boolean""#, "bool", "boolean", |random| {
        let value = random.random();
        (Wire::Boolean(value), Some(value.to_string()))
    }),
    pair(LONG, "int64", "bigint", |random| whole(integer(random, 64), |_| true)),
    pair(r#""int""#, "int32", "smallint", |random| whole(integer(random, 18), |number| i16::try_from(number).is_ok())),
    pair(LONG, "uint64", "numeric", |random| whole(integer(random, 63).abs(), |_| true)),
    typed(LONG, "int64", "float8", |random| {
        let odd = (1 << 53) + 1;
        whole(if random.random_ratio(1, 8) { odd } else { integer(random, 53) }, |number| number != odd)
    }),
    pair(DOUBLE, "double", "float8", |random| {
        let number = Some(f64::from_bits(random.random())).filter(|number| number.is_finite()).unwrap_or(0.1);
        (Wire::Double(number), Some(format!("'{number:e}'::float8")))
    }),
    pair(DOUBLE, "double", "real", |random| {
        let number = f64::from(random.random::<f32>()) + 1.0;
        let (number, fits) =
            if random.random_ratio(1, 8) { (1.0 + f64::EPSILON, false) } else { (f64::from(number as f32), true) };
        (Wire::Double(number), fits.then(|| format!("'{number:e}'::float8")))
    }),
    typed(r#""float""#, "float", "float8", |random| {
        let number = random.random::<f32>();
        (Wire::Float(number), Some(format!("'{number:e}'::real")))
    }),
    pair(DOUBLE, "double", "numeric(9, 2)", |random| {
        let mills = integer(random, 20) * if random.random_ratio(1, 8) { 1 } else { 10 };
        (Wire::Double(mills as f64 / 1000.0), (mills % 10 == 0).then(|| format!("{mills}e-3")))
    }),
    pair(STRING, "string", "numeric(38, 9)", |random| {
        let text = format!("{}{:09}.{:09}", integer(random, 64), random.random_range(0..1_000_000_000), random.random::<u16>());
        (Wire::Text(text.clone()), Some(text))
    }),
    typed(WIDE_DECIMAL, "", "numeric", |random| {
        let (high, low) = (integer(random, 64), random.random::<u128>());
        let bytes = [&high.to_be_bytes()[..], &low.to_be_bytes()].concat();
        (Wire::Bytes(bytes), Some(format!("(({high}) * 340282366920938463463374607431768211456 + {low}) * 1e-38")))
    }),
    typed(BYTES, "bytes", "numeric(38, 9)", |random| little_endian(random, 9)),
    typed(BYTES, "bytes", "numeric(76, 38)", |random| little_endian(random, 38)),
    pair(STRING, "string", "text", |random| string(text(random), usize::MAX)),
    pair(STRING, "string", "varchar(6)", |random| string(text(random), 6)),
    pair(STRING, "string", "jsonb", |random| {
        let (key, number) = (text(random).replace('\0', ""), integer(random, 64));
        let json = serde_json::json!({key.clone(): [number]}).to_string();
        (Wire::Text(json), Some(format!("jsonb_build_object(convert_from({}, 'UTF8'), ARRAY[{number}])", bytea(key.as_bytes()))))
    }),
    pair(BYTES, "bytes", "bytea", |random| {
        let bytes = bytes(random);
        (Wire::Bytes(bytes.clone()), Some(bytea(&bytes)))
    }),
    typed(ENUM, "E", "integer", |random| symbol(random, "")),
    typed(ENUM, "E", "text", |random| symbol(random, "S")),
    pair(STRING, "string", "timestamptz", |random| local_time(random, 1)),
    pair(STRING, "string", "timestamp(3)", |random| local_time(random, 1000)),
    pair("", "int64", "timestamptz", |random| instant(random, 1000)),
    typed(r#"{"type": "long", "logicalType": "timestamp-millis"}"#, "", "timestamptz", |random| instant(random, 1_000_000)),
    typed(r#"{"type": "long", "logicalType": "timestamp-micros"}"#, "", "timestamptz", |random| instant(random, 1000)),
    typed(r#"{"type": "long", "logicalType": "local-timestamp-nanos"}"#, "", "timestamp", |random| instant(random, 1)),
    pair("", "int64", "timestamp", |random| {
        let [year, month, day, hour, minute, second, us] =
            [100..10_000, 1..13, 1..29, 0..24, 0..60, 0..60, 0..1_000_000].map(|range| random.random_range::<i64, _>(range));
        let packed = year << 46 | month << 42 | day << 37 | hour << 32 | minute << 26 | second << 20 | us;
        (Wire::Long(packed), Some(format!("'{year:04}-{month}-{day} {hour}:{minute}:{second}.{us:06}'::timestamp")))
    }),
    pair(r#"{"type": "int", "logicalType": "date"}"#, "int32", "date", |random| {
        let days = integer(random, 22);
        (Wire::Long(days), TIMESTAMPS_US.contains(&(days * DAY_US)).then(|| format!("'epoch'::date + {days}")))
    }),
    typed(r#"{"type": "int", "logicalType": "time-millis"}"#, "", "time", |random| time_of_day(random, 1000)),
    typed(r#"{"type": "long", "logicalType": "time-micros"}"#, "", "time", |random| time_of_day(random, 1)),
    typed(r#"{"type": "fixed", "name": "NAME", "size": 12, "logicalType": "duration"}"#, "", "interval", |random| {
        let [months, days, ms]: [u32; 3] = [random.random_range(0..999), random.random_range(0..999), random.random()];
        let bytes = [months, days, ms].map(u32::to_le_bytes).concat();
        (Wire::Fixed(bytes), Some(format!("make_interval(0, {months}, 0, {days}) + {ms} * interval '1 ms'")))
    }),
];

/// Of any size up to this many bits, with the sign.
fn integer(random: &mut StdRng, bits: u32) -> i64 {
    random.random::<i64>() >> random.random_range(64 - bits..64)
}

fn whole(number: i64, fits: impl Fn(i64) -> bool) -> Sample {
    (Wire::Long(number), fits(number).then(|| number.to_string()))
}

fn little_endian(random: &mut StdRng, scale: u32) -> Sample {
    let number = integer(random, 64);
    (Wire::Bytes(number.to_le_bytes().into()), Some(format!("{number}e-{scale}")))
}

pub fn text(random: &mut StdRng) -> String {
    let pieces = ["a", "é", "😀", " ", "\t", "\r\n", "\\", "\\N", "\\.", "\"", "'", ",", "{", "}", "NULL"];
    let text: String = (0..random.random_range(0..5)).map(|_| *pieces.choose(random).unwrap()).collect();
    if random.random_ratio(1, 10) { text + "\0" } else { text }
}

pub fn bytes(random: &mut StdRng) -> Vec<u8> {
    (0..random.random_range(0..9)).map(|_| random.random()).collect()
}

pub fn bytea(bytes: &[u8]) -> String {
    format!("'\\x{}'::bytea", bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
}

fn string(text: String, max_characters: usize) -> Sample {
    let fits = !text.contains('\0') && text.chars().count() <= max_characters;
    let sql = fits.then(|| format!("convert_from({}, 'UTF8')", bytea(text.as_bytes())));
    (Wire::Text(text), sql)
}

fn symbol(random: &mut StdRng, prefix: &str) -> Sample {
    let index = random.random_range(0..3);
    (Wire::Symbol(index), Some(format!("'{prefix}{index}'")))
}

fn since_1970(us: i64) -> String {
    format!("'epoch'::timestamptz + {} * interval '1 day' + {} * interval '1 us'", us / DAY_US, us % DAY_US)
}

fn instant(random: &mut StdRng, unit_ns: i64) -> Sample {
    let number = if random.random_ratio(1, 8) { random.random() } else { integer(random, 37) * 1000 };
    let ns = i128::from(number) * i128::from(unit_ns);
    let us = i64::try_from(ns / 1000).ok().filter(|us| ns % 1000 == 0 && TIMESTAMPS_US.contains(us));
    (Wire::Long(number), us.map(since_1970))
}

/// The column keeps multiples of `unit_us`.
fn local_time(random: &mut StdRng, unit_us: i64) -> Sample {
    let us = integer(random, 45) * if random.random_ratio(1, 8) { 1 } else { 1000 };
    let zone = chrono::FixedOffset::east_opt(random.random_range(-48..=56) * 900).unwrap();
    let text = chrono::DateTime::from_timestamp_micros(us).unwrap().with_timezone(&zone).to_rfc3339();
    (Wire::Text(text), (us % unit_us == 0).then(|| since_1970(us)))
}

fn time_of_day(random: &mut StdRng, unit_us: i64) -> Sample {
    let number = random.random_range(-DAY_US / 16..DAY_US + DAY_US / 16) / unit_us;
    let us = number * unit_us;
    (Wire::Long(number), (0..DAY_US).contains(&us).then(|| format!("'00:00'::time + {us} * interval '1 us'")))
}
