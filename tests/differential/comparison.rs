//! Reply comparison, with the relaxations listed in `differences.rs`.

use crate::differences::{self, Compare};
use quorate_resp::Value;
use std::collections::BTreeSet;
use std::mem::discriminant;

/// The maximum difference, in milliseconds, between times reported by the two servers, which are
/// queried one after the other.
const TIME_DIFFERENCE_MAX: u64 = 5_000;

/// The threshold above which an integer is treated as a Unix time in milliseconds. Other integers
/// are rarely this large.
const TIMESTAMP_MIN: i64 = 1_000_000_000_000;

/// Parses a complete RESP reply.
pub fn value(reply: &[u8]) -> Value {
    match Value::parse(reply) {
        Ok(Some((value, _))) => value,
        odd => panic!("{odd:?} in {}", reply.escape_ascii()),
    }
}

/// Returns whether two replies to one request match under `compare`.
pub fn same(compare: Option<Compare>, ours: &[u8], theirs: &[u8]) -> bool {
    if ours == theirs {
        return true;
    }
    if same_but_spelling(ours, theirs) {
        return true;
    }
    let Some(compare) = compare else { return false };
    let bytes = (ours, theirs);
    let (ours, theirs) = (value(ours), value(theirs));
    match compare {
        Compare::Nothing => true,
        Compare::SignOfZero => {
            let unsigned = |reply: &[u8]| {
                let text = reply.escape_ascii().to_string();
                text.replace(r"$2\r\n-0\r", r"$1\r\n0\r").replace(r",-0\r", r",0\r")
            };
            unsigned(bytes.0) == unsigned(bytes.1)
        }
        // Negative replies are status codes and must match exactly.
        Compare::Within(tolerance) => match (&ours, &theirs) {
            (Value::Int(a), Value::Int(b)) if *a >= 0 && *b >= 0 => {
                a.abs_diff(*b) <= tolerance as u64
            }
            _ => false,
        },
        Compare::Shape => match (&ours, &theirs) {
            (Value::Error(a), Value::Error(b)) => a == b,
            (a, b) => discriminant(a) == discriminant(b),
        },
        Compare::Tips => {
            let stripped = |value: Value| match value {
                Value::Array(rows) => Some(rows.into_iter().map(without_tips).collect::<Vec<_>>()),
                _ => None,
            };
            let ours = stripped(ours);
            ours.is_some() && ours == stripped(theirs)
        }
        Compare::Pairs | Compare::Fields(true) => {
            discriminant(&ours) == discriminant(&theirs)
                && elements(&ours, true).is_some()
                && elements(&ours, true) == elements(&theirs, true)
        }
        Compare::AnyOrder | Compare::Fields(false) => {
            discriminant(&ours) == discriminant(&theirs)
                && elements(&ours, false).is_some()
                && elements(&ours, false) == elements(&theirs, false)
        }
        Compare::Sample | Compare::RemovedSample | Compare::Unsorted => match (&ours, &theirs) {
            // Compare only the lengths, because the value fetched for an element may be nil.
            (Value::Array(a), Value::Array(b)) if compare == Compare::Unsorted => {
                a.len() == b.len()
            }
            (a, b) => same_shape(a, b),
        },
        Compare::Scan => match (&ours, &theirs) {
            (Value::Array(a), Value::Array(b)) => a.len() == b.len(),
            (a, b) => a == b,
        },
        Compare::Times => same_but_times(&ours, &theirs),
        Compare::Claims => claims(ours) == claims(theirs),
        Compare::Encoding => {
            let is_packed = |name: &Value| *name == Value::Bulk(b"listpack".to_vec());
            discriminant(&ours) == discriminant(&theirs) && (is_packed(&ours) || is_packed(&theirs))
        }
        Compare::LastDigit => same_but_last_digit(&ours, &theirs),
    }
}

/// Returns whether two replies differ only in the digits of long numbers with the same value.
/// Redis's algorithm, Grisu2, does not always find the shortest or closest digits.
fn same_but_spelling(ours: &[u8], theirs: &[u8]) -> bool {
    let lines = |reply: &[u8]| -> Vec<Vec<u8>> {
        let mut lines: Vec<Vec<u8>> = Vec::new();
        for line in reply.split(|byte| *byte == b'\n') {
            let text = String::from_utf8_lossy(line.strip_prefix(b",").unwrap_or(line));
            let digits = text.bytes().filter(u8::is_ascii_digit).count();
            match text.trim_end().parse::<f64>() {
                Ok(number) if digits >= 15 && text.contains('.') => {
                    lines.pop_if(|length| length.starts_with(b"$"));
                    lines.push(number.to_string().into_bytes());
                }
                _ => lines.push(line.to_vec()),
            }
        }
        lines
    };
    lines(ours) == lines(theirs)
}

/// Sorts the entries in a reply of `XREADGROUP CLAIM`, and reduces each idle time to whether
/// `XCLAIM` has backdated the entry. Any shorter time depends on the speed of the server.
fn claims(value: Value) -> Value {
    match value {
        Value::Array(mut all) => {
            if let [Value::Bulk(_), Value::Array(_), Value::Int(idle), Value::Int(_)] = &mut all[..]
            {
                *idle = i64::from(*idle >= 500_000);
                return Value::Array(all);
            }
            all = all.into_iter().map(claims).collect();
            all.sort_by_key(|one| format!("{one:?}"));
            Value::Array(all)
        }
        Value::Map(pairs) => {
            Value::Map(pairs.into_iter().map(|(key, entries)| (key, claims(entries))).collect())
        }
        other => other,
    }
}

/// Compares two `EXEC` replies element by element.
pub fn same_exec(queued: &[Vec<Vec<u8>>], ours: &[u8], theirs: &[u8]) -> bool {
    if ours == theirs {
        return true;
    }
    let elements = |reply: &[u8]| -> Option<Vec<Vec<u8>>> {
        let head = format!("*{}\r\n", queued.len());
        let mut rest = reply.strip_prefix(head.as_bytes())?;
        let mut elements = Vec::new();
        while !rest.is_empty() {
            let (_, length) = Value::parse(rest).ok()??;
            let (element, behind) = rest.split_at(length);
            elements.push(element.to_vec());
            rest = behind;
        }
        (elements.len() == queued.len()).then_some(elements)
    };
    let (Some(ours), Some(theirs)) = (elements(ours), elements(theirs)) else { return false };
    let mut pairs = queued.iter().zip(ours.iter().zip(&theirs));
    pairs.all(|(request, (our, their))| same(differences::in_exec(request), our, their))
}

/// Returns a collection's elements as sorted strings, grouped in twos if `pairs` is set.
pub fn elements(value: &Value, pairs: bool) -> Option<Vec<String>> {
    let mut texts: Vec<String> = match value {
        Value::Array(elements) | Value::Set(elements) => {
            let chunk = if pairs { 2 } else { 1 };
            elements.chunks(chunk).map(|chunk| format!("{chunk:?}")).collect()
        }
        Value::Map(pairs) => {
            pairs.iter().map(|(key, value)| format!("{:?}", [key, value])).collect()
        }
        _ => return None,
    };
    texts.sort();
    Some(texts)
}

/// Returns one string per randomly sampled element. If `pairs` is set, each string includes the
/// element's value or score.
pub fn sampled_elements(value: &Value, pairs: bool) -> Vec<String> {
    let Value::Array(all) = value else { return vec![format!("{:?}", [value])] };
    match all.first() {
        // RESP3 returns each pair as a nested array.
        Some(Value::Array(_)) => {
            let text = |pair: &Value| match pair {
                Value::Array(pair) => format!("{pair:?}"),
                other => format!("{other:?}"),
            };
            all.iter().map(text).collect()
        }
        _ => {
            let chunk = if pairs { 2 } else { 1 };
            all.chunks(chunk).map(|chunk| format!("{chunk:?}")).collect()
        }
    }
}

/// Returns whether all elements are distinct.
pub fn distinct(elements: &[String]) -> bool {
    elements.iter().collect::<BTreeSet<_>>().len() == elements.len()
}

/// Returns whether two values have the same shape: equal types and element counts.
fn same_shape(ours: &Value, theirs: &Value) -> bool {
    match (ours, theirs) {
        (Value::Array(a), Value::Array(b)) | (Value::Set(a), Value::Set(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same_shape(a, b))
        }
        (Value::Error(a), Value::Error(b)) => a == b,
        (a, b) => discriminant(a) == discriminant(b),
    }
}

/// Returns whether two replies are equal apart from the last digit of floating-point numbers.
fn same_but_last_digit(ours: &Value, theirs: &Value) -> bool {
    let near = |a: f64, b: f64| (a - b).abs() <= a.abs() * 4.0 * f64::EPSILON;
    let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse::<f64>().ok();
    match (ours, theirs) {
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same_but_last_digit(a, b))
        }
        (Value::Double(a), Value::Double(b)) => near(*a, *b),
        (Value::Bulk(a), Value::Bulk(b)) if a != b => {
            number(a).zip(number(b)).is_some_and(|(a, b)| near(a, b))
        }
        (a, b) => a == b,
    }
}

/// Returns whether two `XINFO` or `XPENDING` replies are equal apart from times.
fn same_but_times(ours: &Value, theirs: &Value) -> bool {
    let near = |a: i64, b: i64| a.abs_diff(b) <= TIME_DIFFERENCE_MAX;
    // Compares the values of one named field.
    let same_field = |name: &Value, a: &Value, b: &Value| match name {
        Value::Bulk(name) => match (&name[..], a, b) {
            // These fields describe Redis's internal radix tree.
            (b"radix-tree-keys" | b"radix-tree-nodes", Value::Int(_), Value::Int(_)) => true,
            (b"idle" | b"inactive", Value::Int(a), Value::Int(b)) => {
                near(*a, *b) && (*a < 0) == (*b < 0)
            }
            _ => same_but_times(a, b),
        },
        _ => same_but_times(a, b),
    };
    match (ours, theirs) {
        (Value::Int(a), Value::Int(b)) => {
            a == b || (*a > TIMESTAMP_MIN && *b > TIMESTAMP_MIN && near(*a, *b))
        }
        // A pending entry: ID, consumer, idle time and delivery count.
        (Value::Array(a), Value::Array(b))
            if matches!(a[..], [Value::Bulk(_), Value::Bulk(_), Value::Int(_), Value::Int(_)]) =>
        {
            match (&a[..], &b[..]) {
                (
                    [id, consumer, Value::Int(idle), count],
                    [their_id, their_consumer, Value::Int(their_idle), their_count],
                ) => {
                    let same = id == their_id && consumer == their_consumer && count == their_count;
                    same && (near(*idle, *their_idle) || same_but_times(&a[2], &b[2]))
                }
                _ => false,
            }
        }
        (Value::Array(a), Value::Array(b)) => {
            let names = std::iter::once(&Value::Nil).chain(a);
            let mut elements = names.zip(a.iter().zip(b));
            a.len() == b.len() && elements.all(|(name, (a, b))| same_field(name, a, b))
        }
        (Value::Map(a), Value::Map(b)) => {
            let mut pairs = a.iter().zip(b);
            a.len() == b.len()
                && pairs.all(|((name, a), (other, b))| name == other && same_field(name, a, b))
        }
        (a, b) => a == b,
    }
}

/// Removes the tips (field 7) and subcommands (field 9) from a command's description.
fn without_tips(row: Value) -> Value {
    match row {
        Value::Array(mut fields) if fields.len() == 10 => {
            fields.truncate(9);
            fields.remove(7);
            Value::Array(fields)
        }
        other => other,
    }
}
