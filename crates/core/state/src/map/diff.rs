//! Compares two trees that share most of their nodes.

use std::{cmp::Ordering, ptr};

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
    fn open(&mut self, node: &'a Node) {
        self.0.pop();
        match node {
            Node::Leaf(records) => self.0.extend(records.iter().rev().map(Item::Record)),
            Node::Branch(branch) => self.0.extend(branch.children.iter().rev().map(|child| Item::Node(child))),
        }
    }
}

pub(super) fn list_differences(one: &Node, other: &Node, nodes_left: &mut usize) -> Option<Vec<Key>> {
    let mut left = Rest(vec![Item::Node(one)]);
    let mut right = Rest(vec![Item::Node(other)]);
    let mut keys = Vec::new();

    loop {
        // The side with the lower key advances. If they are equal, both do.
        let (order, differing) = match (left.0.last().copied(), right.0.last().copied()) {
            (None, None) => return Some(keys),
            (Some(Item::Node(one)), Some(Item::Node(other))) if ptr::eq(one, other) => (Ordering::Equal, None),
            (Some(Item::Node(node)), other) if !is_larger(other, node) => {
                *nodes_left = nodes_left.checked_sub(1)?;
                left.open(node);
                continue;
            }
            (_, Some(Item::Node(node))) => {
                *nodes_left = nodes_left.checked_sub(1)?;
                right.open(node);
                continue;
            }
            (one, other) => compare_records(as_record(one), as_record(other)),
        };

        keys.extend(differing.map(|record| record.key().clone()));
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

/// Returns the order of the keys, and the first record unless both sides have it.
fn compare_records<'a>(one: Option<&'a Content>, other: Option<&'a Content>) -> (Ordering, Option<&'a Content>) {
    let Some(one) = one else { return (Ordering::Greater, other) };
    let Some(other) = other else { return (Ordering::Less, Some(one)) };

    let order = one.key().cmp(other.key());
    let is_same = order.is_eq() && one == other;
    let first = if order.is_le() { one } else { other };
    (order, (!is_same).then_some(first))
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
