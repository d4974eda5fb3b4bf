//! Finds calls of locale methods that would silently give another result than in V8.
//!
//! `locale.js` implements one locale, one time zone and a few options. A call must be judged before it runs, so its locale and
//! options must be literals.

use std::fmt;

use super::tokens::{Token, tokens};
use crate::model::{MessageTransform, text::clipped};

/// An option's name, and whether a value is supported.
type Supported = (&'static str, fn(&Token<'_>) -> bool);

const LOCALES: [&str; 3] = ["en-US", "en", "default"];
const FORMATTING: &[Supported] = &[
    ("timeZone", is_utc),
    ("minimumFractionDigits", is_digit_count),
    ("maximumFractionDigits", is_digit_count),
    ("useGrouping", is_boolean),
];
const COMPARING: &[Supported] = &[("numeric", is_boolean), ("sensitivity", is_sensitivity)];

/// Each method with the number of arguments before its locale, and its options.
const METHODS: [(&str, usize, &[Supported]); 6] = [
    ("toLocaleString", 0, FORMATTING),
    ("toLocaleDateString", 0, FORMATTING),
    ("toLocaleTimeString", 0, FORMATTING),
    ("toLocaleLowerCase", 0, &[]),
    ("toLocaleUpperCase", 0, &[]),
    ("localeCompare", 1, COMPARING),
];

fn is_utc(value: &Token<'_>) -> bool {
    value.is_string && matches!(value.text, "UTC" | "Etc/UTC" | "GMT")
}

fn is_digit_count(value: &Token<'_>) -> bool {
    !value.is_string && value.text.parse::<u8>().is_ok_and(|count| count <= 20)
}

fn is_boolean(value: &Token<'_>) -> bool {
    value.is("true") || value.is("false")
}

fn is_sensitivity(value: &Token<'_>) -> bool {
    value.is_string && matches!(value.text, "base" | "accent" | "case" | "variant")
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnsupportedCall {
    method: &'static str,
    line: usize,
    argument: String,
}

impl fmt::Display for UnsupportedCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} does not support {} (line {})", self.method, self.argument, self.line)
    }
}

impl UnsupportedCall {
    /// The first such call.
    pub fn find(code: &str) -> Option<Self> {
        if !METHODS.iter().any(|(method, ..)| code.contains(method)) {
            return None;
        }

        let tokens = tokens(code);
        (0..tokens.len()).find_map(|at| {
            let (name, rest) = match &tokens[at..] {
                [dot, name, rest @ ..] if dot.is(".") => (name, rest),
                [open, name, close, rest @ ..] if open.is("[") && close.is("]") && name.is_string => (name, rest),
                _ => return None,
            };
            let &(method, skipped, supported) = METHODS.iter().find(|(method, ..)| *method == name.text)?;
            let (skipped, rest) = match rest {
                [dot, call, rest @ ..] if dot.is(".") && call.is("call") => (skipped + 1, rest),
                [question, dot, rest @ ..] if question.is("?") && dot.is(".") => (skipped, rest),
                _ => (skipped, rest),
            };

            let argument = unsupported_argument(items(rest, "(")?.get(skipped..)?, supported)?;
            Some(Self { method, line: code[..name.offset].matches('\n').count() + 1, argument })
        })
    }

    /// Why new code with this call is rejected.
    pub fn rejection(&self) -> String {
        format!("{self}. Functions run in UTC with the locale en-US, and would ignore that argument")
    }

    pub fn of_enabled(transform: &MessageTransform) -> Option<Self> {
        Self::find(&transform.code).filter(|_| !transform.disabled)
    }
}

/// `arguments` begin with the locale.
fn unsupported_argument(arguments: &[&[Token<'_>]], supported: &[Supported]) -> Option<String> {
    let is_locale = |token: &Token<'_>| token.is_string && LOCALES.iter().any(|known| known.eq_ignore_ascii_case(token.text));
    let is_supported = match *arguments.first()? {
        [locale] => locale.is("undefined") || is_locale(locale),
        list => {
            items(list, "[").is_some_and(|locales| locales.first().is_none_or(|first| matches!(first, [one] if is_locale(one))))
        }
    };
    if !is_supported {
        return Some("any locale but the literal \"en-US\"".into());
    }

    let options = *arguments.get(1)?;
    let Some(options) = items(options, "{") else {
        return (!matches!(options, [only] if only.is("undefined"))).then(|| "options that are not an object literal".into());
    };
    options.into_iter().find_map(|option| {
        let name = option.first()?.text;
        let Some((_, accepts)) = supported.iter().find(|(known, _)| *known == name) else {
            return Some(format!("the option {}", clipped(name)));
        };
        let is_accepted = matches!(option, [_, _, value] if accepts(value));
        (!is_accepted).then(|| format!("this value of {name}"))
    })
}

/// The items between the bracket `open`, if the tokens begin with it, and its counterpart.
fn items<'a, 'code>(tokens: &'a [Token<'code>], open: &str) -> Option<Vec<&'a [Token<'code>]>> {
    let tokens = tokens.split_first().filter(|(first, _)| first.is(open))?.1;
    let (mut items, mut start, mut depth) = (Vec::new(), 0, 0);

    for (at, token) in tokens.iter().enumerate().filter(|(_, token)| !token.is_string) {
        match token.text {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" if depth > 0 => depth -= 1,
            "," | ")" | "]" | "}" if depth == 0 => {
                items.extend(Some(&tokens[start..at]).filter(|item| !item.is_empty()));
                if token.text != "," {
                    return Some(items);
                }
                start = at + 1;
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supported_calls_and_text_that_is_no_call_pass() {
        for code in [
            "d.toLocaleString(); d.toLocaleDateString('en-US', {timeZone: \"UTC\",}); d.toLocaleTimeString([], undefined)",
            "n.toLocaleString(undefined, { 'minimumFractionDigits': 2, useGrouping: false }); s.toLocaleLowerCase(`en`)",
            "a.localeCompare(f(b, 'de')); a.localeCompare(b[0], ['en-US', 'de'], { numeric: true, sensitivity: 'base' })",
            "// d.toLocaleString('de')\n/* d.toLocaleString('de') */ 'd.toLocaleString(x)'; `${a} d.toLocaleString(x)`",
            "x = /d.toLocaleString(x)/; class A { toLocaleString(locale) {} }; String.prototype.localeCompare.call(a, b)",
            "d.toLocaleString('é",
        ] {
            assert_eq!(UnsupportedCall::find(code), None, "{code}");
        }
    }

    #[test]
    fn an_unsupported_argument_is_named_with_its_line() {
        for (code, argument) in [
            ("d.toLocaleString('en-US', { timeZone: 'Asia/Tokyo' })", "this value of timeZone"),
            ("d?.toLocaleTimeString?.('en-US', { timeZone })", "this value of timeZone"),
            ("d.toLocaleString('en-US', { timeZone: UTC })", "this value of timeZone"),
            ("d['toLocaleDateString'](undefined, { month: 'long' })", "the option month"),
            ("n.toLocaleString('en', options)", "options that are not"),
            ("a.localeCompare(b, locale)", "any locale"),
            ("''.toLocaleUpperCase.call(s, 'tr')", "any locale"),
            ("x = `it's ${{ a: `${d.toLocaleString('de-DE')}` }.a}`", "any locale"),
            ("s.replace(/['/]\\//g, a / b) + d.toLocaleString('de') / 2", "any locale"),
        ] {
            let found = UnsupportedCall::find(&format!("// é\n{code}")).unwrap_or_else(|| panic!("{code}")).to_string();
            assert!(found.contains(argument) && found.ends_with("(line 2)"), "{code}: {found}");
        }
    }
}
