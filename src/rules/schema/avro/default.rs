//! Default values of fields, checked as leniently as Apache's Java library does.

use serde_json::Value;

use super::{Schema, Type, TypeId};

/// Comparisons for all defaults of a definition. A union's default names no branch, so nested unions take exponential time.
const MAX_STEPS: usize = 1_000_000;

pub(super) struct Defaults<'s> {
    schema: &'s Schema,
    steps: usize,
}

impl<'s> Defaults<'s> {
    pub fn new(schema: &'s Schema) -> Self {
        Self { schema, steps: 0 }
    }

    pub fn check(&mut self, id: TypeId, value: &Value) -> Result<(), String> {
        match self.fits(id, value) {
            true => Ok(()),
            false if self.steps > MAX_STEPS => Err("too complex to check".into()),
            false => Err(format!("not a valid {} value: {value}", self.schema.get(id).branch_name())),
        }
    }

    fn fits(&mut self, id: TypeId, value: &Value) -> bool {
        self.steps += 1;
        if self.steps > MAX_STEPS {
            return false;
        }
        match (self.schema.get(id), value) {
            (Type::Union(union), _) => union.branches.iter().any(|branch| self.fits(*branch, value)),
            (Type::Null, Value::Null)
            | (Type::Boolean, Value::Bool(_))
            | (Type::Float | Type::Double, Value::Number(_))
            | (Type::String | Type::Bytes { .. } | Type::Fixed { .. } | Type::Enum(_), Value::String(_)) => true,
            (Type::Int, _) => value.as_i64().is_some_and(|number| i32::try_from(number).is_ok()),
            (Type::Long, _) => value.is_i64(),
            (Type::Float | Type::Double, Value::String(text)) => {
                self.steps += text.len();
                text.trim().parse::<f64>().is_ok()
            }
            (Type::Array(items), Value::Array(values)) => values.iter().all(|value| self.fits(*items, value)),
            (Type::Map(items), Value::Object(values)) => values.values().all(|value| self.fits(*items, value)),
            (Type::Record(record), Value::Object(values)) => record.fields.iter().all(|field| {
                self.steps += 1;
                values.get(&field.name).map_or(field.has_default, |value| self.fits(field.schema, value))
            }),
            _ => false,
        }
    }
}
