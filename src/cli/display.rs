//! gcloud's `--flatten`, `--filter`, `--sort-by` and `--format`: the part of their grammar that scripts commonly use.
//!
//! Everything else is rejected by name before a command has an effect. `tests/clients/gcloud/commands.txt` compares the output
//! with gcloud's.

mod error;
mod field;
mod filter;
mod format;
mod scanner;
mod table;
mod transform;
mod yaml;

use std::cmp::Ordering;

use serde_json::Value;

pub(super) use self::{
    error::{DisplayError, SyntaxError},
    field::Column,
    format::Format,
    table::Table,
};
use self::{field::Key, filter::Filter};

/// The flags as they were written.
#[derive(Default)]
pub(super) struct Flags<'a> {
    pub format: Option<&'a str>,
    pub filter: Option<&'a str>,
    pub flatten: Vec<String>,
    pub sort_by: Vec<String>,
    pub limit: Option<usize>,
}

/// Selects and formats the results of a command.
pub(super) struct Display {
    pub format: Option<Format>,
    flatten: Vec<Key>,
    filter: Option<Filter>,
    sort_by: Vec<Order>,
    limit: Option<usize>,
}

#[derive(Debug, Clone)]
struct Order {
    key: Key,
    is_reversed: bool,
}

impl Display {
    /// `base` is gcloud's default table for the command, or empty. Formats inherit its transforms, and its headings name fields.
    pub fn parse(flags: &Flags, base: &str) -> Result<Self, DisplayError> {
        let base = Format::base(base).map_err(DisplayError::Base)?;
        let format = flags.format.filter(|text| !text.trim().is_empty()).map(|text| Format::parse(text, &base));
        let format = format.transpose().map_err(DisplayError::Format)?;
        let aliases = [format.as_ref().map_or(&[][..], Format::columns), base.columns()].concat();
        let filter = flags.filter.map(|text| Filter::parse(text, &aliases));
        let filter = filter.transpose().map_err(DisplayError::Filter)?;
        let flatten: Result<_, _> = flags.flatten.iter().map(|text| Key::parse(text, &[])).collect();
        let order = |text: &String| {
            let key = Key::parse(&text.trim().trim_start_matches('~').replace("[]", "[0]"), &aliases)?;
            Ok(Order { key, is_reversed: text.trim().starts_with('~') })
        };
        let sort_by: Result<_, _> = flags.sort_by.iter().map(order).collect();
        Ok(Self {
            format,
            flatten: flatten.map_err(DisplayError::Flatten)?,
            filter,
            sort_by: sort_by.map_err(DisplayError::SortBy)?,
            limit: flags.limit,
        })
    }

    /// Flattens, filters, sorts and limits a result or an array of results. If any of these applies, the outcome is an array.
    pub fn select(&self, result: Value) -> Value {
        let mut records = match result {
            Value::Array(records) => records,
            single if self.flatten.is_empty() && self.filter.is_none() && self.limit.is_none() => return single,
            single => vec![single],
        };
        for key in self.flatten.iter().flat_map(Key::lists) {
            records = records.into_iter().flat_map(|record| flatten(record, &key)).collect();
        }
        records.retain(|record| self.filter.as_ref().is_none_or(|filter| filter.matches(record)));
        sort(&mut records, &self.sort_by);
        records.truncate(self.limit.unwrap_or(usize::MAX));
        records.into()
    }

    /// The fields in the filter that none of `records` has, which suggests a misspelling.
    pub fn absent_filter_keys(&self, records: &[Value]) -> Vec<String> {
        let keys = self.filter.iter().flat_map(Filter::keys);
        keys.filter(|key| !records.is_empty() && records.iter().all(|record| key.get(record).is_null()))
            .map(Key::to_string)
            .collect()
    }
}

/// One copy of the record for each item of the list at `key`. As in gcloud, any other value there replaces the record.
fn flatten(mut record: Value, key: &Key) -> Vec<Value> {
    let items = match key.get_mut(&mut record).map(Value::take) {
        Some(Value::Array(items)) => items,
        other => return vec![other.unwrap_or_default()],
    };
    let copy = |item| {
        let mut copy = record.clone();
        *key.get_mut(&mut copy)? = item;
        Some(copy)
    };
    items.into_iter().filter_map(copy).collect()
}

fn sort(records: &mut [Value], orders: &[Order]) {
    records.sort_by(|one, other| {
        let by = |order: &Order| {
            let ordering = compare(&order.key.get(one), &order.key.get(other));
            if order.is_reversed { ordering.reverse() } else { ordering }
        };
        orders.iter().map(by).find(|ordering| ordering.is_ne()).unwrap_or(Ordering::Equal)
    });
}

/// Whole numbers come first, by value. The rest is compared as text, in which a missing field is `None`.
fn compare(one: &Value, other: &Value) -> Ordering {
    let rank = |value: &Value| {
        let text = transform::text(value);
        let number = text.parse::<i64>().ok();
        (number.is_none(), number, text)
    };
    rank(one).cmp(&rank(other))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::util::text_file::yaml::Node;

    fn render(format: &str, value: &Value, is_terminal: bool) -> String {
        Display::parse(&Flags { format: Some(format), ..Flags::default() }, "")
            .unwrap()
            .format
            .unwrap()
            .render(value, is_terminal)
    }

    #[test]
    fn deep_filters_are_rejected() {
        for text in ["(".repeat(100_000), "NOT ".repeat(100_000)] {
            let error = Display::parse(&Flags { filter: Some(&text), ..Flags::default() }, "").err().unwrap();
            assert!(error.to_string().contains("nested"), "{error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_text_is_printed_safely_and_reads_back(text in "[a1e.s: #'\"\\\\\n\t\u{1b}\u{85}\u{9b}\u{a0}\u{202e}é-]{0,6}|null|No|~") {
            let value = json!({ &text: [&text], "key": &text });
            for format in ["yaml", "json", "value(key)", "csv(key)", "table[box](key)"] {
                let output = render(format, &value, true);
                prop_assert!(!output.contains(['\u{1b}', '\u{85}', '\u{9b}', '\u{202e}']), "{:?}", output);
            }
            for format in ["yaml", "json"] {
                prop_assert_eq!(&Node::read(&render(format, &value, false)).unwrap().value(), &value);
            }
            prop_assert_eq!(render("value(key)", &value, false), format!("{text}\n"));
        }

        #[test]
        fn no_expression_panics(text in r#"(table|json|csv|a|é|NOT |OR |list|-1|[ ().,:=~<!*'"\\\[\]]){0,12}"#) {
            let record = json!([{"a": [{"a": "é"}, 1, null]}]);
            for flags in [
                Flags { format: Some(&text), ..Flags::default() },
                Flags { filter: Some(&text), ..Flags::default() },
                Flags { flatten: vec![text.clone()], sort_by: vec![text.clone()], ..Flags::default() },
            ] {
                if let Ok(display) = Display::parse(&flags, "") {
                    let selected = display.select(record.clone());
                    prop_assert!(selected.is_array());
                    display.format.map(|format| format.render(&selected, false));
                }
            }
        }
    }
}
