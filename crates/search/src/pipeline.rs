//! The steps of `FT.AGGREGATE`, such as `GROUPBY` and `APPLY`.
//!
//! A row has numbered *columns*. The partitions fill the first ones from each document. `APPLY` adds a column, and
//! `GROUPBY` replaces them all:
//!
//! ```text
//! LOAD 1 @price                               price
//! APPLY "@price * @count" AS total            price, count, total       count is loaded because it is used
//! GROUPBY 1 @city REDUCE SUM 1 @total AS sum  city, sum                 city is loaded too
//! ```

use crate::arguments::{Arguments, bad, property_name, unknown};
use crate::error::{SearchError, SearchResult, shown};
use crate::expression::Expression;
use crate::reducer::Reducer;

/// The most columns of a row.
pub(crate) const COLUMNS_MAX: usize = 1024;

/// The most steps, and the most bytes of all their expressions.
const STEPS_MAX: usize = 256;
const EXPRESSION_BYTES_MAX: usize = 64 << 10;

/// The longest time in ms for which a cursor may be idle, and the default number of rows in a page. Both are Redis's.
const IDLE_MS_MAX: u64 = 300_000;
const PAGE_ROWS: usize = 1_000;

/// The parsed steps of an aggregation.
#[derive(Debug, Default)]
pub struct Aggregation<'a> {
    /// The option `WITHCURSOR`.
    pub cursor: Option<CursorOptions>,
    /// The columns before the first `GROUPBY`.
    pub(crate) columns: Vec<RowColumn<'a>>,
    /// The names of the columns after the last `GROUPBY`, if there is one.
    grouped: Option<Vec<Vec<u8>>>,
    /// The option `LOAD *`.
    pub(crate) loads_all: bool,
    pub(crate) steps: Vec<AggregationStep>,
    expression_bytes: usize,
}

/// The options of `WITHCURSOR`.
#[derive(Clone, Copy, Debug)]
pub struct CursorOptions {
    /// The number of rows in a page.
    pub count: usize,
    /// The time in ms after which an unused cursor is deleted.
    pub idle_ms: u64,
}

/// A column of the rows that the partitions produce.
#[derive(Debug)]
pub(crate) struct RowColumn<'a> {
    pub name: Vec<u8>,
    pub source: ColumnSource<'a>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ColumnSource<'a> {
    /// `LOAD` names this field or path.
    Loaded(&'a [u8]),
    /// A step uses the property, so it must be in the schema or be a distance.
    Used,
    /// `APPLY` computes the column.
    Computed,
}

/// One step. A `usize` by itself is a column.
#[derive(Debug)]
pub(crate) enum AggregationStep {
    Apply(Expression, usize),
    Filter(Expression),
    Limit {
        offset: usize,
        count: usize,
    },
    /// `keys` has each column with whether it descends. Only the first `count` rows are kept.
    Sort {
        keys: Vec<(usize, bool)>,
        count: usize,
    },
    Group {
        keys: Vec<usize>,
        reducers: Vec<Reducer>,
    },
}

impl<'a> Aggregation<'a> {
    /// Returns the names of the columns after the last step, and whether the rows are groups.
    pub(crate) fn names(&self) -> (Vec<&[u8]>, bool) {
        match &self.grouped {
            Some(names) => (names.iter().map(Vec::as_slice).collect(), true),
            None => (self.columns.iter().map(|column| &column.name[..]).collect(), false),
        }
    }

    /// Returns whether the rows need their documents' scores.
    pub(crate) fn needs_scores(&self) -> bool {
        self.columns.iter().any(|column| {
            column.name == b"__score" || matches!(column.source, ColumnSource::Loaded(b"__score"))
        })
    }

    pub(crate) fn parse_option(
        &mut self,
        option: &str,
        args: &mut Arguments<'_, 'a>,
    ) -> SearchResult {
        let step = match option {
            "LOAD" if self.grouped.is_some() => {
                return Err("LOAD cannot be applied after GROUPBY".into());
            }
            "LOAD" if args.accept("*") => {
                self.loads_all = true;
                return Ok(());
            }
            "LOAD" => {
                let mut all = Load::parse_all(option, args)?.into_iter();
                return all.try_for_each(|load| self.load(load));
            }
            "ADDSCORES" => return self.load(Load { source: b"__score", name: b"__score" }),
            "WITHCURSOR" => return self.parse_cursor(args),
            "APPLY" => {
                let text = args.value(option)?;
                let expression = self.expression(text)?;
                let name = if args.accept("AS") { args.value("AS")? } else { text };
                AggregationStep::Apply(expression, self.column(name, ColumnSource::Computed)?)
            }
            "FILTER" => AggregationStep::Filter(self.expression(args.value(option)?)?),
            "LIMIT" => {
                let (offset, count) = parse_limit(args)?;
                if let Some(AggregationStep::Sort { count: kept, .. }) = self.steps.last_mut() {
                    *kept = offset.saturating_add(count).min(*kept);
                }
                AggregationStep::Limit { offset, count }
            }
            "SORTBY" => self.parse_sort(args)?,
            "GROUPBY" => self.parse_group(args)?,
            _ => return Err(unknown(option)),
        };
        if self.steps.len() == STEPS_MAX {
            return Err(format!("ERR an aggregation has at most {STEPS_MAX} steps").into());
        }
        self.steps.push(step);
        Ok(())
    }

    fn load(&mut self, Load { source, name }: Load<'a>) -> SearchResult {
        let at = self
            .columns
            .iter()
            .position(|column| column.name == name)
            .unwrap_or(self.columns.len());
        if at == COLUMNS_MAX {
            return Err(too_many_columns());
        }
        self.columns.splice(
            at..self.columns.len().min(at + 1),
            [RowColumn { name: name.to_vec(), source: ColumnSource::Loaded(source) }],
        );
        Ok(())
    }

    /// Returns the column with this name. If there is none, adds one with this source.
    fn column(&mut self, name: &[u8], source: ColumnSource<'a>) -> SearchResult<usize> {
        let (len, found) = match &self.grouped {
            Some(names) => (names.len(), names.iter().position(|own| own == name)),
            None => {
                (self.columns.len(), self.columns.iter().position(|column| column.name == name))
            }
        };
        match (found, &mut self.grouped, source) {
            (Some(at), ..) => return Ok(at),
            _ if len == COLUMNS_MAX => return Err(too_many_columns()),
            (None, Some(names), ColumnSource::Computed) => names.push(name.to_vec()),
            (None, Some(_), _) => return Err(not_loaded(name)),
            (None, None, source) => self.columns.push(RowColumn { name: name.to_vec(), source }),
        }
        Ok(len)
    }

    /// Returns the column of an argument such as `@price`.
    fn property(&mut self, argument: &[u8]) -> SearchResult<usize> {
        self.column(property_name(argument), ColumnSource::Used)
    }

    fn expression(&mut self, text: &[u8]) -> SearchResult<Expression> {
        self.expression_bytes += text.len();
        if self.expression_bytes > EXPRESSION_BYTES_MAX {
            return Err(format!(
                "ERR the expressions are longer than {} KiB",
                EXPRESSION_BYTES_MAX >> 10
            )
            .into());
        }
        Expression::parse(text, &mut |name| self.column(name, ColumnSource::Used))
    }

    fn parse_cursor(&mut self, args: &mut Arguments<'_, 'a>) -> SearchResult {
        let cursor = self.cursor.insert(CursorOptions { count: PAGE_ROWS, idle_ms: IDLE_MS_MAX });
        loop {
            if args.accept("COUNT") {
                cursor.count = args.count("COUNT")?.max(1);
            } else if args.accept("MAXIDLE") {
                cursor.idle_ms = (args.count("MAXIDLE")? as u64).clamp(1, IDLE_MS_MAX);
            } else {
                return Ok(());
            }
        }
    }

    fn parse_sort(&mut self, args: &mut Arguments<'_, 'a>) -> SearchResult<AggregationStep> {
        let (mut list, mut keys) = (args.list("SORTBY")?, Vec::new());
        while let Some(name) = list.next() {
            keys.push((self.property(name)?, !list.accept("ASC") && list.accept("DESC")));
        }
        if keys.len() > COLUMNS_MAX {
            return Err(too_many_columns());
        }
        let count = if args.accept("MAX") { args.count("MAX")? } else { 0 };
        Ok(AggregationStep::Sort { keys, count: if count == 0 { usize::MAX } else { count } })
    }

    fn parse_group(&mut self, args: &mut Arguments<'_, 'a>) -> SearchResult<AggregationStep> {
        let list = args.list("GROUPBY")?.0;
        let keys = list.iter().map(|name| self.property(name)).collect::<SearchResult<_>>()?;
        let (mut names, mut reducers) =
            (Vec::from_iter(list.iter().map(|name| property_name(name).to_vec())), Vec::new());
        while args.accept("REDUCE") {
            let function = args.option().ok_or_else(|| bad("REDUCE", "expected a function"))?;
            let list = args.list(&function)?;
            reducers.push(Reducer::parse(&function, list, &mut |name| self.property(name))?);
            let generated = || {
                let arguments =
                    Vec::from_iter(list.0.iter().map(|argument| property_name(argument)))
                        .join(&b',');
                [b"__generated_alias", function.as_bytes(), &arguments]
                    .concat()
                    .to_ascii_lowercase()
            };
            names.push(if args.accept("AS") { args.value("AS")?.to_vec() } else { generated() });
        }
        if names.len() > COLUMNS_MAX {
            return Err(too_many_columns());
        }
        self.grouped = Some(names);
        Ok(AggregationStep::Group { keys, reducers })
    }
}

fn too_many_columns() -> SearchError {
    format!("ERR a row has at most {COLUMNS_MAX} properties").into()
}

pub(crate) fn not_loaded(name: &[u8]) -> SearchError {
    format!("Property `{}` not loaded nor in schema", shown(name)).into()
}

/// One item of `RETURN` or `LOAD`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load<'a> {
    /// The name of a property, a field of a hash, or a JSONPath.
    pub source: &'a [u8],
    /// The name in the reply.
    pub name: &'a [u8],
}

impl<'a> Load<'a> {
    /// Parses a list such as `3 $.a AS b`.
    pub(crate) fn parse_all(
        option: &str,
        args: &mut Arguments<'_, 'a>,
    ) -> SearchResult<Vec<Load<'a>>> {
        let (mut list, mut all) = (args.list(option)?, Vec::new());
        while let Some(source) = list.next().map(property_name) {
            all.push(Load {
                source,
                name: if list.accept("AS") { list.value("AS")? } else { source },
            });
        }
        if all.len() > COLUMNS_MAX {
            Err(bad(option, &format!("expected at most {COLUMNS_MAX} fields")))
        } else {
            Ok(all)
        }
    }
}

/// Parses the offset and the count after `LIMIT`.
pub(crate) fn parse_limit(args: &mut Arguments<'_, '_>) -> SearchResult<(usize, usize)> {
    match (args.count("LIMIT"), args.count("LIMIT")) {
        (Ok(1..), Ok(0)) => Err("The `offset` of the LIMIT must be 0 when `num` is 0".into()),
        (Ok(offset), Ok(limit)) => Ok((offset, limit)),
        _ => Err("LIMIT needs two numeric arguments".into()),
    }
}
