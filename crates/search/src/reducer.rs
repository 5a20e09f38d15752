//! The functions of `REDUCE`, which combine the rows of a group into one value. All of them are exact.

use crate::arguments::{Arguments, bad};
use crate::error::SearchResult;
use crate::expression::Resolve;
use crate::value::RowValue;
use std::collections::BTreeSet;

/// The largest sample, as in Redis.
const SAMPLE_MAX: usize = 1_000;

/// A function, and the column that it reads.
#[derive(Debug)]
pub(crate) struct Reducer {
    kind: ReducerKind,
    column: usize,
}

#[derive(Clone, Copy, Debug)]
enum ReducerKind {
    Count,
    Sum,
    Average,
    Least,
    Greatest,
    Deviation,
    Quantile(f64),
    CountDistinct,
    Distinct,
    /// The value of the first row, in the order of a column and its direction if there is one.
    First(Option<(usize, bool)>),
    Sample(usize),
}

/// The state of one reducer in one group.
#[derive(Debug, Default)]
pub(crate) struct Accumulator {
    count: usize,
    /// The sum, the extreme or the mean.
    number: f64,
    /// The sum of the squared differences from the mean (Welford, 1962).
    squares: f64,
    distinct: BTreeSet<RowValue>,
    /// The numbers of a quantile, a sample, or the first value and its sort key.
    values: Vec<RowValue>,
}

impl Reducer {
    /// Parses the arguments of a function whose name is in upper case.
    pub(crate) fn parse(
        function: &str,
        mut args: Arguments<'_, '_>,
        resolve: Resolve<'_>,
    ) -> SearchResult<Reducer> {
        let column = if function == "COUNT" { 0 } else { resolve(args.value(function)?)? };
        let kind = match function {
            "COUNT" => ReducerKind::Count,
            "SUM" => ReducerKind::Sum,
            "AVG" => ReducerKind::Average,
            "MIN" => ReducerKind::Least,
            "MAX" => ReducerKind::Greatest,
            "STDDEV" => ReducerKind::Deviation,
            "COUNT_DISTINCT" | "COUNT_DISTINCTISH" => ReducerKind::CountDistinct,
            "TOLIST" => ReducerKind::Distinct,
            "QUANTILE" => {
                let share =
                    Some(args.number(function)?).filter(|share| (0.0..=1.0).contains(share));
                ReducerKind::Quantile(share.ok_or("Percentage must be between 0.0 and 1.0")?)
            }
            "RANDOM_SAMPLE" => ReducerKind::Sample(
                Some(args.count(function)?)
                    .filter(|size| *size <= SAMPLE_MAX)
                    .ok_or("Sample size too large")?,
            ),
            "FIRST_VALUE" if args.accept("BY") => ReducerKind::First(Some((
                resolve(args.value("BY")?)?,
                !args.accept("ASC") && args.accept("DESC"),
            ))),
            "FIRST_VALUE" => ReducerKind::First(None),
            _ => return Err(format!("No such reducer: {function}").into()),
        };
        if args.is_empty() {
            Ok(Reducer { kind, column })
        } else {
            Err(bad(function, "too many arguments"))
        }
    }

    /// Adds a row to a group. Returns the bytes by which the group may have grown.
    pub(crate) fn add(&self, state: &mut Accumulator, columns: &[RowValue]) -> usize {
        let column = |at: usize| columns.get(at).unwrap_or(const { &RowValue::Null });
        let value = column(self.column);
        match (self.kind, value.number()) {
            (ReducerKind::Count, _) => {}
            (ReducerKind::First(order), _) => {
                let key = order.map_or(const { &RowValue::Null }, |(at, _)| column(at));
                let is_descending = order.is_some_and(|(_, is_descending)| is_descending);
                if state.values.get(1).is_none_or(|best| key.compare(best, is_descending).is_lt()) {
                    let before =
                        std::mem::replace(&mut state.values, vec![value.clone(), key.clone()]);
                    return (value.bytes() + key.bytes())
                        .saturating_sub(before.iter().map(RowValue::bytes).sum());
                }
            }
            _ if value.is_null() => return 0,
            (ReducerKind::CountDistinct | ReducerKind::Distinct, _) => {
                let all = if let RowValue::List(all) = value {
                    &all[..]
                } else {
                    std::slice::from_ref(value)
                };
                return all
                    .iter()
                    .filter(|one| state.distinct.insert((*one).clone()))
                    .map(RowValue::bytes)
                    .sum();
            }
            (ReducerKind::Sample(size), _) if state.values.len() < size => {
                state.values.push(value.clone());
                state.count += 1;
                return value.bytes();
            }
            // This is reservoir sampling (Vitter, 1985). A fixed sequence suffices, because the rows do not depend on it.
            (ReducerKind::Sample(_), _) => {
                let random = quorate_store::murmur::murmur(&state.count.to_le_bytes(), 0) as usize;
                state
                    .values
                    .get_mut(random % (state.count + 1))
                    .into_iter()
                    .for_each(|kept| *kept = value.clone());
            }
            (_, None) => return 0,
            (ReducerKind::Sum | ReducerKind::Average, Some(number)) => state.number += number,
            (ReducerKind::Least | ReducerKind::Greatest, Some(number)) if state.count == 0 => {
                state.number = number
            }
            (ReducerKind::Least, Some(number)) => state.number = state.number.min(number),
            (ReducerKind::Greatest, Some(number)) => state.number = state.number.max(number),
            (ReducerKind::Deviation, Some(number)) => {
                let difference = number - state.number;
                state.number += difference / (state.count + 1) as f64;
                state.squares += difference * (number - state.number);
            }
            (ReducerKind::Quantile(_), Some(number)) => {
                state.values.push(RowValue::Number(number));
                return size_of::<RowValue>();
            }
        }
        state.count += 1;
        0
    }

    /// Returns the result for a group.
    pub(crate) fn finish(&self, mut state: Accumulator) -> RowValue {
        RowValue::Number(match self.kind {
            ReducerKind::Count => state.count as f64,
            ReducerKind::CountDistinct => state.distinct.len() as f64,
            ReducerKind::Distinct => return RowValue::List(state.distinct.into_iter().collect()),
            ReducerKind::Sample(_) => return RowValue::List(state.values),
            ReducerKind::First(_) => return state.values.into_iter().next().unwrap_or_default(),
            ReducerKind::Quantile(_) if state.values.is_empty() => f64::NAN,
            ReducerKind::Quantile(share) => {
                let rank = ((share * state.values.len() as f64).ceil() as usize)
                    .clamp(1, state.values.len());
                return state.values.select_nth_unstable(rank - 1).1.clone();
            }
            ReducerKind::Deviation => (state.squares / (state.count.max(2) - 1) as f64).sqrt(),
            ReducerKind::Average => state.number / state.count as f64,
            ReducerKind::Least if state.count == 0 => f64::INFINITY,
            ReducerKind::Greatest if state.count == 0 => f64::NEG_INFINITY,
            ReducerKind::Sum | ReducerKind::Least | ReducerKind::Greatest => state.number,
        })
    }
}
