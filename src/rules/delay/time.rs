//! Delivery times, as programs print them.

use chrono::{DateTime, NaiveDateTime, Utc};

/// Smaller numbers would be times before September 2001, and are probably meant as delays.
const FIRST_SECONDS: f64 = 1e9;
/// Where seconds, milliseconds, microseconds and nanoseconds end, which is after the year 5000, and how many make a millisecond.
const UNITS: [(f64, f64); 4] = [(1e11, 1e-3), (1e14, 1.0), (1e17, 1e3), (1e20, 1e6)];

/// The default formats of Go, Ruby and SQL databases, of JavaScript, of Git and of web server logs. The name of a zone may follow.
const WITH_OFFSET: [&str; 4] = ["%F %T%.f %#z", "%a %b %d %Y %T GMT%z", "%a %b %e %T %Y %z", "%d/%b/%Y:%T %z"];
/// Those of Ruby and BigQuery, of `date` and Java's `Date`, of `date` in a US locale, RFC 1123 as in Go, and RFC 850. The
/// abbreviations of other zones are ambiguous.
const IN_UTC: [&str; 5] =
    ["%F %T%.f UTC", "%a %b %e %T UTC %Y", "%a %b %e %I:%M:%S %p UTC %Y", "%a, %d %b %Y %T UTC", "%A, %d-%b-%y %T UTC"];

/// Returns Unix milliseconds, or `None` unless the text names one instant. Fractions are rounded up, and times before 1970 are 0.
pub(super) fn parse(text: &str) -> Option<u64> {
    // A value that was encoded as JSON keeps its quotes.
    let text = text.trim_matches('"');

    // As milliseconds, such a local time would be centuries ahead.
    if text.len() == 14 && NaiveDateTime::parse_from_str(text, "%Y%m%d%H%M%S").is_ok() {
        return None;
    }
    if let Ok(number) = text.parse() {
        return from_number(number);
    }

    let time = standard(text).or_else(|| customary(text))?;
    let ms = time.timestamp_millis() + i64::from(!time.timestamp_subsec_nanos().is_multiple_of(1_000_000));
    Some(u64::try_from(ms).unwrap_or(0))
}

/// Zero and negative numbers are how programs write a time that is not set.
fn from_number(number: f64) -> Option<u64> {
    if !number.is_finite() || (number > 0.0 && number < FIRST_SECONDS) {
        return None;
    }

    let (_, per_ms) = UNITS.into_iter().find(|(end, _)| number < *end)?;
    Some((number / per_ms).ceil() as u64)
}

/// RFC 3339, RFC 2822, and ISO 8601 with the annotations of RFC 9557.
fn standard(text: &str) -> Option<DateTime<Utc>> {
    if let Ok(time) = DateTime::parse_from_rfc3339(text).or_else(|_| DateTime::parse_from_rfc2822(text)) {
        return Some(time.to_utc());
    }

    // The offset decides, and Java prints annotations such as [GMT+01:00] that are not valid.
    let time: jiff::Timestamp = text.split('[').next()?.parse().ok()?;
    DateTime::from_timestamp(time.as_second(), time.subsec_nanosecond().unsigned_abs())
}

fn customary(text: &str) -> Option<DateTime<Utc>> {
    let with_offset = |format| {
        let (time, zone) = DateTime::parse_and_remainder(text, format).ok()?;
        (zone.is_empty() || zone.starts_with(' ')).then(|| time.to_utc())
    };
    let in_utc = |format| Some(NaiveDateTime::parse_from_str(&text.replace("GMT", "UTC"), format).ok()?.and_utc());
    WITH_OFFSET.into_iter().find_map(with_offset).or_else(|| IN_UTC.into_iter().find_map(in_utc))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW_YEAR_MS: u64 = 1_893_456_000_000;

    #[test]
    fn the_common_spellings_of_an_instant_are_accepted() {
        let spellings = [
            "2030-01-01T00:00:00Z",
            "\"2030-01-01T00:00:00.000Z\"",
            "2030-01-01T00:00Z",
            "2030-01-01T01:00+01:00",
            "2030-01-01T09:00+09:00[Asia/Tokyo]",
            "2030-01-01T01:00+01:00[GMT+01:00]",
            "2030-01-01T01:00:00+0100",
            "2030-01-01T00:00:00,000000000+00:00",
            "20300101T000000Z",
            "2030-01-01 00:00:00+00",
            "2030-01-01 00:00:00 UTC",
            "2030-01-01 01:00:00 +0100",
            "2030-01-01 05:30:00.0000000 +05:30",
            "2029-12-31 19:00:00 -0500 EST m=+3600.000000001",
            "Tue, 01 Jan 2030 00:00:00 GMT",
            "Tue, 1 Jan 2030 01:00:00 +0100",
            "Tue, 01 Jan 2030 00:00:00 UTC",
            "Tue Jan 01 2030 01:00:00 GMT+0100 (Central European Standard Time)",
            "Tue Jan  1 00:00:00 UTC 2030",
            "Tue Jan 01 00:00:00 GMT 2030",
            "Tue Jan 1 01:00:00 2030 +0100",
            "Tue Jan  1 12:00:00 AM UTC 2030",
            "Tuesday, 01-Jan-30 00:00:00 GMT",
            "01/Jan/2030:01:00:00 +0100",
            "1893456000",
            "1.893456E9",
            "1893456000000",
            "1893456000000000",
            "1893456000000000000",
        ];
        let misread: Vec<_> = spellings.into_iter().filter(|text| parse(text) != Some(NEW_YEAR_MS)).collect();
        assert_eq!(misread, [""; 0]);
    }

    #[test]
    fn fractions_are_rounded_up_and_unset_times_are_past() {
        assert_eq!(parse("2030-01-01t01:00:00.25+01:00"), Some(NEW_YEAR_MS + 250));
        assert_eq!(parse("2030-01-01 00:00:00.000000001Z"), Some(NEW_YEAR_MS + 1));
        assert_eq!(parse("1893456000123456"), Some(NEW_YEAR_MS + 124));
        assert_eq!(["0001-01-01T00:00:00Z", "0", "-62135596800"].map(parse), [Some(0); 3]);
    }

    #[test]
    fn local_times_and_delays_are_unreadable() {
        let local = ["2030-01-01", "2030-01-01T00:00:00", "2030-01-01 00:00:00", "2030-01-01 00:00:00 IST", "20300101"];
        for text in
            local.into_iter().chain(["20300101000000", "tomorrow", "900", "0.5", "86400000", "10s", "1e20", "inf", "-inf", "NaN"])
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
