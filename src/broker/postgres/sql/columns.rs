//! Turns the columns of a result into a response.

use std::fmt::Display;

pub(super) use tokio_postgres::Row;
use tokio_postgres::row::RowIndex;

pub(super) use crate::broker::EngineError;

pub trait Response: Sized {
    fn decode(row: &Row) -> Result<Self, EngineError>;
}

impl Response for () {
    fn decode(_: &Row) -> Result<Self, EngineError> {
        Ok(())
    }
}

/// For the columns that describe the server, which `database` reads.
impl Response for Row {
    fn decode(row: &Row) -> Result<Self, EngineError> {
        Ok(row.clone())
    }
}

/// The result of a statement with two parts.
impl<A: Response, B: Response> Response for (A, B) {
    fn decode(row: &Row) -> Result<Self, EngineError> {
        Ok((A::decode(row)?, B::decode(row)?))
    }
}

/// A result with one column.
impl<T: Column> Response for T {
    fn decode(row: &Row) -> Result<Self, EngineError> {
        T::read(row, 0_usize)
    }
}

pub trait Column: Sized {
    fn read(row: &Row, column: impl RowIndex + Display) -> Result<Self, EngineError>;
}

macro_rules! columns {
    ($($($type:ty),+ => $convert:expr;)+) => {$($(
        impl Column for $type {
            fn read(row: &Row, column: impl RowIndex + Display) -> Result<Self, EngineError> {
                Ok(row.try_get(column).map($convert)?)
            }
        }
    )+)+};
}

// An array that a function left NULL is empty.
columns! {
    bool, i64, String, Vec<u8>, Option<bool>, Option<i64>, Option<String>, Option<Vec<u8>> => std::convert::identity::<Self>;
    Vec<i64>, Vec<String>, Vec<Vec<u8>>, Vec<Option<Vec<u8>>> => Option::<Self>::unwrap_or_default;
    u64 => i64::cast_unsigned;
    Option<u64> => |number: Option<i64>| number.map(i64::cast_unsigned);
    Vec<u64> => |numbers: Option<Vec<i64>>| numbers.unwrap_or_default().into_iter().map(i64::cast_unsigned).collect();
    Vec<Option<u64>> => |numbers: Vec<Option<i64>>| numbers.into_iter().map(|number| number.map(i64::cast_unsigned)).collect();
}

/// Defines responses as `Name { columns }`.
macro_rules! responses {
    ($($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty),+ $(,)? })+) => {$(
        $(#[$doc])*
        pub struct $name { $($(#[$field_doc])* pub $field: $type),+ }

        impl Response for $name {
            fn decode(row: &Row) -> Result<Self, EngineError> {
                Ok(Self { $($field: Column::read(row, stringify!($field))?),+ })
            }
        }
    )+};
}

pub(super) use responses;
