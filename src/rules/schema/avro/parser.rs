//! Definitions: JSON to types. Nesting is bounded by the JSON parser, which gives up after 128 levels.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::{Decimal, Enum, Field, Name, Record, Schema, Type, TypeId, Union, default::Defaults};
use crate::{
    model::text::clipped,
    rules::schema::limits::{Complexity, Origin},
};

/// A type's name and how it is made.
type Primitive = (&'static str, fn() -> Type);
/// The types every schema has, in the order of their indexes.
const PRIMITIVES: [Primitive; 8] = [
    ("null", || Type::Null),
    ("boolean", || Type::Boolean),
    ("int", || Type::Int),
    ("long", || Type::Long),
    ("float", || Type::Float),
    ("double", || Type::Double),
    ("bytes", || Type::Bytes { decimal: None }),
    ("string", || Type::String),
];
/// Largest `fixed`; the reference implementation keeps sizes in 32 bits.
const MAX_FIXED_BYTES: u64 = i32::MAX as u64;

type Result<T> = std::result::Result<T, String>;
type Object = Map<String, Value>;

pub(in crate::rules::schema) fn parse(definition: &str, origin: Origin) -> Result<Schema> {
    let json = super::text::parse(definition).map_err(|e| format!("not a JSON text: {e}"))?;
    let mut parser = Parser {
        types: PRIMITIVES.iter().map(|(_, make)| make()).collect(),
        names: HashMap::new(),
        defaults: Vec::new(),
        complexity: (origin == Origin::Request).then(Complexity::default),
    };
    let root = parser.schema(&json, "")?;
    let Parser { types, defaults, .. } = parser;
    let schema = Schema { types, root };
    if !matches!(schema.get(root), Type::Record(_)) {
        return Err(format!("the outermost type must be a record, not {}", schema.get(root).branch_name()));
    }
    if origin == Origin::Request {
        let mut checker = Defaults::new(&schema);
        for default in defaults {
            checker.check(default.schema, default.value).map_err(|e| format!("default of {}: {e}", default.place))?;
        }
    }
    Ok(schema)
}

struct Parser<'a> {
    types: Vec<Type>,
    /// Defined names, each with its namespace.
    names: HashMap<String, TypeId>,
    /// Checked at the end, when every type is known.
    defaults: Vec<Default<'a>>,
    /// `None` when no limits apply.
    complexity: Option<Complexity>,
}

struct Default<'a> {
    schema: TypeId,
    value: &'a Value,
    place: String,
}

impl<'a> Parser<'a> {
    /// Reads any schema; `space` is the namespace that surrounds it.
    fn schema(&mut self, json: &'a Value, space: &str) -> Result<TypeId> {
        match json {
            Value::String(name) => self.reference(name, space),
            Value::Array(branches) => self.union(branches, space),
            Value::Object(object) => match object.get("type") {
                Some(Value::String(kind)) => self.complex(kind, object, space),
                Some(inner @ (Value::Array(_) | Value::Object(_))) => self.schema(inner, space),
                Some(_) => Err("'type' must be a name, an array or an object".into()),
                None => Err("an object without 'type' is not a schema".into()),
            },
            other => Err(format!("{other} is not a schema")),
        }
    }

    fn complex(&mut self, kind: &str, object: &'a Object, space: &str) -> Result<TypeId> {
        match kind {
            "record" => self.record(object, space),
            // Without fields it refers to a type that is named "error".
            "error" if object.contains_key("fields") => self.record(object, space),
            "enum" => self.enumeration(object, space),
            "fixed" => self.fixed(object, space),
            "array" => {
                let items = self.schema(object.get("items").ok_or("an array needs 'items'")?, space)?;
                self.add(Type::Array(items))
            }
            "map" => {
                let values = self.schema(object.get("values").ok_or("a map needs 'values'")?, space)?;
                self.add(Type::Map(values))
            }
            // A logical type that makes no sense is ignored, as the specification asks.
            "bytes" => match decimal(object) {
                None => self.reference(kind, space),
                decimal => self.add(Type::Bytes { decimal }),
            },
            _ => self.reference(kind, space),
        }
    }

    fn add(&mut self, schema: Type) -> Result<TypeId> {
        self.types.push(schema);
        Ok(TypeId(self.types.len() as u32 - 1))
    }

    /// Looks a name up: a primitive, a name with its namespace, one of the surrounding namespace, or one without any.
    fn reference(&self, name: &str, space: &str) -> Result<TypeId> {
        if let Some(index) = PRIMITIVES.iter().position(|(primitive, _)| *primitive == name) {
            return Ok(TypeId(index as u32));
        }
        let local = self.names.get(&qualify(name, space));
        local.or_else(|| self.names.get(name)).copied().ok_or_else(|| format!("the type {name:?} is not defined"))
    }

    fn union(&mut self, branches: &'a [Value], space: &str) -> Result<TypeId> {
        let mut union = Union { branches: Vec::with_capacity(branches.len()), by_name: HashMap::new() };
        for branch in branches {
            let id = self.schema(branch, space)?;
            // The union keeps a copy of the full name.
            self.count(usize::from(id.0 as usize >= PRIMITIVES.len()), 0)?;
            let schema = &self.types[id.0 as usize];
            if matches!(schema, Type::Union(_)) {
                return Err("a union can't be a branch of a union".into());
            }
            let name = schema.branch_name();
            if union.by_name.insert(name.to_owned(), id).is_some() {
                return Err(format!("a union has the branch {name:?} twice"));
            }
            union.branches.push(id);
        }
        self.add(Type::Union(union))
    }

    fn record(&mut self, object: &'a Object, space: &str) -> Result<TypeId> {
        let (name, space) = self.name_of(object, space)?;
        let id = self.define(&name, Type::Record(Record { name: name.clone(), ..Record::default() }))?;
        let in_record = |e: String| within(format_args!("record {}", name.full), e);
        let list = object.get("fields").and_then(Value::as_array).ok_or("no array 'fields'").map_err(|e| in_record(e.into()))?;
        let mut fields = Vec::with_capacity(list.len());
        let mut positions = HashMap::with_capacity(list.len());
        for json in list {
            let field = self.field(json, &name.full, &space).map_err(in_record)?;
            if positions.insert(field.name.clone(), fields.len()).is_some() {
                return Err(in_record(format!("the field {:?} is defined twice", field.name)));
            }
            fields.push(field);
        }
        self.types[id.0 as usize] = Type::Record(Record { name, fields, positions });
        Ok(id)
    }

    fn field(&mut self, json: &'a Value, record: &str, space: &str) -> Result<Field> {
        let object = json.as_object().ok_or_else(|| format!("{json} is not a field"))?;
        let name = text(object, "name")?.ok_or("a field needs a 'name'")?;
        check_word(name)?;
        self.count(1, record.len() + name.len())?;
        let in_field = |e: String| within(format_args!("field {name}"), e);
        let schema = object.get("type").ok_or("no 'type'").map_err(|e| in_field(e.into()))?;
        let schema = self.schema(schema, space).map_err(in_field)?;
        if let Some(order) = text(object, "order").map_err(in_field)?
            && !["ascending", "descending", "ignore"].iter().any(|known| known.eq_ignore_ascii_case(order))
        {
            return Err(in_field(format!("{order:?} is not an order")));
        }
        let aliases = words(object, "aliases").map_err(in_field)?;
        if let Some(value) = object.get("default") {
            self.defaults.push(Default { schema, value, place: format!("{record}.{name}") });
        }
        Ok(Field { name: name.to_owned(), aliases, schema, has_default: object.contains_key("default") })
    }

    fn enumeration(&mut self, object: &Object, space: &str) -> Result<TypeId> {
        let (name, _) = self.name_of(object, space)?;
        let in_enum = |e: String| format!("enum {}: {e}", name.full);
        if !object.contains_key("symbols") {
            return Err(in_enum("no array 'symbols'".into()));
        }
        let mut symbols = HashSet::new();
        let in_order = words(object, "symbols").map_err(in_enum)?;
        for symbol in in_order.iter().cloned() {
            check_word(&symbol).map_err(in_enum)?;
            if let Some(twice) = symbols.replace(symbol) {
                return Err(in_enum(format!("the symbol {twice:?} is there twice")));
            }
        }
        let default = object.get("default").and_then(Value::as_str);
        if let Some(default) = default
            && !symbols.contains(default)
        {
            return Err(in_enum(format!("the default {default:?} is not among the symbols")));
        }
        self.define(&name, Type::Enum(Enum { name: name.clone(), symbols, in_order, has_default: default.is_some() }))
    }

    fn fixed(&mut self, object: &Object, space: &str) -> Result<TypeId> {
        let (name, _) = self.name_of(object, space)?;
        let size = object.get("size").and_then(Value::as_u64).filter(|size| *size <= MAX_FIXED_BYTES);
        let size = size.ok_or_else(|| format!("fixed {}: 'size' must be a number from 0 to {MAX_FIXED_BYTES}", name.full))?;
        self.define(&name, Type::Fixed { name: name.clone(), size: size as usize, decimal: decimal(object) })
    }

    /// Adds a named type; its own parts may refer to it.
    fn define(&mut self, name: &Name, schema: Type) -> Result<TypeId> {
        if PRIMITIVES.iter().any(|(primitive, _)| *primitive == name.full) {
            return Err(format!("the name {:?} is that of a primitive type", name.full));
        }
        let id = self.add(schema)?;
        match self.names.insert(name.full.clone(), id) {
            None => Ok(id),
            Some(_) => Err(format!("the type {:?} is defined twice", name.full)),
        }
    }

    fn count(&mut self, declarations: usize, name_bytes: usize) -> Result<()> {
        self.complexity.as_mut().map_or(Ok(()), |complexity| complexity.add(declarations, name_bytes))
    }

    /// The full name and the aliases of a definition, and the namespace for what is inside it.
    fn name_of(&mut self, object: &Object, space: &str) -> Result<(Name, String)> {
        let name = text(object, "name")?.ok_or("a named type needs a 'name'")?;
        let full = qualify(name, object.get("namespace").and_then(Value::as_str).unwrap_or(space));
        check_full_name(&full)?;
        let space = full.rsplit_once('.').map_or("", |(space, _)| space).to_owned();
        // An alias may be any string: it is the way to correct a name that was not valid.
        let aliases = words(object, "aliases")?;
        self.count(1 + aliases.len(), full.len())?;
        let aliases = aliases.iter().map(|alias| qualify(alias, &space)).collect();
        Ok((Name { full, aliases }, space))
    }
}

/// Adds the enclosing place to an error, unless that would push the cause out of the part that callers see.
fn within(place: std::fmt::Arguments<'_>, error: String) -> String {
    let located = format!("{place}: {error}");
    if clipped(&located) == located { located } else { error }
}

/// A leading dot stands for the null namespace.
fn qualify(name: &str, space: &str) -> String {
    match name.rsplit_once('.') {
        Some(("", name)) => name.to_owned(),
        None if !space.is_empty() => format!("{space}.{name}"),
        _ => name.to_owned(),
    }
}

/// Apache's Java library did not check namespaces before 1.12, so hyphens and leading digits occur in schemas in use.
fn check_full_name(name: &str) -> Result<()> {
    let mut parts = name.rsplit('.');
    let valid = parts.next().is_some_and(|short| check_word(short).is_ok()) && parts.all(|part| !part.is_empty());
    if valid { Ok(()) } else { Err(format!("{name:?} is not a valid name")) }
}

fn check_word(word: &str) -> Result<()> {
    let legal = word.chars().all(|c| c.is_alphanumeric() || c == '_') && !word.starts_with(char::is_numeric);
    if legal && !word.is_empty() { Ok(()) } else { Err(format!("{word:?} is not a valid name")) }
}

fn text<'v>(object: &'v Object, key: &str) -> Result<Option<&'v str>> {
    match object.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text)),
        Some(other) => Err(format!("'{key}' must be a string, not {other}")),
    }
}

/// An array of strings; empty when it is missing.
fn words(object: &Object, key: &str) -> Result<Vec<String>> {
    let error = || format!("'{key}' must be an array of strings");
    match object.get(key) {
        None => Ok(Vec::new()),
        Some(Value::Array(list)) => list.iter().map(|v| v.as_str().map(str::to_owned).ok_or_else(error)).collect(),
        Some(_) => Err(error()),
    }
}

/// The logical type `decimal`, if it is there and makes sense.
fn decimal(object: &Object) -> Option<Decimal> {
    if object.get("logicalType")?.as_str()? != "decimal" {
        return None;
    }
    let precision = object.get("precision")?.as_u64()?;
    let scale = object.get("scale").map_or(Some(0), Value::as_u64)?;
    (precision > 0 && scale <= precision).then_some(Decimal { precision, scale })
}
