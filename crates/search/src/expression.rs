//! The expressions of `APPLY` and `FILTER`, such as `floor(@price * 1.2) > 10 && exists(@city)`.
//!
//! Arithmetic on a missing value gives a missing value, and a comparison with one is false, except for `!=`.

use crate::error::{SearchError, SearchResult, shown};
use crate::functions::{self, Function};
use crate::steps::SliceSteps;
use crate::text::is_in_word;
use crate::value::{RowValue, parse_number};
use std::cmp::Ordering;

/// The deepest nesting of parentheses, calls and signs.
const DEPTH_MAX: usize = 32;

/// The binary operators, from the lowest precedence to the highest. No operator follows one that is its prefix.
const LEVELS: [&[&str]; 6] =
    [&["||"], &["&&"], &["==", "!=", "<=", ">=", "<", ">"], &["+", "-"], &["*", "/", "%"], &["^"]];

#[derive(Debug)]
pub(crate) enum Expression {
    Constant(RowValue),
    Column(usize),
    Not(Box<Expression>),
    Call(&'static Function, Vec<Expression>),
    /// Operators of one precedence, applied from left to right. A long chain therefore needs no deep recursion.
    Chain(Box<Expression>, Vec<(&'static str, Expression)>),
}

/// A function that returns the column of a property.
pub(crate) type Resolve<'r> = &'r mut dyn FnMut(&[u8]) -> SearchResult<usize>;

struct ExpressionParser<'p, 'r> {
    text: &'p [u8],
    rest: &'p [u8],
    resolve: Resolve<'r>,
    depth: usize,
}

impl Expression {
    pub(crate) fn parse(text: &[u8], resolve: Resolve<'_>) -> SearchResult<Expression> {
        let mut parser = ExpressionParser { text, rest: text, resolve, depth: 0 };
        let expression = parser.level(0)?;
        if parser.rest.trim_ascii().is_empty() { Ok(expression) } else { Err(parser.error()) }
    }

    /// Computes the value for a row with these columns.
    ///
    /// # Errors
    /// Fails if an operand has the wrong type, or the work exceeds the limit of a slice.
    pub(crate) fn evaluate(
        &self,
        columns: &[RowValue],
        steps: &mut SliceSteps,
    ) -> SearchResult<RowValue> {
        let value = match self {
            Expression::Constant(value) => value.clone(),
            Expression::Column(at) => columns.get(*at).cloned().unwrap_or_default(),
            Expression::Not(inner) => (!inner.evaluate(columns, steps)?.is_true()).into(),
            Expression::Call(function, arguments) => {
                let arguments = arguments.iter().map(|argument| argument.evaluate(columns, steps));
                function.call(&arguments.collect::<SearchResult<Vec<_>>>()?)
            }
            Expression::Chain(first, rest) => {
                let mut value = first.evaluate(columns, steps)?;
                for (operator, operand) in rest {
                    value = match (*operator, value.is_true()) {
                        ("||", true) | ("&&", false) => return Ok(value.is_true().into()),
                        ("||" | "&&", _) => operand.evaluate(columns, steps)?.is_true().into(),
                        _ => apply(operator, &value, &operand.evaluate(columns, steps)?)?,
                    };
                }
                value
            }
        };
        steps.spend(value.bytes() / 8)?;
        Ok(value)
    }
}

fn apply(operator: &str, left: &RowValue, right: &RowValue) -> SearchResult<RowValue> {
    let is = |wanted: fn(Ordering) -> bool| compare(left, right).is_some_and(wanted);
    let arithmetic: fn(f64, f64) -> f64 = match operator {
        "==" => return Ok((is(Ordering::is_eq) || left.is_null() && right.is_null()).into()),
        "!=" => return Ok((!is(Ordering::is_eq) && !(left.is_null() && right.is_null())).into()),
        "<" => return Ok(is(Ordering::is_lt).into()),
        "<=" => return Ok(is(Ordering::is_le).into()),
        ">" => return Ok(is(Ordering::is_gt).into()),
        ">=" => return Ok(is(Ordering::is_ge).into()),
        _ if left.is_null() || right.is_null() => return Ok(RowValue::Null),
        "+" => |left, right| left + right,
        "-" => |left, right| left - right,
        "*" => |left, right| left * right,
        "/" => |left, right| left / right,
        "%" => |left, right| left % right,
        _ => libm::pow,
    };
    let (left, right) =
        left.number().zip(right.number()).ok_or("Error converting string to number")?;
    Ok(RowValue::Number(arithmetic(left, right)))
}

/// Compares two values, as numbers if either is one. Returns `None` if they cannot be compared.
fn compare(left: &RowValue, right: &RowValue) -> Option<Ordering> {
    match (left, right) {
        (RowValue::Number(_), _) | (_, RowValue::Number(_)) => {
            left.number()?.partial_cmp(&right.number()?)
        }
        (RowValue::Text(_), RowValue::Text(_)) | (RowValue::List(_), RowValue::List(_)) => {
            Some(left.cmp(right))
        }
        _ => None,
    }
}

impl<'p> ExpressionParser<'p, '_> {
    fn error(&self) -> SearchError {
        format!(
            "Syntax error at offset {} near '{}'",
            self.text.len() - self.rest.len(),
            shown(self.rest)
        )
        .into()
    }

    fn accept(&mut self, expected: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.rest.strip_prefix(expected.as_bytes()).map(|rest| self.rest = rest).is_some()
    }

    /// Reads bytes while `continues` accepts them, and any byte after a backslash.
    fn take(&mut self, continues: impl Fn(u8) -> bool) -> Vec<u8> {
        let mut taken = Vec::new();
        loop {
            match *self.rest {
                [b'\\', byte, ref rest @ ..] => {
                    taken.push(byte);
                    self.rest = rest;
                }
                [byte, ref rest @ ..] if continues(byte) => {
                    taken.push(byte);
                    self.rest = rest;
                }
                _ => return taken,
            }
        }
    }

    /// Parses the operators of `LEVELS[level]` and of higher precedence.
    fn level(&mut self, level: usize) -> SearchResult<Expression> {
        let Some(operators) = LEVELS.get(level) else {
            if self.depth == DEPTH_MAX {
                return Err(format!(
                    "ERR the expression has more than {DEPTH_MAX} levels of nesting"
                )
                .into());
            }
            self.depth += 1;
            return self.operand().inspect(|_| self.depth -= 1);
        };
        let (first, mut rest) = (self.level(level + 1)?, Vec::new());
        while let Some(operator) = operators.iter().find(|operator| self.accept(operator)) {
            rest.push((*operator, self.level(level + 1)?));
        }
        Ok(if rest.is_empty() { first } else { Expression::Chain(Box::new(first), rest) })
    }

    fn operand(&mut self) -> SearchResult<Expression> {
        if self.accept("!") {
            return Ok(Expression::Not(Box::new(self.level(LEVELS.len())?)));
        }
        if let Some(sign) = ["-", "+"].into_iter().find(|sign| self.accept(sign)) {
            let zero = Box::new(Expression::Constant(RowValue::Number(0.0)));
            return Ok(Expression::Chain(zero, vec![(sign, self.level(LEVELS.len())?)]));
        }
        if self.accept("(") {
            let inner = self.level(0)?;
            return if self.accept(")") { Ok(inner) } else { Err(self.error()) };
        }
        if let Some(quote) = ["'", "\""].into_iter().find(|quote| self.accept(quote)) {
            let text = self.take(|byte| [byte] != quote.as_bytes());
            return if self.accept(quote) {
                Ok(Expression::Constant(RowValue::Text(text)))
            } else {
                Err(self.error())
            };
        }
        let is_property = self.accept("@");
        let mut name = self.take(|byte| is_in_word(byte) || byte == b'.');
        if !is_property
            && matches!(name[..], [b'0'..=b'9' | b'.', .., b'e' | b'E'])
            && let [sign @ (b'-' | b'+'), ref rest @ ..] = *self.rest
        {
            self.rest = rest;
            name.push(sign);
            name.extend(self.take(|byte| byte.is_ascii_digit()));
        }
        match parse_number(&name) {
            _ if name.is_empty() => Err(self.error()),
            _ if is_property => (self.resolve)(&name).map(Expression::Column),
            Some(number) => Ok(Expression::Constant(RowValue::Number(number))),
            None if name == b"NULL" => Ok(Expression::Constant(RowValue::Null)),
            None if self.accept("(") => self.call(&name),
            None => Err(format!("Unknown symbol '{}'", shown(&name)).into()),
        }
    }

    /// Parses the arguments of a function, after the opening parenthesis.
    fn call(&mut self, name: &[u8]) -> SearchResult<Expression> {
        let mut arguments = Vec::new();
        while !self.accept(")") {
            if !arguments.is_empty() && !self.accept(",") {
                return Err(self.error());
            }
            arguments.push(self.level(0)?);
        }
        Ok(Expression::Call(functions::find(name, arguments.len())?, arguments))
    }
}
