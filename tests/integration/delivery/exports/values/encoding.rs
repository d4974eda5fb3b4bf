//! Schemas and messages for a list of fields, in each mode and encoding.

use base64::{Engine, engine::general_purpose::STANDARD};
use prost::encoding::encode_varint;
use rand::{Rng, rngs::StdRng};
use serde_json::{Map, Value, json};

use super::{Case, pairs::Pair};

pub enum Wire {
    Boolean(bool),
    Long(i64),
    Float(f32),
    Double(f64),
    Text(String),
    Bytes(Vec<u8>),
    Fixed(Vec<u8>),
    Symbol(i64),
}

#[derive(Clone, Copy, PartialEq)]
pub enum Mode {
    TableSchema,
    AvroJson,
    AvroBinary,
    ProtoJson,
    ProtoBinary,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Shape {
    Single,
    Optional,
    Repeated,
}

pub struct Field {
    pub pair: &'static Pair,
    pub shape: Shape,
}

impl Field {
    pub fn column(&self, index: usize) -> String {
        format!("f{index} {}{}", self.pair.column, if self.shape == Shape::Repeated { "[]" } else { "" })
    }

    fn avro_type(&self, index: usize) -> Value {
        serde_json::from_str(&self.pair.avro.replace("NAME", &format!("T{index}"))).unwrap()
    }
}

impl Mode {
    pub const ALL: [Self; 5] = [Self::TableSchema, Self::AvroJson, Self::AvroBinary, Self::ProtoJson, Self::ProtoBinary];

    pub fn has(self, pair: &Pair) -> bool {
        match self {
            Self::TableSchema => pair.is_untyped,
            Self::AvroJson | Self::AvroBinary => !pair.avro.is_empty(),
            Self::ProtoJson | Self::ProtoBinary => !pair.proto.is_empty(),
        }
    }

    /// The type, definition and encoding of the topic's schema.
    pub fn schema(self, fields: &[Field]) -> Option<(&'static str, String, &'static str)> {
        let avro = |(index, field): (usize, &Field)| {
            let kind = match field.shape {
                Shape::Single => field.avro_type(index),
                Shape::Optional => json!(["null", field.avro_type(index)]),
                Shape::Repeated => json!({"type": "array", "items": field.avro_type(index)}),
            };
            json!({"name": format!("f{index}"), "type": kind})
        };
        let proto = |(index, field): (usize, &Field)| {
            format!("{} {} f{index} = {};", ["", "optional", "repeated"][field.shape as usize], field.pair.proto, index + 1)
        };
        let encoding = if matches!(self, Self::AvroJson | Self::ProtoJson) { "JSON" } else { "BINARY" };
        let fields = fields.iter().enumerate();
        match self {
            Self::TableSchema => None,
            Self::AvroJson | Self::AvroBinary => Some((
                "AVRO",
                json!({"type": "record", "name": "R", "fields": Value::from_iter(fields.map(avro))}).to_string(),
                encoding,
            )),
            Self::ProtoJson | Self::ProtoBinary => {
                let fields: String = fields.map(proto).collect();
                Some((
                    "PROTOCOL_BUFFER",
                    format!("syntax = 'proto3'; message M {{ enum E {{ S0 = 0; S1 = 1; S2 = 2; }} {fields} }}"),
                    encoding,
                ))
            }
        }
    }

    pub fn message(self, fields: &[Field], random: &mut StdRng) -> Case {
        let (mut object, mut binary, mut conditions) = (Map::new(), Vec::new(), Vec::new());
        for (index, field) in fields.iter().enumerate() {
            let count = random.random_range([1..=1, 0..=1, 0..=2][field.shape as usize].clone());
            let (values, meanings): (Vec<_>, Vec<_>) = (0..count).map(|_| (field.pair.sample)(random)).unzip();
            let name = format!("f{index}");
            match field.shape {
                Shape::Repeated => conditions.push(Some(format!("cardinality({name}) = {count}"))),
                _ if count == 0 => conditions.push(Some(format!("{name} IS NULL"))),
                _ => {}
            }
            for (position, meaning) in meanings.into_iter().enumerate() {
                let subscript = if field.shape == Shape::Repeated { format!("[{}]", position + 1) } else { String::new() };
                conditions.push(meaning.map(|sql| format!("{name}{subscript} = ({sql})")));
            }
            match self {
                Self::AvroBinary => put_avro(&mut binary, field.shape, &values),
                Self::ProtoBinary => values.iter().for_each(|value| put_proto(&mut binary, index as u32 + 1, value)),
                _ => _ = object.insert(name, self.json(field, index, &values)),
            }
        }
        let data =
            if matches!(self, Self::AvroBinary | Self::ProtoBinary) { binary } else { Value::from(object).to_string().into() };
        (data, conditions.into_iter().collect::<Option<Vec<_>>>().map(|all| all.join(" AND ")))
    }

    fn json(self, field: &Field, index: usize, values: &[Wire]) -> Value {
        let mut values = values.iter().map(|value| match value {
            Wire::Boolean(value) => json!(value),
            Wire::Long(number) if self == Self::ProtoJson => json!(number.to_string()),
            Wire::Long(number) => json!(number),
            Wire::Float(number) => json!(number),
            Wire::Double(number) => json!(number),
            Wire::Text(text) => json!(text),
            Wire::Bytes(bytes) | Wire::Fixed(bytes) if self == Self::AvroJson => {
                json!(String::from_iter(bytes.iter().map(|byte| char::from(*byte))))
            }
            Wire::Bytes(bytes) | Wire::Fixed(bytes) => json!(STANDARD.encode(bytes)),
            Wire::Symbol(index) => json!(format!("S{index}")),
        });
        match field.shape {
            Shape::Repeated => values.collect(),
            Shape::Optional if self == Self::AvroJson => {
                let kind = field.avro_type(index);
                let branch = kind.get("name").or(kind.get("type")).unwrap_or(&kind).as_str().unwrap();
                values.next().map_or(Value::Null, |value| json!({branch: value}))
            }
            _ => values.next().unwrap_or_default(),
        }
    }
}

fn put_long(output: &mut Vec<u8>, number: i64) {
    encode_varint(((number << 1) ^ (number >> 63)).cast_unsigned(), output);
}

fn put_avro(output: &mut Vec<u8>, shape: Shape, values: &[Wire]) {
    // The count of an array's block, or the index of a union's branch.
    if shape != Shape::Single {
        put_long(output, values.len() as i64);
    }
    for value in values {
        let mut put_bytes = |bytes: &[u8]| {
            put_long(output, bytes.len() as i64);
            output.extend(bytes);
        };
        match value {
            Wire::Text(text) => put_bytes(text.as_bytes()),
            Wire::Bytes(bytes) => put_bytes(bytes),
            Wire::Boolean(value) => output.push(u8::from(*value)),
            Wire::Long(number) | Wire::Symbol(number) => put_long(output, *number),
            Wire::Float(number) => output.extend(number.to_le_bytes()),
            Wire::Double(number) => output.extend(number.to_le_bytes()),
            Wire::Fixed(bytes) => output.extend(bytes),
        }
    }
    if shape == Shape::Repeated && !values.is_empty() {
        put_long(output, 0);
    }
}

fn put_proto(output: &mut Vec<u8>, tag: u32, value: &Wire) {
    use prost::encoding::{bool, bytes, double, float, int64, string};
    match value {
        Wire::Boolean(value) => bool::encode(tag, value, output),
        Wire::Long(number) | Wire::Symbol(number) => int64::encode(tag, number, output),
        Wire::Float(number) => float::encode(tag, number, output),
        Wire::Double(number) => double::encode(tag, number, output),
        Wire::Text(text) => string::encode(tag, text, output),
        Wire::Bytes(data) | Wire::Fixed(data) => bytes::encode(tag, data, output),
    }
}
