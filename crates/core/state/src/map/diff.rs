//! Compares two trees that share most of their nodes.

use std::{cmp::Ordering, ptr, sync::Arc};

use super::Node;
use crate::{Content, Key};

#[derive(Clone, Copy)]
enum Item<'a> {
    Node(&'a Node),
    Record(&'a Content),
}

/// The part of a tree that has not been compared yet. The lowest keys are last.
struct Rest<'a>(Vec<Item<'a>>);

impl<'a> Rest<'a> {
    /// Replaces `node`, which is next, with its contents.
    fn open(&mut self, node: &'a Node, shared: SharedEnds) {
        self.0.pop();
        match node {
            Node::Leaf(leaf) => self.0.extend(shared.trim(&leaf.records).iter().rev().map(Item::Record)),
            Node::Branch(branch) => {
                self.0.extend(shared.trim(&branch.children).iter().rev().map(|child| Item::Node(child)))
            }
        }
    }
}

/// How many children or records two nodes share at their start, and at their end. Those need no comparison.
#[derive(Clone, Copy, PartialEq)]
struct SharedEnds {
    start: usize,
    end: usize,
}

impl SharedEnds {
    const NONE: Self = Self { start: 0, end: 0 };

    fn of_nodes(one: &Node, other: &Node) -> Self {
        match (one, other) {
            (Node::Leaf(one), Node::Leaf(other)) => Self::of(&one.records, &other.records, Content::is_same),
            (Node::Branch(one), Node::Branch(other)) => Self::of(&one.children, &other.children, Arc::ptr_eq),
            _ => Self::NONE,
        }
    }

    fn of<T>(one: &[T], other: &[T], is_same: impl Fn(&T, &T) -> bool) -> Self {
        let is_shared = |(one, other): &(&T, &T)| is_same(one, other);
        let start = one.iter().zip(other).take_while(is_shared).count();
        let end = one[start..].iter().rev().zip(other[start..].iter().rev()).take_while(is_shared).count();
        Self { start, end }
    }

    fn trim<T>(self, items: &[T]) -> &[T] {
        &items[self.start..items.len() - self.end]
    }
}

/// A record that differs between two maps, as each of them has it.
pub(crate) enum Difference<'a> {
    OnlyOwn(&'a Content),
    Changed { own: &'a Content, other: &'a Content },
    OnlyOther(&'a Content),
}

impl Difference<'_> {
    pub(crate) fn key(&self) -> &Key {
        let (Self::OnlyOwn(record) | Self::Changed { own: record, .. } | Self::OnlyOther(record)) = self;
        record.key()
    }
}

/// Visits the differences in key order. Returns `None` instead of opening more than `nodes_left` nodes.
pub(super) fn visit_differences<'a>(
    one: &'a Node,
    other: &'a Node,
    nodes_left: &mut usize,
    visit: &mut dyn FnMut(Difference<'a>),
) -> Option<()> {
    let mut left = Rest(vec![Item::Node(one)]);
    let mut right = Rest(vec![Item::Node(other)]);

    loop {
        // The side with the lower key advances. If they are equal, both do.
        let (order, differing) = match (left.0.last().copied(), right.0.last().copied()) {
            (None, None) => return Some(()),
            (Some(Item::Node(one)), Some(Item::Node(other))) if ptr::eq(one, other) => (Ordering::Equal, None),
            (Some(Item::Node(one)), Some(Item::Node(other)))
                if let shared = SharedEnds::of_nodes(one, other)
                    && shared != SharedEnds::NONE =>
            {
                *nodes_left = nodes_left.checked_sub(2)?;
                left.open(one, shared);
                right.open(other, shared);
                continue;
            }
            (Some(Item::Node(node)), other) if !is_larger(other, node) => {
                *nodes_left = nodes_left.checked_sub(1)?;
                left.open(node, SharedEnds::NONE);
                continue;
            }
            (_, Some(Item::Node(node))) => {
                *nodes_left = nodes_left.checked_sub(1)?;
                right.open(node, SharedEnds::NONE);
                continue;
            }
            (one, other) => compare_records(as_record(one), as_record(other)),
        };

        if let Some(difference) = differing {
            visit(difference);
        }
        if order.is_le() {
            left.0.pop();
        }
        if order.is_ge() {
            right.0.pop();
        }
    }
}

/// The larger node is opened first, because it may contain the other.
fn is_larger(item: Option<Item<'_>>, than: &Node) -> bool {
    matches!(item, Some(Item::Node(node)) if node.records() > than.records())
}

fn as_record(item: Option<Item<'_>>) -> Option<&Content> {
    if let Some(Item::Record(record)) = item { Some(record) } else { None }
}

/// Returns the order of the keys, and how the sides differ at the lower one.
fn compare_records<'a>(own: Option<&'a Content>, other: Option<&'a Content>) -> (Ordering, Option<Difference<'a>>) {
    let Some(own) = own else { return (Ordering::Greater, other.map(Difference::OnlyOther)) };
    let Some(other) = other else { return (Ordering::Less, Some(Difference::OnlyOwn(own))) };
    if own.is_same(other) {
        return (Ordering::Equal, None);
    }

    let order = own.key().cmp(other.key());
    let difference = match order {
        Ordering::Less => Some(Difference::OnlyOwn(own)),
        Ordering::Equal => (own != other).then_some(Difference::Changed { own, other }),
        Ordering::Greater => Some(Difference::OnlyOther(other)),
    };
    (order, difference)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use proptest::prelude::*;

    use crate::{Key, map::Records};

    fn key(number: u16) -> Key {
        Key::from_bytes(number.to_be_bytes())
    }

    fn fill(count: u16) -> Records {
        let mut records = Records::default();
        for number in 0..count {
            records.set(key(number * 2), Some(Bytes::from_static(&[0])));
        }
        records
    }

    proptest! {
        #[test]
        fn lists_exactly_the_changed_keys(
            count in 0..400_u16,
            writes in prop::collection::vec((0..800_u16, prop::option::of(0..2_u8)), 0..300),
        ) {
            let before = fill(count);
            let mut after = before.clone();
            for (number, value) in &writes {
                after.set(key(*number), value.map(|byte| vec![byte].into()));
            }

            let written: BTreeSet<_> = writes.iter().map(|(number, _)| key(*number)).collect();
            let changed: Vec<_> = written.into_iter().filter(|key| before.get(key) != after.get(key)).collect();
            prop_assert_eq!(before.list_differences(&after, usize::MAX), Some(changed));
        }
    }

    #[test]
    fn opens_few_nodes_for_one_change() {
        let before = fill(20_000);
        for number in (0..40_000).step_by(77) {
            let mut after = before.clone();
            after.set(key(number), (number % 2 == 1).then(Bytes::new));
            assert_eq!(before.list_differences(&after, 20), Some(vec![key(number)]));
        }
        assert_eq!(before.list_differences(&fill(20_000), 20), None);
    }
}
