//! A table's columns, as PostgreSQL's catalog describes them.

use tokio_postgres::{Client, Error, Row, types::Type};

use crate::model::export::{Fault, FaultKind};

/// What is read about a type `t`. Whether `money` has two decimal places and a point depends on the server's locale.
macro_rules! type_columns {
    () => {
        "t.typname::text AS type_name, t.oid < 16384 AS is_built_in, t.typtype::text AS type_class, t.typnotnull AS type_is_required,
        t.typtypmod AS base_modifier,
        CASE WHEN t.typtype = 'd' THEN t.typbasetype WHEN t.typcategory = 'A' THEN t.typelem END AS inner_type,
        CASE WHEN t.typname = 'money' THEN 1.25::money::text LIKE '%1.25%' END AS has_cents"
    };
}

/// The names and types of the columns of the table `c`, as one text.
macro_rules! signature {
    () => {
        "(SELECT string_agg(concat_ws(' ', attrelid, attname, atttypid, atttypmod), ',' ORDER BY attnum)
            FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) AS signature"
    };
}

const SIGNATURE: &str = concat!("SELECT ", signature!(), " FROM pg_catalog.pg_class c WHERE c.oid = $1::regclass");

/// One row for each column that can be written, or one row of nulls if the schema exists and the table does not.
const DESCRIBE: &str = concat!(
    "SELECT c.oid, quote_ident(n.nspname) || '.' || quote_ident(c.relname) AS name,
        (SELECT count(*) = 3 FROM pg_catalog.pg_class
            WHERE relnamespace = n.oid AND relname IN ('chunks', 'journal', 'retired_queues')) AS is_broker,
        has_schema_privilege(n.oid, 'USAGE') AND has_any_column_privilege(c.oid, 'INSERT') AS may_insert,
        c.relpersistence = 'p' AND NOT EXISTS (
            SELECT FROM pg_catalog.pg_partition_tree(c.oid) p JOIN pg_catalog.pg_class k ON k.oid = p.relid
            WHERE k.relkind = 'r' AND k.relpersistence <> 'p'
        ) AS is_logged,
        row_security_active(c.oid) AS has_row_security, c.relhasrules AS has_rules,
        a.attname::text AS column_name, quote_ident(a.attname) AS quoted, a.atttypmod AS modifier, a.attnotnull AS is_required,
        a.atthasdef OR a.attidentity <> '' OR t.typdefaultbin IS NOT NULL AS has_default,
        has_column_privilege(c.oid, a.attnum, 'INSERT') AS is_writable, ",
    signature!(),
    ", ",
    type_columns!(),
    " FROM pg_catalog.pg_namespace n
    LEFT JOIN LATERAL (
        SELECT oid, relname, relpersistence, relhasrules FROM pg_catalog.pg_class
        WHERE relnamespace = n.oid AND relname IN ($2::name, lower($2)::name) AND relkind IN ('r', 'p') AND octet_length($2) < 64
        ORDER BY relname = $2::name DESC LIMIT 1
    ) c ON true
    LEFT JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''
    LEFT JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
    WHERE n.nspname = $1::name
    ORDER BY a.attnum"
);

const DESCRIBE_TYPE: &str = concat!("SELECT ", type_columns!(), " FROM pg_catalog.pg_type t WHERE t.oid = $1");

/// Whether row-level security admits any row, and the columns whose default needs a sequence that the role may not use.
const PERMISSIONS: &str = "
    SELECT NOT row_security_active($1) OR EXISTS (
            SELECT FROM pg_catalog.pg_policy, unnest(polroles) AS grantee
            WHERE polrelid = $1 AND polpermissive AND polcmd IN ('a', '*')
                AND CASE WHEN grantee = 0 THEN true ELSE pg_has_role(grantee, 'USAGE') END
        ) AS has_policy,
        ARRAY(
            SELECT a.attname::text FROM pg_catalog.pg_attrdef d
            JOIN pg_catalog.pg_attribute a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
            JOIN pg_catalog.pg_depend x ON x.classid = 'pg_catalog.pg_attrdef'::regclass AND x.objid = d.oid
            JOIN pg_catalog.pg_class s ON x.refclassid = 'pg_catalog.pg_class'::regclass AND s.oid = x.refobjid
            WHERE d.adrelid = $1 AND CASE WHEN s.relkind = 'S' THEN NOT has_sequence_privilege(s.oid, 'USAGE, UPDATE') END
        ) AS denied_defaults";

/// PostgreSQL shortens longer names.
pub(super) const MAX_NAME_BYTES: usize = 63;

pub(super) struct Table {
    oid: u32,
    signature: Option<String>,
    /// Quoted, with its schema.
    pub name: String,
    pub columns: Vec<Column>,
    /// `COPY` is not allowed then.
    pub has_row_security: bool,
    /// `INSERT` applies them, and `COPY` does not.
    pub has_rules: bool,
}

#[derive(PartialEq)]
pub(super) struct Column {
    pub name: String,
    pub quoted: String,
    /// This and the next two describe the base type of a domain, and the elements of an array.
    pub type_name: String,
    pub kind: ColumnType,
    pub limit: Limit,
    pub is_array: bool,
    pub is_required: bool,
    pub has_default: bool,
    pub is_writable: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum ColumnType {
    Boolean,
    Integer,
    Float,
    Numeric,
    Text,
    Json,
    Bytes,
    Timestamp,
    DateTime,
    Date,
    Time,
    ZonedTime,
    Interval,
    TimestampRange,
    DateRange,
    /// Parses strings itself, such as `uuid` or an enum.
    Other,
    /// Would round values, or guess at dates, where that cannot be checked.
    Unsupported,
}

/// What a column cannot hold. PostgreSQL would round or cut most such values without an error.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Limit {
    None,
    Bits(u32),
    SinglePrecision,
    Digits {
        precision: i64,
        scale: i64,
    },
    /// Digits after the seconds.
    Fraction(u32),
    Characters(usize),
    Bytes(usize),
    UniqueKeys,
}

fn flag(row: &Row, column: &str) -> bool {
    row.try_get(column).unwrap_or(false)
}

fn text(row: &Row, column: &str) -> Option<String> {
    row.try_get(column).ok()
}

impl Table {
    pub async fn describe(client: &Client, schema: &str, table: &str) -> Result<Result<Self, Fault>, Error> {
        // Listing partitions takes locks. `join3` polls in order, so the three share a round trip.
        let (begun, rows, ended) = futures::future::join3(
            client.batch_execute("BEGIN; SET LOCAL lock_timeout = '2s'"),
            client.query_typed(DESCRIBE, &[(&schema, Type::TEXT), (&table, Type::TEXT)]),
            client.batch_execute("COMMIT"),
        )
        .await;
        let rows = begun.and(ended).and(rows)?;
        let mut table = match Self::without_columns(rows.first(), schema, table) {
            Ok(table) => table,
            Err(fault) => return Ok(Err(fault)),
        };
        for row in rows.into_iter().filter(|row| text(row, "column_name").is_some()) {
            table.columns.push(Column::describe(client, row).await?);
        }
        Ok(Ok(table))
    }

    fn without_columns(row: Option<&Row>, schema: &str, table: &str) -> Result<Self, Fault> {
        let row = row.ok_or_else(|| FaultKind::PermissionDenied.because(format!("the schema {schema} does not exist")))?;
        if flag(row, "is_broker") {
            return Err(FaultKind::PermissionDenied.because(format!("the schema {schema} belongs to a Landline broker")));
        }
        let missing = || FaultKind::NotFound.because(format!("the schema {schema} has no table {table}"));
        let (oid, name) = row.try_get("oid").ok().zip(text(row, "name")).ok_or_else(missing)?;
        if !flag(row, "may_insert") {
            return Err(FaultKind::PermissionDenied.because(format!("the role may not insert into {name}")));
        }
        if !flag(row, "is_logged") {
            return Err(FaultKind::SchemaMismatch.because("the table or a partition is unlogged, so a crash would lose rows"));
        }
        Ok(Self {
            oid,
            signature: text(row, "signature"),
            name,
            columns: Vec::new(),
            has_row_security: flag(row, "has_row_security"),
            has_rules: flag(row, "has_rules"),
        })
    }

    /// Whether the columns are still as described. After an insert, its lock keeps them so until the transaction ends.
    pub async fn is_unchanged(&self, client: &Client) -> Result<bool, Error> {
        let row = client.query_typed_one(SIGNATURE, &[(&self.name, Type::TEXT)]).await?;
        Ok(text(&row, "signature") == self.signature)
    }

    /// Fails if the role can insert no row that leaves the columns in `unfilled` to their defaults.
    pub async fn check_permissions(&self, client: &Client, unfilled: &[String]) -> Result<Result<(), Fault>, Error> {
        let row = client.query_typed_one(PERMISSIONS, &[(&self.oid, Type::OID)]).await?;
        let denied: Vec<String> = row.try_get("denied_defaults")?;
        let problem = match denied.iter().find(|column| unfilled.contains(column)) {
            Some(column) => format!("the role may not use the sequence of the column {column}"),
            None if !flag(&row, "has_policy") => format!("no row-level security policy lets the role insert into {}", self.name),
            None => return Ok(Ok(())),
        };
        Ok(Err(FaultKind::PermissionDenied.because(problem)))
    }
}

impl Column {
    /// Follows domains and arrays to the type of the values.
    async fn describe(client: &Client, row: Row) -> Result<Self, Error> {
        let mut column = Self {
            name: row.try_get("column_name")?,
            quoted: row.try_get("quoted")?,
            type_name: String::new(),
            kind: ColumnType::Unsupported,
            limit: Limit::None,
            is_array: false,
            is_required: flag(&row, "is_required"),
            has_default: flag(&row, "has_default"),
            is_writable: flag(&row, "is_writable"),
        };
        let mut modifier: i32 = row.try_get("modifier")?;
        let mut own_type = row;
        loop {
            column.type_name = own_type.try_get("type_name")?;
            let Some(inner) = own_type.try_get::<_, Option<u32>>("inner_type")? else { break };
            if own_type.try_get::<_, &str>("type_class")? == "d" {
                column.is_required |= !column.is_array && flag(&own_type, "type_is_required");
                // At most one level has a modifier; the others have -1.
                modifier = modifier.max(own_type.try_get("base_modifier")?);
            } else if std::mem::replace(&mut column.is_array, true) {
                return Ok(column);
            }
            own_type = client.query_typed_one(DESCRIBE_TYPE, &[(&inner, Type::OID)]).await?;
        }
        (column.kind, column.limit) = match column.type_name.as_str() {
            "citext" => (ColumnType::Text, Limit::None),
            "money" if flag(&own_type, "has_cents") => (ColumnType::Numeric, Limit::Digits { precision: 19, scale: 2 }),
            name if flag(&own_type, "is_built_in") => built_in(name, u32::try_from(modifier).ok()),
            _ if own_type.try_get::<_, &str>("type_class")? == "c" => (ColumnType::Unsupported, Limit::None),
            _ => (ColumnType::Other, Limit::None),
        };
        Ok(column)
    }
}

/// `modifier` is PostgreSQL's encoding of what follows a type's name, such as the length of a `varchar`.
fn built_in(name: &str, modifier: Option<u32>) -> (ColumnType, Limit) {
    use ColumnType as C;
    const HEADER: u32 = 4;
    const INTERVAL_HAS_SECONDS: u32 = 1 << 28;
    let fraction = modifier.map_or(Limit::None, |modifier| Limit::Fraction((modifier & 0xffff).min(6)));
    let size = modifier.and_then(|modifier| modifier.checked_sub(HEADER));
    // The scale is a signed number of 11 bits.
    let digits = |size: u32| Limit::Digits { precision: (size >> 16).into(), scale: i64::from((size & 0x7ff) ^ 0x400) - 0x400 };
    match name {
        "bool" => (C::Boolean, Limit::None),
        "int2" => (C::Integer, Limit::Bits(16)),
        "int4" => (C::Integer, Limit::Bits(32)),
        "int8" => (C::Integer, Limit::None),
        "float4" => (C::Float, Limit::SinglePrecision),
        "float8" => (C::Float, Limit::None),
        "numeric" => (C::Numeric, size.map_or(Limit::None, digits)),
        "text" | "varchar" | "bpchar" => (C::Text, size.map_or(Limit::None, |size| Limit::Characters(size as usize))),
        "name" => (C::Text, Limit::Bytes(MAX_NAME_BYTES)),
        "char" => (C::Text, Limit::Bytes(1)),
        "json" => (C::Json, Limit::None),
        "jsonb" => (C::Json, Limit::UniqueKeys),
        "bytea" => (C::Bytes, Limit::None),
        "timestamptz" => (C::Timestamp, fraction),
        "timestamp" => (C::DateTime, fraction),
        "date" => (C::Date, Limit::None),
        "time" => (C::Time, fraction),
        "timetz" => (C::ZonedTime, fraction),
        "interval" if modifier.is_none_or(|modifier| modifier & INTERVAL_HAS_SECONDS != 0) => (C::Interval, fraction),
        "tstzrange" | "tsrange" => (C::TimestampRange, Limit::None),
        "daterange" => (C::DateRange, Limit::None),
        "interval" | "money" | "tstzmultirange" | "tsmultirange" | "datemultirange" => (C::Unsupported, Limit::None),
        _ => (C::Other, Limit::None),
    }
}
