//! The functions in expressions. Times are seconds since 1970, in UTC.

use crate::error::{SearchResult, shown};
use crate::text::fold_case;
use crate::value::RowValue;
use crate::vector::Point;
use chrono::format::{Parsed, StrftimeItems};
use chrono::{DateTime, Datelike, NaiveDate, NaiveTime, Utc};
use memchr::memmem;
use std::fmt::Write;
use std::ops::RangeInclusive;

/// The longest format of a time, and the most parts that `split` returns. Both functions multiply their input's size.
const TIME_FORMAT_BYTES_MAX: usize = 256;
const PARTS_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) struct Function {
    name: &'static str,
    arguments: RangeInclusive<usize>,
    /// Computes the result. `None` is a missing value, as for an argument of the wrong type.
    run: fn(&[RowValue]) -> Option<RowValue>,
}

const fn function(
    name: &'static str,
    arguments: RangeInclusive<usize>,
    run: fn(&[RowValue]) -> Option<RowValue>,
) -> Function {
    Function { name, arguments, run }
}

#[rustfmt::skip]
static FUNCTIONS: [Function; 31] = [
    function("exists", 1..=1, |args| Some((!args[0].is_null()).into())),
    function("case", 3..=3, |args| Some(args[if args[0].is_true() { 1 } else { 2 }].clone())),
    function("abs", 1..=1, |args| numeric(args, f64::abs)),
    function("ceil", 1..=1, |args| numeric(args, f64::ceil)),
    function("floor", 1..=1, |args| numeric(args, f64::floor)),
    function("sqrt", 1..=1, |args| numeric(args, f64::sqrt)),
    function("exp", 1..=1, |args| numeric(args, libm::exp)),
    function("log", 1..=1, |args| numeric(args, libm::log)),
    function("log2", 1..=1, |args| numeric(args, libm::log2)),
    function("to_number", 1..=1, |args| numeric(args, |number| number)),
    function("to_str", 1..=1, |args| text(&args[0]).map(RowValue::Text)),
    function("lower", 1..=1, |args| text(&args[0]).map(|mut text| { fold_case(&mut text); RowValue::Text(text) })),
    function("upper", 1..=1, |args| Some(RowValue::Text(String::from_utf8_lossy(&text(&args[0])?).to_uppercase().into()))),
    function("strlen", 1..=1, |args| Some(RowValue::Number(text(&args[0])?.len() as f64))),
    function("startswith", 2..=2, |args| Some(text(&args[0])?.starts_with(&text(&args[1])?).into())),
    function("contains", 2..=2, |args| Some(RowValue::Number(memmem::find_iter(&text(&args[0])?, &text(&args[1])?).count() as f64))),
    function("substr", 3..=3, substring),
    function("format", 1..=usize::MAX, format),
    function("split", 1..=3, split),
    function("timefmt", 1..=2, format_time),
    function("parsetime", 2..=2, parse_time),
    function("minute", 1..=1, |args| numeric(args, |time| (time / 60.0).floor() * 60.0)),
    function("hour", 1..=1, |args| numeric(args, |time| (time / 3_600.0).floor() * 3_600.0)),
    function("day", 1..=1, |args| numeric(args, |time| (time / 86_400.0).floor() * 86_400.0)),
    function("month", 1..=1, |args| Some(RowValue::Number(date(args)?.with_day(1)?.and_time(NaiveTime::MIN).and_utc().timestamp() as f64))),
    function("dayofweek", 1..=1, |args| Some(RowValue::Number(date(args)?.weekday().num_days_from_sunday().into()))),
    function("dayofmonth", 1..=1, |args| Some(RowValue::Number(date(args)?.day().into()))),
    function("dayofyear", 1..=1, |args| Some(RowValue::Number(date(args)?.ordinal0().into()))),
    function("monthofyear", 1..=1, |args| Some(RowValue::Number(date(args)?.month0().into()))),
    function("year", 1..=1, |args| Some(RowValue::Number(date(args)?.year().into()))),
    function("geodistance", 2..=4, geo_distance),
];

/// Returns the function with this name, for a call with `count` arguments.
pub(crate) fn find(name: &[u8], count: usize) -> SearchResult<&'static Function> {
    let function =
        FUNCTIONS.iter().find(|function| name.eq_ignore_ascii_case(function.name.as_bytes()));
    let function = function.ok_or_else(|| format!("Unknown function name '{}'", shown(name)))?;
    if !function.arguments.contains(&count) {
        return Err(format!("Invalid number of arguments for function '{}'", function.name).into());
    }
    Ok(function)
}

impl Function {
    pub(crate) fn call(&self, arguments: &[RowValue]) -> RowValue {
        (self.run)(arguments).unwrap_or_default()
    }
}

fn numeric(args: &[RowValue], compute: fn(f64) -> f64) -> Option<RowValue> {
    args[0].number().map(compute).map(RowValue::Number)
}

fn text(value: &RowValue) -> Option<Vec<u8>> {
    matches!(value, RowValue::Text(_) | RowValue::Number(_)).then(|| value.text().into_owned())
}

fn time(args: &[RowValue]) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp(args[0].number()? as i64, 0)
}

fn date(args: &[RowValue]) -> Option<NaiveDate> {
    time(args).map(|time| time.date_naive())
}

/// A negative offset counts from the end, and the count -1 means the rest.
fn substring(args: &[RowValue]) -> Option<RowValue> {
    let (text, offset, count) = (text(&args[0])?, args[1].number()?, args[2].number()?);
    let rest = &text[(if offset < 0.0 { text.len() as f64 + offset } else { offset } as usize)
        .min(text.len())..];
    let count = if count < 0.0 { rest.len() as f64 + count + 1.0 } else { count };
    Some(rest[..(count as usize).min(rest.len())].into())
}

fn format(args: &[RowValue]) -> Option<RowValue> {
    let (template, mut values, mut out) = (text(&args[0])?, args[1..].iter(), Vec::new());
    let mut bytes = template.into_iter();
    while let Some(byte) = bytes.next() {
        match if byte == b'%' { bytes.next() } else { None } {
            Some(b's') => out.extend(text(values.next()?).unwrap_or_else(|| b"(null)".into())),
            None | Some(b'%') => out.push(byte),
            Some(_) => return None,
        }
    }
    Some(RowValue::Text(out))
}

/// Splits a text at any of the separators, and removes the bytes of the third argument from the ends of each part.
fn split(args: &[RowValue]) -> Option<RowValue> {
    let set = |at: usize, default: u8| {
        let mut is_member = [false; 256];
        args.get(at)
            .map_or(Some(vec![default]), text)?
            .iter()
            .for_each(|byte| is_member[usize::from(*byte)] = true);
        Some(move |byte: &u8| is_member[usize::from(*byte)])
    };
    let (text, is_separator, is_padding) = (text(&args[0])?, set(1, b',')?, set(2, b' ')?);
    let parts = text.split(is_separator).filter_map(|part| {
        let is_kept = |byte| !is_padding(byte);
        Some(RowValue::from(
            &part[part.iter().position(is_kept)?..=part.iter().rposition(is_kept)?],
        ))
    });
    Some(RowValue::List(parts.take(PARTS_MAX).collect()))
}

fn time_format(value: &RowValue) -> Option<String> {
    String::from_utf8(text(value)?).ok().filter(|format| format.len() <= TIME_FORMAT_BYTES_MAX)
}

fn format_time(args: &[RowValue]) -> Option<RowValue> {
    let (format, mut out) =
        (args.get(1).map_or(Some("%FT%TZ".into()), time_format)?, String::new());
    write!(out, "{}", time(args)?.format(&format)).ok()?;
    Some(RowValue::Text(out.into()))
}

fn parse_time(args: &[RowValue]) -> Option<RowValue> {
    let (text, mut parsed) = (String::from_utf8(text(&args[0])?).ok()?, Parsed::new());
    chrono::format::parse(&mut parsed, &text, StrftimeItems::new(&time_format(&args[1])?)).ok()?;
    if let Some(seconds) = parsed.timestamp() {
        return Some(RowValue::Number(seconds as f64));
    }
    // A field that the text has given cannot be set again, so these only fill in the missing ones.
    let _ = (parsed.set_hour(0), parsed.set_minute(0));
    let date = parsed.to_naive_date().ok().or_else(|| {
        let _ = (parsed.set_month(1), parsed.set_day(1));
        parsed.to_naive_date().ok()
    });
    let time = date?.and_time(parsed.to_naive_time().ok()?);
    Some(RowValue::Number(time.and_utc().timestamp() as f64))
}

/// Returns the metres between two points. Each is one argument `"longitude,latitude"`, or two numbers.
fn geo_distance(mut args: &[RowValue]) -> Option<RowValue> {
    let mut point = || {
        let first = args.split_off_first()?;
        match first.number() {
            Some(longitude) => Point::new(longitude, args.split_off_first()?.number()?),
            None => Point::parse(&first.text()),
        }
    };
    Some(RowValue::Number((point()?.distance(point()?) * 100.0).round() / 100.0))
}
