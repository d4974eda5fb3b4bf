//! Turns the fields of a request into the parameters of its statement.

pub(super) use super::{Mode, Request};
use crate::broker::postgres::database::connection::Param;

pub type Params<'p> = Vec<Box<dyn Param + 'p>>;

/// A value that is sent as one or more parameters.
pub trait Argument {
    /// What a statement calls those parameters, if the value is in this field.
    fn names(field: &str) -> Vec<String> {
        vec![field.to_owned()]
    }

    fn bind<'p>(self, params: &mut Params<'p>)
    where
        Self: 'p;
}

impl<T: Param> Argument for T {
    fn bind<'p>(self, params: &mut Params<'p>)
    where
        Self: 'p,
    {
        params.push(Box::new(self));
    }
}

impl Argument for u64 {
    fn bind<'p>(self, params: &mut Params<'p>)
    where
        Self: 'p,
    {
        self.cast_signed().bind(params);
    }
}

impl Argument for Option<u64> {
    fn bind<'p>(self, params: &mut Params<'p>)
    where
        Self: 'p,
    {
        self.map(u64::cast_signed).bind(params);
    }
}

impl Argument for Vec<u64> {
    fn bind<'p>(self, params: &mut Params<'p>)
    where
        Self: 'p,
    {
        self.into_iter().map(u64::cast_signed).collect::<Vec<_>>().bind(params);
    }
}

/// Replaces each `$name` by its number. An unknown name stays, and the server rejects it.
pub fn number_parameters(statement: &str, names: &[String]) -> String {
    let mut numbered: Vec<_> = (1..).zip(names).collect();
    // One name may begin with another.
    numbered.sort_by_key(|(_, name)| std::cmp::Reverse(name.len()));
    numbered
        .into_iter()
        .fold(statement.to_owned(), |text, (number, name)| text.replace(&format!("${name}"), &format!("${number}")))
}

#[cfg(test)]
pub fn assert_names(statement: &str, names: &[String]) {
    use std::collections::BTreeSet;

    let ends_name = |sign: char| !sign.is_ascii_alphanumeric() && !"_.".contains(sign);
    let used: BTreeSet<_> = statement.split('$').skip(1).filter_map(|rest| rest.split(ends_name).next()).collect();
    assert_eq!(used, names.iter().map(String::as_str).collect::<BTreeSet<_>>(), "{statement}");

    // Of two fields with one name, only the first is used. The parts of a batch have the same durability.
    let mut seen = BTreeSet::new();
    assert!(names.iter().all(|name| seen.insert(name) || name == "durability"), "{statement}");
}

/// Defines requests as `Name { fields } -> Response, Mode, statement;`. A field that is itself a request adds that one's fields.
macro_rules! requests {
    ($(
        $(#[$doc:meta])*
        $name:ident $(<$life:lifetime>)? { $($(#[$field_doc:meta])* $field:ident: $type:ty),* $(,)? }
        -> $response:ty, $mode:ident, $statement:expr;
    )+) => {
        $(
            $(#[$doc])*
            pub struct $name $(<$life>)? { $($(#[$field_doc])* pub $field: $type),* }

            impl $(<$life>)? Argument for $name $(<$life>)? {
                fn names(_: &str) -> Vec<String> {
                    <[Vec<String>]>::concat(&[$(<$type>::names(stringify!($field))),*])
                }

                fn bind<'p>(self, _params: &mut Params<'p>) where Self: 'p {
                    $(self.$field.bind(_params);)*
                }
            }

            impl $(<$life>)? Request for $name $(<$life>)? {
                type Response = $response;

                const MODE: Mode = Mode::$mode;

                fn text() -> &'static str {
                    static TEXT: std::sync::OnceLock<String> = std::sync::OnceLock::new();
                    TEXT.get_or_init(|| number_parameters(&$statement, &Self::names("")))
                }
            }
        )+

        #[test]
        fn each_statement_names_exactly_the_fields_of_its_request() {
            $(assert_names(&$statement, &$name::names(""));)+
        }
    };
}

/// Defines rows of which a request can have one or a list.
macro_rules! lists {
    ($($(#[$doc:meta])* $name:ident $(<$life:lifetime>)? { $($(#[$field_doc:meta])* $field:ident: $type:ty),+ $(,)? })+) => {$(
        $(#[$doc])*
        pub struct $name $(<$life>)? { $($(#[$field_doc])* pub $field: $type),+ }

        impl $(<$life>)? Argument for $name $(<$life>)? {
            fn names(row: &str) -> Vec<String> {
                vec![$(format!("{row}.{}", stringify!($field))),+]
            }

            fn bind<'p>(self, params: &mut Params<'p>) where Self: 'p {
                $(self.$field.bind(params);)+
            }
        }

        impl $(<$life>)? Argument for Vec<$name $(<$life>)?> {
            fn names(list: &str) -> Vec<String> {
                $name::names(list)
            }

            fn bind<'p>(self, params: &mut Params<'p>) where Self: 'p {
                $(self.iter().map(|row| row.$field).collect::<Vec<$type>>().bind(params);)+
            }
        }
    )+};
}

pub(super) use {lists, requests};
