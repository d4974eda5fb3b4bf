//! Decodes the responses of functions and native commands.

use bytes::Bytes;
use redis::Value;

use crate::broker::EngineError;

/// A type that is read from consecutive values.
pub trait Response: Sized {
    fn decode(values: &mut Values) -> Result<Self, EngineError>;

    /// False if the response shows that the call has done nothing that the replicas need.
    fn needs_replicas(&self) -> bool {
        true
    }
}

/// The values of a response that have not been read yet.
pub struct Values(std::vec::IntoIter<Value>);

/// Does not quote the value, which could be a payload.
pub(super) fn unexpected(wanted: &str) -> EngineError {
    EngineError::Corrupt(format!("unexpected response from Redis: expected {wanted}"))
}

impl Values {
    /// Decodes all of the values. One that is left over means that the function and the type disagree.
    pub fn decode<T: Response>(values: Vec<Value>) -> Result<T, EngineError> {
        let mut values = Self(values.into_iter());
        let decoded = values.take()?;
        if values.is_empty() { Ok(decoded) } else { Err(unexpected("fewer values")) }
    }

    pub fn take<T: Response>(&mut self) -> Result<T, EngineError> {
        T::decode(self)
    }

    /// Reads items until no value is left.
    pub fn take_rest<T: Response>(&mut self) -> Result<Vec<T>, EngineError> {
        let mut items = Vec::with_capacity(self.0.len());
        while !self.is_empty() {
            items.push(self.take()?);
        }
        Ok(items)
    }

    /// Reads one value, which must be a list.
    pub fn take_list(&mut self) -> Result<Self, EngineError> {
        let items = match self.take()? {
            Value::Array(items) | Value::Set(items) => items,
            Value::Map(pairs) => pairs.into_iter().flat_map(|(name, value)| [name, value]).collect(),
            _ => return Err(unexpected("a list")),
        };
        Ok(Self(items.into_iter()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.len() == 0
    }
}

impl Response for () {
    fn decode(_: &mut Values) -> Result<Self, EngineError> {
        Ok(())
    }
}

impl Response for Value {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        values.0.next().ok_or_else(|| unexpected("more values"))
    }
}

impl Response for bool {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        match values.take()? {
            Value::Int(number) => Ok(number > 0),
            Value::Nil => Ok(false),
            _ => Err(unexpected("a boolean")),
        }
    }
}

/// A counter that has fallen below zero reads as zero.
impl Response for u64 {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        let number = match values.take()? {
            Value::Int(number) => Some(number.try_into().unwrap_or(0)),
            Value::BulkString(text) => String::from_utf8_lossy(&text).parse().ok(),
            _ => None,
        };
        number.ok_or_else(|| unexpected("a number"))
    }
}

impl Response for Bytes {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        match values.take()? {
            Value::BulkString(bytes) => Ok(bytes.into()),
            _ => Err(unexpected("a string")),
        }
    }
}

impl Response for String {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        String::from_utf8(values.take::<Bytes>()?.into()).map_err(|_| unexpected("UTF-8"))
    }
}

/// `None` is a nil, or the end of the response.
impl<T: Response> Response for Option<T> {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        if let [] | [Value::Nil, ..] = values.0.as_slice() {
            values.0.next();
            return Ok(None);
        }
        values.take().map(Some)
    }
}

impl<T: Response> Response for Vec<T> {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        values.take_list()?.take_rest()
    }
}

impl<A: Response, B: Response> Response for (A, B) {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        Ok((values.take()?, values.take()?))
    }
}
