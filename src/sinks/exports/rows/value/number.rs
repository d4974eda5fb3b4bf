//! Decimal numbers, and their exact conversion to binary types.

use std::borrow::Cow;

use super::{OUT_OF_RANGE, Parsed};

/// The limits of a `numeric` without a precision.
pub const MAX_WHOLE_DIGITS: i64 = 131_072;
pub const MAX_SCALE: i64 = 16_383;

const NOT_A_NUMBER: &str = "expected a number";

pub struct Decimal<'a> {
    /// As it was written, which keeps the zeros of 1.50.
    pub text: Cow<'a, str>,
    is_negative: bool,
    /// Without leading and trailing zeros, and so empty for zero.
    digits: String,
    /// The power of ten of the last digit.
    exponent: i64,
}

impl<'a> Decimal<'a> {
    pub fn parse(text: Cow<'a, str>) -> Parsed<Self> {
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(&text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let written = [whole, fraction].concat();
        if written.is_empty() || !written.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(NOT_A_NUMBER.into());
        }
        let exponent = i64::from(exponent.parse::<i32>().map_err(|_| NOT_A_NUMBER)?);
        let trailing_zeros = written.len() - written.trim_end_matches('0').len();
        let digits = written.trim_matches('0').to_owned();
        let exponent = if digits.is_empty() { 0 } else { exponent - fraction.len() as i64 + trailing_zeros as i64 };
        Ok(Self { is_negative: text.starts_with('-'), text, digits, exponent })
    }

    /// The digits before the point. Negative if zeros follow the point.
    pub fn whole_digits(&self) -> i64 {
        self.digits.len() as i64 + self.exponent
    }

    pub fn check(&self, max_whole_digits: i64, scale: i64) -> Parsed<()> {
        if self.digits.is_empty() {
            Ok(())
        } else if self.whole_digits() > max_whole_digits {
            Err(OUT_OF_RANGE.into())
        } else if -self.exponent > scale {
            Err(format!("the number would be rounded to {scale} decimal places").into())
        } else {
            Ok(())
        }
    }

    pub fn to_integer(&self) -> Parsed<i64> {
        if self.exponent < 0 {
            return Err("expected an integer".into());
        }
        self.check(19, 0)?;
        let sign = if self.is_negative { "-" } else { "" };
        format!("{sign}0{}{}", self.digits, "0".repeat(self.exponent as usize)).parse().map_err(|_| OUT_OF_RANGE.into())
    }

    /// Fails unless the double has this value, or is displayed with it.
    pub fn to_double(&self) -> Parsed<f64> {
        let number: f64 = self.text.parse().map_err(|_| NOT_A_NUMBER)?;
        let is_same =
            |text: String| Decimal::parse(text.into()).is_ok_and(|it| it.digits == self.digits && it.exponent == self.exponent);
        if is_same(format!("{number:e}")) || (number.fract() == 0.0 && is_same(format!("{number:.0}"))) {
            Ok(number)
        } else {
            Err("the number has too many digits for a floating-point type".into())
        }
    }
}

/// A number with a fraction or an exponent stands for the nearest double, as in JavaScript. An integer must keep its value.
pub fn double(text: &str) -> Parsed<f64> {
    const EXACT_DIGITS: usize = 15;
    let number: f64 = text.parse().map_err(|_| NOT_A_NUMBER)?;
    let is_long_integer = text.len() > EXACT_DIGITS && !text.contains(['.', 'e', 'E']);
    let may_be_out_of_range = !number.is_normal() && text.contains(|c: char| c.is_ascii_digit());
    if is_long_integer || may_be_out_of_range && !number.is_subnormal() {
        Decimal::parse(text.into())?.to_double()
    } else {
        Ok(number)
    }
}

pub fn single(text: &str) -> Parsed<f64> {
    text.parse::<f32>().map(f64::from).map_err(|_| NOT_A_NUMBER.into())
}

/// Whether a `real` has this value, or is displayed with it.
pub fn fits_single(number: f64) -> bool {
    let narrow = number as f32;
    number.is_nan() || f64::from(narrow) == number || format!("{narrow:e}").parse() == Ok(number)
}
