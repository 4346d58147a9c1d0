//! Checks that the history of one key is linearizable (Herlihy, Wing 1990): some order of its
//! operations must explain all answers.
//!
//! The search algorithm is that of Wing and Gong, with Lowe's cache ("Testing for linearizability",
//! 2017). In each step, the search takes an operation that can come next, and compares the
//! operation's answer with the key's value. It never visits the same state (the set of finished
//! operations, plus the value) twice. An operation without an answer may take effect at any time
//! after it began, or never. The search first tries the order of the log indexes, so that a correct
//! history needs no long search.

use std::collections::{BTreeMap, BTreeSet, HashSet};

/// A request for a key, and its answer. Each value is represented by a unique number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    Write(u64),
    /// A deletion. The value says whether the key existed, and is `None` if no answer arrived.
    Delete(Option<bool>),
    Read(Option<u64>),
}

/// `ended` is `None` if no answer arrived. Times are positions in the history.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub act: Act,
    pub began: u64,
    pub ended: Option<u64>,
    /// The log index in the operation's answer. The search first tries the operations in the order
    /// of these indexes, but accepts that order only if it explains all answers.
    pub hint: u64,
}

/// The search gives up after this many states. Real histories need only a few states for each
/// operation.
const STATES_MAX: usize = 2_000_000;

#[derive(Default)]
pub struct Linear {
    keys: BTreeMap<String, BTreeMap<u64, Operation>>,
    /// Operations that were still unanswered when a surviving manager continued alone after the
    /// loss of a majority.
    carried: BTreeSet<u64>,
}

impl Linear {
    /// `id` identifies the operation until it ends.
    pub fn began(&mut self, key: &str, id: u64, act: Act, at: u64) {
        self.keys
            .entry(key.into())
            .or_default()
            .insert(id, Operation { act, began: at, ended: None, hint: u64::MAX });
    }

    pub fn ended(&mut self, key: &str, id: u64, act: Act, at: u64, hint: u64) {
        let operation = self
            .keys
            .get_mut(key)
            .and_then(|key| key.get_mut(&id))
            .expect("an operation begins before it ends");
        (operation.act, operation.ended, operation.hint) = (act, Some(at), hint);
        if let (Act::Delete(_), true) = (act, self.carried.remove(&id)) {
            // The operation may have taken effect before the majority was lost, when the key had
            // another value. We therefore ignore whether the key existed.
            operation.act = Act::Delete(None);
        }
    }

    /// Restarts the history of a key after the loss of a majority. `value` is the key's value on
    /// the surviving manager, which continues alone. Finished operations are dropped. Operations
    /// without an answer are kept, because they may have taken effect already.
    pub fn begins_again(&mut self, key: &str, id: u64, value: Option<u64>, at: u64) {
        let operations = self.keys.entry(key.into()).or_default();
        operations.retain(|_, operation| operation.ended.is_none());
        self.carried.extend(operations.keys());
        let act = value.map_or(Act::Delete(None), Act::Write);
        operations.insert(id, Operation { act, began: 0, ended: Some(at), hint: 0 });
    }

    /// Checks the history of every key. Returns the number of operations.
    ///
    /// # Panics
    /// The history of a key is not linearizable.
    pub fn check(&self) -> u64 {
        let mut checked = 0;
        for (key, operations) in &self.keys {
            // Leave out operations that prove nothing: reads without an answer, and unanswered
            // writes whose value was never read. Keep such writes, though, if a client has deleted
            // the key, because the answer to a deletion shows whether the key existed.
            let deleted = operations.values().any(|o| matches!(o.act, Act::Delete(_)));
            let was_read = |o: &Operation| {
                operations.values().any(|read| matches!((read.act, o.act), (Act::Read(Some(a)), Act::Write(b)) if a == b))
            };
            let proves = |o: &&Operation| {
                o.ended.is_some() || !matches!(o.act, Act::Read(_)) && (deleted || was_read(o))
            };
            let history: Vec<Operation> = operations.values().filter(proves).copied().collect();
            checked += history.len() as u64;
            if let Some(last) = explain(&history) {
                panic!(
                    "violation: the history of {key} is not linearizable: nothing explains \
                     {last:?}"
                );
            }
        }
        checked
    }
}

/// `None` if some order explains the history. Otherwise the first finished operation that no order
/// could explain.
pub fn explain(history: &[Operation]) -> Option<Operation> {
    let mut order: Vec<Operation> = history.to_vec();
    for operation in &mut order {
        // If a write got no answer, take its position in the log from a read that returned its
        // value.
        if let Act::Write(value) = operation.act {
            let shown =
                history.iter().filter(|o| o.act == Act::Read(Some(value))).map(|o| o.hint).min();
            operation.hint = operation.hint.min(shown.unwrap_or(u64::MAX));
        }
    }
    order.sort_by_key(|o| (o.hint, matches!(o.act, Act::Read(_)), o.began));
    let must: usize = order.iter().filter(|o| o.ended.is_some()).count();
    let mut done = Done::new(order.len());
    let mut seen: HashSet<(Done, Option<u64>)> = HashSet::new();
    // The operations taken so far, in order. Each is stored with the key's value before it, so that
    // the search can restore this value when it backtracks.
    let mut path: Vec<(usize, Option<u64>)> = Vec::new();
    let mut value = None;
    let mut ended = 0;
    let mut from = 0;
    let mut furthest: Option<Operation> = None;
    loop {
        if ended == must {
            return None;
        }
        // An operation can come next if it began before any of the remaining operations ended.
        let first_end = order
            .iter()
            .enumerate()
            .filter(|(i, _)| !done.has(*i))
            .filter_map(|(_, o)| o.ended)
            .min()
            .unwrap_or(u64::MAX);
        let candidates =
            || order.iter().enumerate().skip(from).filter(|(_, o)| o.began <= first_end);
        let next = candidates().filter(|(i, _)| !done.has(*i)).find_map(|(i, o)| {
            let after = apply(o.act, value)?;
            let mut with = done.clone();
            with.add(i);
            seen.insert((with, after)).then_some((i, after))
        });
        assert!(
            seen.len() < STATES_MAX,
            "violation: a history of {} operations takes too long to explain",
            order.len()
        );
        match next {
            Some((i, after)) => {
                path.push((i, value));
                done.add(i);
                ended += usize::from(order[i].ended.is_some());
                (value, from) = (after, 0);
            }
            None => {
                let stuck = order.iter().find(|o| o.ended == Some(first_end)).copied();
                if stuck.map(|o| o.ended) > furthest.map(|o| o.ended) {
                    furthest = stuck;
                }
                let Some((i, before)) = path.pop() else { return furthest };
                done.remove(i);
                ended -= usize::from(order[i].ended.is_some());
                (value, from) = (before, i + 1);
            }
        }
    }
}

/// The value after the operation; `None` if the answer does not fit the value before it.
fn apply(act: Act, value: Option<u64>) -> Option<Option<u64>> {
    match act {
        Act::Write(new) => Some(Some(new)),
        Act::Delete(None) => Some(None),
        Act::Delete(Some(was_there)) => (was_there == value.is_some()).then_some(None),
        Act::Read(shown) => (shown == value).then_some(value),
    }
}

/// A set of operations.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Done(Vec<u64>);

impl Done {
    fn new(operations: usize) -> Done {
        Done(vec![0; operations.div_ceil(64)])
    }

    fn has(&self, i: usize) -> bool {
        self.0[i / 64] >> (i % 64) & 1 == 1
    }

    fn add(&mut self, i: usize) {
        self.0[i / 64] |= 1 << (i % 64);
    }

    fn remove(&mut self, i: usize) {
        self.0[i / 64] &= !(1 << (i % 64));
    }
}

/// Tests the checker itself with histories whose result is known, because a checker that accepts
/// every history would find no error.
pub fn check_the_checker() {
    let op = |act, began, ended| Operation { act, began, ended, hint: u64::MAX };
    let w = Act::Write;
    let r = |value| Act::Read(Some(value));
    let good: [&[Operation]; 5] = [
        &[],
        &[
            op(Act::Read(None), 1, Some(2)),
            op(w(1), 1, Some(9)),
            op(r(1), 3, Some(4)),
            op(Act::Delete(Some(true)), 10, Some(11)),
        ],
        // Two writes that overlap may take effect in either order.
        &[op(w(1), 1, Some(5)), op(w(2), 2, Some(6)), op(r(2), 7, Some(8)), op(r(2), 9, Some(10))],
        &[op(w(1), 1, Some(5)), op(w(2), 2, Some(6)), op(r(1), 7, Some(8))],
        // The second write got no answer, and took effect late.
        &[op(w(1), 1, Some(2)), op(w(2), 3, None), op(r(1), 4, Some(5)), op(r(2), 6, Some(7))],
    ];
    let bad: [&[Operation]; 5] = [
        &[op(w(1), 1, Some(2)), op(Act::Read(None), 3, Some(4))],
        &[op(w(1), 1, Some(2)), op(w(2), 3, Some(4)), op(r(1), 5, Some(6))],
        // A read returns the old value after another read has returned the new one.
        &[op(w(1), 1, Some(2)), op(w(2), 3, Some(9)), op(r(2), 4, Some(5)), op(r(1), 6, Some(7))],
        // One write took effect twice.
        &[op(w(1), 1, Some(9)), op(r(1), 2, Some(3)), op(w(2), 4, Some(5)), op(r(1), 6, Some(7))],
        &[op(w(1), 1, Some(2)), op(Act::Delete(Some(false)), 3, Some(4))],
    ];
    assert!(
        good.iter().all(|history| explain(history).is_none()),
        "the linearizability checker rejected a good history"
    );
    assert!(
        bad.iter().all(|history| explain(history).is_some()),
        "the linearizability checker accepted a bad history"
    );
}
