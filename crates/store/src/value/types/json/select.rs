//! The evaluation of a path. It visits the matches depth first, in the order of the document, and keeps no list
//! of them.

use super::limits::{DEPTH_MAX, JsonError, WorkBudget};
use super::node::{JsonChild, JsonContainer, JsonNode, Location};
use super::packed::JsonNumber;
use super::path::{Comparator, FilterOperand, JsonPath, PathFilter, PathSelector};
use regex_lite::{Regex, RegexBuilder};
use std::cmp::Ordering;

/// The deepest recursion of an evaluation, which bounds its stack. A filter can start again from the root.
const RECURSION_MAX: usize = 3 * DEPTH_MAX;

/// The size limits in bytes with which a regular expression is compiled, in turn. A search takes time in
/// proportion to the compiled size, which the library reveals only by failing at a limit.
const REGEX_BYTES: [usize; 4] = [1 << 10, 4 << 10, 16 << 10, 64 << 10];

/// The receiver of the matches, each with its location.
type Found<'f, 'a> =
    &'f mut dyn FnMut(JsonNode<'a>, &Location, &mut WorkBudget) -> Result<(), JsonError>;

impl JsonPath<'_> {
    /// Passes each match in the document at `root` to `found`.
    ///
    /// # Errors
    /// Fails if the budget is used up, or with the first error of `found`.
    pub fn select<'a>(
        &self,
        root: JsonNode<'a>,
        budget: &mut WorkBudget,
        found: Found<'_, 'a>,
    ) -> Result<(), JsonError> {
        Evaluation::new(root, budget).visit(&self.segments, root, &mut Location::default(), found)
    }

    /// Like [`JsonPath::select`], without the path's last step.
    pub fn select_parents<'a>(
        &self,
        root: JsonNode<'a>,
        budget: &mut WorkBudget,
        found: Found<'_, 'a>,
    ) -> Result<(), JsonError> {
        let Some((_, segments)) = self.segments.split_last() else { return Ok(()) };
        Evaluation::new(root, budget).visit(segments, root, &mut Location::default(), found)
    }
}

struct Evaluation<'a, 'b> {
    root: JsonNode<'a>,
    budget: &'b mut WorkBudget,
    recursion: usize,
    /// The patterns that were used last.
    regexes: Vec<(Vec<u8>, CompiledPattern)>,
}

/// A regular expression and the limit on its size, or `None` if its pattern is invalid.
type CompiledPattern = Option<(Regex, usize)>;

impl<'a, 'b> Evaluation<'a, 'b> {
    fn new(root: JsonNode<'a>, budget: &'b mut WorkBudget) -> Self {
        Evaluation { root, budget, recursion: 0, regexes: Vec::new() }
    }

    fn visit(
        &mut self,
        path: &[PathSelector<'_>],
        node: JsonNode<'a>,
        location: &mut Location,
        found: Found<'_, 'a>,
    ) -> Result<(), JsonError> {
        self.budget.spend(1)?;
        let Some((selector, rest)) = path.split_first() else {
            return found(node, location, self.budget);
        };
        let Some(container) = node.container() else { return Ok(()) };
        match (selector, node) {
            (PathSelector::Name(name), JsonNode::Object(_)) => {
                let member = container.member(name.as_bytes(), self.budget)?;
                self.descend(rest, member, location, found)
            }
            (PathSelector::Names(names), JsonNode::Object(_)) => {
                names.iter().try_for_each(|name| {
                    let member = container.member(name.as_bytes(), self.budget)?;
                    self.descend(rest, member, location, found)
                })
            }
            (PathSelector::Index(index), JsonNode::Array(_)) => {
                let element = self.element(container, *index)?;
                self.descend(rest, element, location, found)
            }
            (PathSelector::Indexes(indexes), JsonNode::Array(_)) => {
                indexes.iter().try_for_each(|index| {
                    let element = self.element(container, *index)?;
                    self.descend(rest, element, location, found)
                })
            }
            (PathSelector::Slice { range, step }, JsonNode::Array(_)) => {
                let len = container.len(self.budget)? as i64;
                let clamp = |index: i64| if index < 0 { (index + len).max(0) } else { index.min(len) } as usize;
                let elements =
                    container.range(clamp(range.start)..clamp(range.end), self.budget)?;
                self.descend(rest, elements.step_by(*step), location, found)
            }
            (PathSelector::Children, _) => {
                let children = container.children(self.budget)?;
                self.descend(rest, children, location, found)
            }
            (PathSelector::Descendants, _) => {
                self.visit(rest, node, location, found)?;
                let children = container.children(self.budget)?;
                self.descend(path, children, location, found)
            }
            (PathSelector::Filter(filter), _) => {
                container.children(self.budget)?.try_for_each(|child| {
                    let passes = self.test(filter, child.value)?;
                    self.descend(rest, passes.then_some(child), location, found)
                })
            }
            _ => Ok(()),
        }
    }

    fn descend(
        &mut self,
        path: &[PathSelector<'_>],
        children: impl IntoIterator<Item = JsonChild<'a>>,
        location: &mut Location,
        found: Found<'_, 'a>,
    ) -> Result<(), JsonError> {
        self.deeper(|this| {
            for child in children {
                this.budget.spend(child.name.len() / 32)?;
                let parent = location.push(&child);
                this.visit(path, child.value, location, found)?;
                location.pop(parent);
            }
            Ok(())
        })
    }

    fn deeper<R>(
        &mut self,
        run: impl FnOnce(&mut Self) -> Result<R, JsonError>,
    ) -> Result<R, JsonError> {
        if self.recursion == RECURSION_MAX {
            return Err(JsonError::TooMuchWork);
        }
        self.recursion += 1;
        run(self).inspect(|_| self.recursion -= 1)
    }

    fn element(
        &mut self,
        array: JsonContainer<'a>,
        index: i64,
    ) -> Result<Option<JsonChild<'a>>, JsonError> {
        let index = if index < 0 { index + array.len(self.budget)? as i64 } else { index };
        let Ok(index) = usize::try_from(index) else { return Ok(None) };
        Ok(array.range(index..index + 1, self.budget)?.next())
    }

    fn test(&mut self, filter: &PathFilter<'_>, node: JsonNode<'a>) -> Result<bool, JsonError> {
        self.budget.spend(1)?;
        match filter {
            PathFilter::Any(filters) | PathFilter::All(filters) => {
                let decisive = matches!(filter, PathFilter::Any(_));
                for filter in filters {
                    if self.test(filter, node)? == decisive {
                        return Ok(decisive);
                    }
                }
                Ok(!decisive)
            }
            PathFilter::Not(filter) => Ok(!self.test(filter, node)?),
            PathFilter::Exists(operand) => Ok(self.operand(operand, node)?.0 > 0),
            PathFilter::Compare(left, comparator, right) => {
                match (self.operand(left, node)?, self.operand(right, node)?) {
                    ((1, left), (1, right)) => self.compare(left, *comparator, right),
                    // A path without exactly one match equals nothing.
                    _ => Ok(*comparator == Comparator::NotEqual),
                }
            }
        }
    }

    /// Returns the number of an operand's values, and the last of them.
    fn operand<'o>(
        &mut self,
        operand: &'o FilterOperand<'_>,
        node: JsonNode<'a>,
    ) -> Result<(usize, JsonNode<'o>), JsonError>
    where
        'a: 'o,
    {
        let (path, start) = match operand {
            FilterOperand::Literal(value) => return Ok((1, value.node())),
            FilterOperand::Relative(path) => (path, node),
            FilterOperand::Absolute(path) => (path, self.root),
        };
        let mut values = (0, JsonNode::Null);
        self.deeper(|this| {
            this.visit(path, start, &mut Location::default(), &mut |value, _, _| {
                values = (values.0 + 1, value);
                Ok(())
            })
        })?;
        Ok(values)
    }

    fn compare(
        &mut self,
        left: JsonNode<'_>,
        comparator: Comparator,
        right: JsonNode<'_>,
    ) -> Result<bool, JsonError> {
        let order = match (left, right) {
            (JsonNode::String(text), JsonNode::String(pattern))
                if comparator == Comparator::Matches =>
            {
                return self.matches(text, pattern);
            }
            (JsonNode::String(left), JsonNode::String(right)) => {
                self.budget.spend_bytes(left.len().min(right.len()))?;
                Some(left.cmp(right))
            }
            (JsonNode::Number(left), JsonNode::Number(right)) => match (left, right) {
                (JsonNumber::Integer(left), JsonNumber::Integer(right)) => Some(left.cmp(&right)),
                (JsonNumber::Unsigned(left), JsonNumber::Unsigned(right)) => Some(left.cmp(&right)),
                _ => left.to_float().partial_cmp(&right.to_float()),
            },
            _ => left.equals(right, self.budget)?.then_some(Ordering::Equal),
        };
        Ok(match comparator {
            Comparator::Equal => order == Some(Ordering::Equal),
            Comparator::NotEqual => order != Some(Ordering::Equal),
            Comparator::AtMost => order.is_some_and(Ordering::is_le),
            Comparator::AtLeast => order.is_some_and(Ordering::is_ge),
            Comparator::Less => order == Some(Ordering::Less),
            Comparator::Greater => order == Some(Ordering::Greater),
            Comparator::Matches => false,
        })
    }

    /// Returns whether a regular expression matches a part of `text`. An invalid one matches nothing, as in Redis.
    fn matches(&mut self, text: &[u8], pattern: &[u8]) -> Result<bool, JsonError> {
        self.budget.spend_bytes(pattern.len())?;
        let known = self.regexes.iter().position(|(known, _)| known == pattern);
        if known.is_none() {
            self.regexes.truncate(7);
            let compiled = self.compile(&String::from_utf8_lossy(pattern))?;
            self.regexes.insert(0, (pattern.to_vec(), compiled));
        }
        let Some((regex, bytes)) = &self.regexes[known.unwrap_or(0)].1 else { return Ok(false) };
        let steps = (text.len() + 1).saturating_mul(bytes / 256);
        self.budget.spend(steps)?;
        // The worst patterns take several times as long. One search may do that, but a transaction should not
        // repeat it.
        quorate_base::work::spend(steps.saturating_mul(3));
        Ok(regex.is_match(&String::from_utf8_lossy(text)))
    }

    fn compile(&mut self, pattern: &str) -> Result<Option<(Regex, usize)>, JsonError> {
        for bytes in REGEX_BYTES {
            self.budget.spend(bytes / 16 + 8 * pattern.len())?;
            match RegexBuilder::new(pattern).size_limit(bytes).build() {
                Ok(regex) => return Ok(Some((regex, bytes))),
                Err(error) if error.to_string().contains("size limit") => {}
                Err(_) => return Ok(None),
            }
        }
        Err(JsonError::TooMuchWork)
    }
}
