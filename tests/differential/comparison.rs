//! Whether two replies say the same, as far as `differences.rs` asks for it.

use crate::differences::{self, Compare};
use quorate_resp::Value;
use std::collections::BTreeSet;
use std::mem::discriminant;

/// How far apart moments may lie of which two servers tell in turn, in milliseconds.
const APART_MAX: u64 = 5_000;

/// Milliseconds since 1970 that are recent have at least this value, other integers hardly ever.
const RECENT: i64 = 1_000_000_000_000;

/// A reply, taken apart.
pub fn value(reply: &[u8]) -> Value {
    match Value::parse(reply) {
        Ok(Some((value, _))) => value,
        odd => panic!("{odd:?} in {}", reply.escape_ascii()),
    }
}

/// Compares two replies to one request.
pub fn same(compare: Option<Compare>, ours: &[u8], theirs: &[u8]) -> bool {
    if ours == theirs {
        return true;
    }
    let Some(compare) = compare else { return false };
    let (ours, theirs) = (value(ours), value(theirs));
    match compare {
        Compare::Nothing => true,
        // Negative answers have a meaning of their own.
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
            let told = |value: Value| match value {
                Value::Array(rows) => Some(rows.into_iter().map(without_tips).collect::<Vec<_>>()),
                _ => None,
            };
            let ours = told(ours);
            ours.is_some() && ours == told(theirs)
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
        Compare::Sample | Compare::Taken | Compare::Unsorted => match (&ours, &theirs) {
            // What belongs to an element may be there or not.
            (Value::Array(a), Value::Array(b)) if compare == Compare::Unsorted => {
                a.len() == b.len()
            }
            (a, b) => alike(a, b),
        },
        Compare::Walk => match (&ours, &theirs) {
            (Value::Array(a), Value::Array(b)) => a.len() == b.len(),
            (a, b) => a == b,
        },
        Compare::Times => same_but_times(&ours, &theirs),
        Compare::LastDigit => same_but_last_digit(&ours, &theirs),
    }
}

/// Compares the replies of an EXEC element by element.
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
    pairs.all(|(request, (our, their))| same(differences::in_exec(request, queued), our, their))
}

/// The elements of a collection in a fixed order, alone or in pairs.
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

/// Elements that were drawn, one a text: with its value or score if those were asked for.
pub fn drawn(value: &Value, pairs: bool) -> Vec<String> {
    let Value::Array(all) = value else { return vec![format!("{:?}", [value])] };
    match all.first() {
        // RESP3 has an array a pair.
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

/// Whether no element occurs twice.
pub fn distinct(elements: &[String]) -> bool {
    elements.iter().collect::<BTreeSet<_>>().len() == elements.len()
}

/// Whether two values are built alike: the same types, and as many elements.
fn alike(ours: &Value, theirs: &Value) -> bool {
    match (ours, theirs) {
        (Value::Array(a), Value::Array(b)) | (Value::Set(a), Value::Set(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| alike(a, b))
        }
        (Value::Error(a), Value::Error(b)) => a == b,
        (a, b) => discriminant(a) == discriminant(b),
    }
}

/// Whether two replies say the same, but for the last digit of numbers.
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

/// Whether two reports on streams say the same, but for times.
fn same_but_times(ours: &Value, theirs: &Value) -> bool {
    let near = |a: i64, b: i64| a.abs_diff(b) <= APART_MAX;
    // What is told under a name.
    let same_field = |name: &Value, a: &Value, b: &Value| match name {
        Value::Bulk(name) => match (&name[..], a, b) {
            // How many nodes Redis's tree has.
            (b"radix-tree-keys" | b"radix-tree-nodes", Value::Int(_), Value::Int(_)) => true,
            (b"lag" | b"entries-read", ..) => true,
            (b"idle" | b"inactive", Value::Int(a), Value::Int(b)) => near(*a, *b),
            _ => same_but_times(a, b),
        },
        _ => same_but_times(a, b),
    };
    match (ours, theirs) {
        (Value::Int(a), Value::Int(b)) => a == b || (*a > RECENT && *b > RECENT && near(*a, *b)),
        // An entry that is pending: its id, its consumer, for how long, how often delivered.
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

/// A command's description without its tips (field 7) and its subcommands (field 9).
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
