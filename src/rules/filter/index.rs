//! Finds the filters that a message passes without evaluating all of them.
//!
//! Most filters can hold only if the message has one of a few *anchors*: an attribute whose value begins with a given text. Such a
//! filter is evaluated only for the messages that have one. The others, such as negations, are evaluated for every message.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    convert::Infallible,
};

use super::{Condition, Filter, Step, Test};
use crate::model::EncodedMessage;

/// An attribute key and a prefix of its value.
type Anchor<'f> = (&'f str, &'f str);

/// A message must have one of these anchors. `None` if it need not have any.
type Requirement<'f> = Option<Vec<Anchor<'f>>>;

#[derive(Debug, Default)]
pub(crate) struct FilterIndex {
    filters: Vec<Filter>,
    by_key: HashMap<String, Prefixes>,
    unanchored: Vec<usize>,
}

/// The anchors of one attribute key.
#[derive(Debug, Default)]
struct Prefixes {
    filters: HashMap<String, Vec<usize>>,
    lengths: BTreeSet<usize>,
}

impl FilterIndex {
    pub fn new(filters: Vec<Filter>) -> Self {
        let mut uses: HashMap<Anchor<'_>, usize> = HashMap::new();
        for test in filters.iter().flat_map(|filter| &filter.tests) {
            *uses.entry(anchor(test)).or_default() += 1;
        }

        let mut index = Self::default();
        for (number, filter) in filters.iter().enumerate() {
            let Some(anchors) = requirement(filter, &uses) else {
                index.unanchored.push(number);
                continue;
            };
            for (key, prefix) in anchors {
                let prefixes = index.by_key.entry(key.to_owned()).or_default();
                prefixes.filters.entry(prefix.to_owned()).or_default().push(number);
                prefixes.lengths.insert(prefix.len());
            }
        }
        Self { filters, ..index }
    }

    /// For the position of each filter that any of the messages passes, the ascending indexes of those messages.
    pub fn select(&self, messages: &[EncodedMessage]) -> BTreeMap<usize, Vec<u32>> {
        let Ok(selected) = self.try_select(messages, |_| Ok::<_, Infallible>(()));
        selected
    }

    /// Like [`select`](Self::select), but calls `admit` with a filter's position before it allocates that filter's list.
    pub fn try_select<E>(
        &self,
        messages: &[EncodedMessage],
        mut admit: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<BTreeMap<usize, Vec<u32>>, E> {
        let mut selected: BTreeMap<usize, Vec<u32>> = BTreeMap::new();
        if self.filters.is_empty() {
            return Ok(selected);
        }

        let mut candidates = Vec::new();
        for (index, message) in (0..).zip(messages) {
            self.find_candidates(message, &mut candidates);
            for &number in candidates.iter().chain(&self.unanchored) {
                if self.filters[number].matches(message) {
                    let list = selected.entry(number).or_default();
                    if list.is_empty() {
                        admit(number)?;
                    }
                    list.push(index);
                }
            }
        }
        Ok(selected)
    }

    /// Replaces `candidates` with the filters that have an anchor in the message.
    fn find_candidates(&self, message: &EncodedMessage, candidates: &mut Vec<usize>) {
        candidates.clear();
        for (key, value) in message.attributes() {
            let Some(prefixes) = self.by_key.get(key) else { continue };
            let lists = prefixes.lengths.range(..=value.len()).filter_map(|length| prefixes.filters.get(value.get(..*length)?));
            candidates.extend(lists.flatten());
        }
        candidates.sort_unstable();
        candidates.dedup();
    }
}

fn anchor(test: &Test) -> Anchor<'_> {
    match &test.condition {
        Condition::Present => (&test.key, ""),
        Condition::Equals(text) | Condition::Differs(text) | Condition::HasPrefix(text) => (&test.key, text),
    }
}

/// What a message needs to pass a filter. Of the two sides of an AND, it takes the one whose anchors have fewer `uses`, so that a
/// condition which all tenants share does not select all of them.
fn requirement<'f>(filter: &'f Filter, uses: &HashMap<Anchor<'f>, usize>) -> Requirement<'f> {
    let cost = |anchors: &Vec<Anchor<'f>>| anchors.iter().map(|anchor| uses[anchor]).sum::<usize>();
    let both = |left: Requirement<'f>, right: Requirement<'f>| left.into_iter().chain(right).min_by_key(cost);
    let either = |left: Requirement<'f>, right: Requirement<'f>| Some([left?, right?].concat());

    // For each operand, the requirements for it to be true and for it to be false.
    let mut stack: Vec<(Requirement<'f>, Requirement<'f>)> = Vec::new();
    for step in &filter.steps {
        let result = match step {
            Step::Test(index) => {
                let test = &filter.tests[usize::from(*index)];
                let anchors = Some(vec![anchor(test)]);
                if matches!(test.condition, Condition::Differs(_)) { (None, anchors) } else { (anchors, None) }
            }
            Step::Not => {
                let (if_true, if_false) = stack.pop()?;
                (if_false, if_true)
            }
            Step::And | Step::Or => {
                let (right_true, right_false) = stack.pop()?;
                let (left_true, left_false) = stack.pop()?;
                if *step == Step::And {
                    (both(left_true, right_true), either(left_false, right_false))
                } else {
                    (either(left_true, right_true), both(left_false, right_false))
                }
            }
        };
        stack.push(result);
    }
    stack.pop()?.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_tested_against_the_filter_of_its_own_tenant_only() {
        let message = EncodedMessage::encode(b"x", [("kind", "order"), ("tenant", "007")], "");
        for pattern in [
            r#"attributes.tenant = "@""#,
            r#"attributes.kind = "order" AND attributes.tenant = "@" AND attributes:kind"#,
            r#"attributes.tenant = "all" OR attributes.tenant = "@""#,
            r#"NOT attributes:test AND (attributes.owner = "@" OR hasPrefix(attributes.tenant, "@"))"#,
            r#"NOT (attributes.tenant != "@" OR attributes:test)"#,
        ] {
            let filter = |tenant| Filter::parse(&pattern.replace('@', &format!("{tenant:03}"))).unwrap();
            let index = FilterIndex::new((0..1000).map(filter).collect());

            let mut candidates = Vec::new();
            index.find_candidates(&message, &mut candidates);
            assert_eq!([candidates, index.unanchored].concat(), [7], "{pattern}");
        }
    }
}
