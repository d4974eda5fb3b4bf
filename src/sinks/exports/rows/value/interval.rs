//! Intervals: BigQuery's `1-2 3 4:05:06`, ISO 8601's `P1Y2M3DT4H`, protobuf's `1.5s`, and PostgreSQL's `3 days 04:05:06`.

use super::{
    OUT_OF_RANGE, Parsed,
    time::{Reader, clock_text, from_nanoseconds},
};

const SECOND_NS: i128 = 1_000_000_000;

pub struct Interval {
    months: i32,
    days: i32,
    pub us: i64,
}

/// An interval while it is read, in types that cannot overflow.
#[derive(Default)]
struct Sum {
    months: i128,
    days: i128,
    ns: i128,
}

impl Interval {
    /// Every part has a sign, so that `IntervalStyle` does not matter.
    pub fn text(&self) -> String {
        let sign = if self.us < 0 { '-' } else { '+' };
        format!("{:+} mons {:+} days {sign}{}", self.months, self.days, clock_text(self.us.unsigned_abs()))
    }
}

/// Avro's months, days and milliseconds.
pub fn from_avro(bytes: &[u8]) -> Parsed<Interval> {
    let [months, days, ms] = bytes.as_chunks::<4>().0 else { return Err("expected a duration".into()) };
    let [months, days, ms] = [months, days, ms].map(|part| i128::from(u32::from_le_bytes(*part)));
    Sum { months, days, ns: ms * 1_000_000 }.finish()
}

pub fn parse(text: &str) -> Parsed<Interval> {
    const MAX_BYTES: usize = 256;
    let sum = Some(text)
        .filter(|text| text.len() <= MAX_BYTES)
        .and_then(|text| canonical(text).or_else(|| iso(text)).or_else(|| words(text)));
    sum.ok_or("expected an interval such as 0-1 2 3:04:05, P1M2DT3H or 90 seconds")?.finish()
}

fn canonical(text: &str) -> Option<Sum> {
    let (mut reader, mut sum) = (Reader(text), Sum::default());
    let sign = reader.sign();
    let years = reader.number(1..=9)?;
    let months = reader.skip(&['-']).then(|| reader.number(1..=2))?.filter(|months| *months < 12)?;
    sum.months = (sign * (years * 12 + months)).into();
    if reader.skip(&[' ']) {
        sum.days = (reader.sign() * reader.number(1..=10)?).into();
    }
    if reader.skip(&[' ']) {
        sum.ns = clock(reader.0)?;
        return Some(sum);
    }
    reader.0.is_empty().then_some(sum)
}

/// `[-]H:MM[:SS[.F]]`, in nanoseconds.
fn clock(text: &str) -> Option<i128> {
    let mut reader = Reader(text);
    let sign = i128::from(reader.sign());
    let ns = i128::from(reader.number(1..=10)?) * 3600 * SECOND_NS + i128::from(reader.minutes_and_seconds()?);
    reader.0.is_empty().then_some(sign * ns)
}

/// A signed number in billionths.
fn amount(reader: &mut Reader<'_>) -> Option<i128> {
    Some(i128::from(reader.sign()) * (i128::from(reader.number(1..=18)?) * SECOND_NS + i128::from(reader.fraction()?)))
}

fn iso(text: &str) -> Option<Sum> {
    let (mut reader, mut sum, mut is_time) = (Reader(text.strip_prefix('P')?), Sum::default(), false);
    loop {
        is_time |= reader.skip(&['T']);
        let amount = amount(&mut reader)?;
        let (letter, rest) = reader.0.split_at_checked(1)?;
        let unit = match (letter, is_time) {
            ("Y", false) => "year",
            ("M", false) => "month",
            ("W", false) => "week",
            ("D", false) => "day",
            ("H", true) => "hour",
            ("M", true) => "minute",
            ("S", true) => "second",
            _ => return None,
        };
        sum.add(amount, unit)?;
        if rest.is_empty() {
            return Some(sum);
        }
        reader.0 = rest;
    }
}

fn words(text: &str) -> Option<Sum> {
    let (mut reader, mut sum) = (Reader(text), Sum::default());
    loop {
        if let Some(ns) = clock(reader.0) {
            sum.ns += ns;
            return Some(sum);
        }
        let amount = amount(&mut reader)?;
        reader.skip(&[' ']);
        let (unit, rest) = reader.0.split_at(reader.0.bytes().take_while(u8::is_ascii_alphabetic).count());
        sum.add(amount, &unit.to_ascii_lowercase())?;
        if rest.is_empty() {
            return Some(sum);
        }
        reader.0 = rest.trim_start_matches(' ');
    }
}

impl Sum {
    /// Months and days have no fixed length, so they cannot have a fraction.
    fn add(&mut self, billionths: i128, unit: &str) -> Option<()> {
        let (total, per_unit) = match unit {
            "year" | "years" => (&mut self.months, 12),
            "mon" | "mons" | "month" | "months" => (&mut self.months, 1),
            "week" | "weeks" => (&mut self.days, 7),
            "d" | "day" | "days" => (&mut self.days, 1),
            "h" | "hour" | "hours" => (&mut self.ns, 3600 * SECOND_NS),
            "m" | "min" | "mins" | "minute" | "minutes" => (&mut self.ns, 60 * SECOND_NS),
            "s" | "sec" | "secs" | "second" | "seconds" => (&mut self.ns, SECOND_NS),
            "ms" | "millisecond" | "milliseconds" => (&mut self.ns, 1_000_000),
            "us" | "microsecond" | "microseconds" => (&mut self.ns, 1000),
            _ => return None,
        };
        let product = billionths.checked_mul(per_unit).filter(|product| product % SECOND_NS == 0)?;
        *total += product / SECOND_NS;
        Some(())
    }

    fn finish(self) -> Parsed<Interval> {
        let narrow = |number: i128| i32::try_from(number).map_err(|_| OUT_OF_RANGE);
        Ok(Interval { months: narrow(self.months)?, days: narrow(self.days)?, us: from_nanoseconds(self.ns)? })
    }
}
