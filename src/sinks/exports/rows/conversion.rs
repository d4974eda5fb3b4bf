//! The table from source type to column type. It follows BigQuery's, and adds pairs that PostgreSQL can store exactly.

use std::borrow::Cow;

use base64::{
    Engine,
    engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD},
};
use serde_json::{from_str, value::RawValue};

use super::{
    table::{Column, ColumnType, Limit},
    value::{
        Parsed, Value, interval,
        number::{self, Decimal},
        put_text, time,
    },
};
use crate::rules::schema::{FieldType, decimal_text};

/// A value other than null, in JSON.
#[derive(Clone, Copy)]
struct Input<'a> {
    json: &'a str,
    source: &'a FieldType,
    limit: Limit,
}

type Conversion = for<'a> fn(Input<'a>) -> Parsed<Value<'a>>;

/// `None` if no value of the source type can be written to the column type.
fn conversion(source: &FieldType, column: ColumnType) -> Option<Conversion> {
    use ColumnType as C;
    use FieldType as F;
    Some(match (column, source) {
        (C::Boolean, F::Boolean | F::JsonString) => |input| boolean(&input.text()?),

        (C::Integer, F::Integer | F::Int32 | F::Int64 | F::JsonNumber | F::JsonString) => {
            |input| input.integer().map(Value::Integer)
        }
        (C::Integer, F::Date | F::Time(_) | F::Timestamp(_)) => |input| input.integer().map(Value::Integer),
        (C::Integer, F::Enum(_)) => enum_number,

        (C::Float, F::Float) => |input| number::single(&input.text()?).map(Value::Float),
        (C::Float, F::Double | F::JsonNumber | F::JsonString) => |input| number::double(&input.text()?).map(Value::Float),
        (C::Float, F::Integer | F::Int32 | F::Int64 | F::Decimal) => {
            |input| Decimal::parse(input.json.into())?.to_double().map(Value::Float)
        }

        (C::Numeric, F::Integer | F::Int32 | F::Int64 | F::Decimal) => {
            |input| Decimal::parse(input.json.into()).map(Value::Numeric)
        }
        (C::Numeric, F::Float | F::Double | F::String | F::JsonNumber | F::JsonString) => numeric,
        (C::Numeric, F::Bytes) => numeric_from_bytes,

        (C::Text | C::Other, F::String | F::JsonString) => |input| input.text().map(Value::Text),
        (C::Text | C::Other, F::Enum(_)) => enum_symbol,
        (C::Text, F::ProtoTimestamp | F::ProtoDuration) => |input| input.text().map(Value::Text),

        (C::Bytes, F::Bytes | F::Opaque | F::Duration | F::JsonString) => |input| Ok(Value::Bytes(input.bytes()?.into())),

        (C::Json, F::String | F::JsonString) => |input| Value::json(input.text()?),
        (C::Json, F::Object | F::Array(_) | F::Boolean | F::JsonNumber | F::ProtoTimestamp | F::ProtoDuration) => {
            |input| Ok(Value::Json(input.json.into()))
        }

        (C::Timestamp | C::DateTime, F::String | F::JsonString | F::ProtoTimestamp) => {
            |input| time::timestamp(&input.text()?).map(Value::Timestamp)
        }
        (C::Timestamp | C::DateTime, F::Timestamp(_)) => |input| input.microseconds().map(Value::Timestamp),
        (C::Timestamp, F::Int64 | F::JsonNumber) => |input| input.integer().map(Value::Timestamp),
        (C::DateTime, F::Int64 | F::JsonNumber) => |input| time::packed_datetime(input.integer()?).map(Value::Timestamp),

        (C::Date, F::String | F::JsonString) => |input| time::date(&input.text()?).map(Value::Date),
        (C::Date, F::Date | F::Int32 | F::Int64 | F::JsonNumber) => |input| input.integer().map(Value::Date),

        (C::Time, F::String | F::JsonString) => |input| time::utc_time(&input.text()?).map(Value::Time),
        (C::Time, F::Time(_)) => |input| input.microseconds().map(Value::Time),
        (C::Time, F::JsonNumber) => |input| time::packed_time(input.integer()?).map(Value::Time),
        (C::ZonedTime, F::String | F::JsonString) => |input| time::zoned_time(&input.text()?).map(Value::ZonedTime),

        (C::Interval, F::String | F::JsonString | F::ProtoDuration) => {
            |input| interval::parse(&input.text()?).map(Value::Interval)
        }
        (C::Interval, F::Duration) => |input| interval::from_avro(&input.bytes()?).map(Value::Interval),

        (C::TimestampRange, F::String | F::JsonString) => {
            |input| range(&input.text()?, |end| time::timestamp(end).map(Value::Timestamp))
        }
        (C::DateRange, F::String | F::JsonString) => |input| range(&input.text()?, |end| time::date(end).map(Value::Date)),

        _ => return None,
    })
}

/// Whether a field of the topic's schema can be written to a column.
pub(super) fn fits(field: &FieldType, column: &Column) -> bool {
    match field {
        FieldType::Null => true,
        FieldType::Array(items) if column.is_array => **items == FieldType::Null || conversion(items, column.kind).is_some(),
        _ => !column.is_array && conversion(field, column.kind).is_some(),
    }
}

/// Whether this is how an unset proto3 field looks, in a column whose type has no such value.
pub(super) fn is_unset(json: &str, column: &Column) -> bool {
    match column.kind {
        ColumnType::Text | ColumnType::Bytes => false,
        ColumnType::DateTime => matches!(json, "\"\"" | "0"),
        _ => json == "\"\"",
    }
}

/// Appends a JSON value to a line in `COPY`'s text format. `field` is its type in the topic's schema, if that is used.
pub(super) fn put_field(line: &mut Vec<u8>, column: &Column, json: &str, field: Option<&FieldType>) -> Parsed<()> {
    if json == "null" {
        line.extend(b"\\N");
        return if column.is_required { Err("a value is required".into()) } else { Ok(()) };
    }
    if !column.is_array {
        return convert(column, json, field)?.put(line, column.limit);
    }
    let items: Vec<&RawValue> = from_str(json).map_err(|_| "expected an array")?;
    let field = if let Some(FieldType::Array(items)) = field { Some(&**items) } else { None };
    line.push(b'{');
    for (index, item) in items.into_iter().enumerate() {
        line.extend((index > 0).then_some(b','));
        if item.get() == "null" {
            line.extend(b"NULL");
        } else {
            let text = convert(column, item.get(), field)?.into_text(column.limit)?;
            put_text(line, &format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")))?;
        }
    }
    line.push(b'}');
    Ok(())
}

/// Appends a whole payload.
pub(super) fn put_data(line: &mut Vec<u8>, column: &Column, data: &[u8]) -> Parsed<()> {
    let text = || str::from_utf8(data).map(Cow::Borrowed).map_err(|_| "the data is not valid UTF-8");
    let value = match column.kind {
        ColumnType::Bytes => Value::Bytes(data.into()),
        ColumnType::Json => Value::json(text()?)?,
        _ => Value::Text(text()?),
    };
    value.put(line, column.limit)
}

fn convert<'a>(column: &Column, json: &'a str, field: Option<&'a FieldType>) -> Parsed<Value<'a>> {
    let (untyped, noun): (&'static FieldType, _) = match json.as_bytes().first() {
        Some(b'"') => (&FieldType::JsonString, "a string"),
        Some(b't' | b'f') => (&FieldType::Boolean, "a boolean"),
        Some(b'{') => (&FieldType::Object, "an object"),
        Some(b'[') => (&FieldType::Object, "an array"),
        _ => (&FieldType::JsonNumber, "a number"),
    };
    let source = field.unwrap_or(untyped);
    let convert = conversion(source, column.kind).ok_or_else(|| format!("{noun} cannot be converted to {}", column.type_name))?;
    convert(Input { json, source, limit: column.limit })
}

impl<'a> Input<'a> {
    /// The contents of a string, or any other value as it is written.
    fn text(self) -> Parsed<Cow<'a, str>> {
        match self.json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            None => Ok(self.json.into()),
            Some(contents) if !contents.contains('\\') => Ok(contents.into()),
            Some(_) => from_str::<String>(self.json).map(Cow::Owned).map_err(|_| "the string is not valid Unicode".into()),
        }
    }

    fn integer(self) -> Parsed<i64> {
        self.json.parse().or_else(|_| Decimal::parse(self.text()?)?.to_integer())
    }

    fn bytes(self) -> Parsed<Vec<u8>> {
        let text = self.text()?;
        let text = text.trim_end_matches('=');
        STANDARD_NO_PAD.decode(text).or_else(|_| URL_SAFE_NO_PAD.decode(text)).map_err(|_| "expected base64".into())
    }

    fn microseconds(self) -> Parsed<i64> {
        let (FieldType::Timestamp(unit) | FieldType::Time(unit)) = self.source else { return self.integer() };
        time::from_nanoseconds(i128::from(self.integer()?) * i128::from(*unit))
    }
}

fn boolean(text: &str) -> Parsed<Value<'static>> {
    let is_any = |words: [&str; 5]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    match (is_any(["true", "t", "yes", "y", "1"]), is_any(["false", "f", "no", "n", "0"])) {
        (false, false) => Err("expected true or false".into()),
        (is_true, _) => Ok(Value::Boolean(is_true)),
    }
}

/// Protobuf's enums are open: a number without a symbol appears as that number.
fn enum_number(input: Input<'_>) -> Parsed<Value<'_>> {
    let text = input.text()?;
    match input.source {
        FieldType::Enum(symbols) => symbols.iter().find(|(name, _)| *name == text).map(|(_, number)| i64::from(*number)),
        _ => None,
    }
    .map_or_else(|| input.integer(), Ok)
    .map(Value::Integer)
}

fn enum_symbol(input: Input<'_>) -> Parsed<Value<'_>> {
    if input.json.starts_with('"') { input.text().map(Value::Text) } else { Err("the enum has no symbol for the number".into()) }
}

fn numeric(input: Input<'_>) -> Parsed<Value<'_>> {
    match input.text()? {
        special if matches!(&*special, "NaN" | "Infinity" | "-Infinity") => Ok(Value::Text(special)),
        text => Decimal::parse(text).map(Value::Numeric),
    }
}

/// BigQuery's binary form: a little-endian integer with 9 decimal places for NUMERIC, and 38 for BIGNUMERIC. As in BigQuery, the
/// column decides which it is.
fn numeric_from_bytes(input: Input<'_>) -> Parsed<Value<'_>> {
    let is_big = matches!(input.limit, Limit::Digits { precision, scale } if scale > 9 || precision - scale > 29);
    let (scale, max_whole_digits) = if is_big { (38, 39) } else { (9, 29) };
    let mut bytes = input.bytes()?;
    bytes.reverse();
    let number = decimal_text(&bytes, scale).and_then(|text| Decimal::parse(text.into()).ok());
    let number = number.filter(|number| number.whole_digits() <= max_whole_digits);
    number.map(Value::Numeric).ok_or_else(|| format!("expected the bytes of a {}NUMERIC", if is_big { "BIG" } else { "" }).into())
}

/// PostgreSQL's and BigQuery's form, such as `[2026-01-01, 2026-02-01)`.
fn range(text: &str, parse: fn(&str) -> Parsed<Value<'static>>) -> Parsed<Value<'static>> {
    if text == "empty" {
        return Ok(Value::Text("empty".into()));
    }
    let ends = text.strip_prefix(['[', '(']).and_then(|rest| rest.strip_suffix([']', ')'])?.split_once(','));
    let (lower, upper) = ends.ok_or("expected a range such as [2026-01-01, 2026-02-01)")?;
    let end = |text: &str| match text.trim().trim_matches('"') {
        "" | "UNBOUNDED" | "NULL" => Ok("".into()),
        text => parse(text)?.into_text(Limit::None),
    };
    Ok(Value::Text(format!("{}{},{}{}", &text[..1], end(lower)?, end(upper)?, &text[text.len() - 1..]).into()))
}
