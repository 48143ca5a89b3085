//! A client that puts and deletes a few names atomically, often with etags that are out of date.

use seams::{Entropy, sim::SimEntropy};
use tests::{
    linear::{
        self, Recorder,
        store::{Condition, Item, NAMES, Op, Outcome},
    },
    process::Operator,
};
use wire::v1;

const SECRETS: [&str; NAMES] = ["HOST", "USER", "PASSWORD"];

pub(super) struct StoreWriter {
    operator: Operator,
    recorder: Recorder,
    entropy: SimEntropy,
    last_number: u64,
    /// The last write that this client saw of each name, with its etag. A deletion does not clear it.
    seen: [Option<(u64, String)>; NAMES],
}

impl StoreWriter {
    pub(super) fn new(client: u32, operator: Operator, recorder: Recorder) -> Self {
        let last_number = u64::from(client) << 32;
        Self { operator, recorder, entropy: SimEntropy::new(!last_number), last_number, seen: Default::default() }
    }

    pub(super) async fn run_operation(&mut self) {
        if self.entropy.number().is_multiple_of(2) {
            self.list().await;
        }
        self.write().await;
    }

    /// A secret's comment has the number of the write that put it.
    async fn list(&mut self) {
        let began = self.recorder.begin();
        let request = v1::ListSecretsRequest { store: Some(self.operator.store()), ..Default::default() };
        let Ok(listed) = self.operator.client.list_secrets(request).await else { return };

        let contents = std::array::from_fn(|index| {
            let secret = listed.secrets.iter().find(|secret| secret.name == SECRETS[index])?;
            let number = secret.comment.parse().expect("a comment as it was written");
            self.seen[index] = Some((number, secret.etag.clone()));
            Some(number)
        });
        self.recorder.record_store_call(began, Op::List(contents));
    }

    fn choose_item(&self, index: usize) -> Item {
        let as_seen = self.seen[index].as_ref().map_or(Condition::None, |(write, _)| Condition::WrittenBy(*write));
        match self.entropy.number() % 12 {
            0 | 1 => Item::Put(Condition::None),
            2 | 3 => Item::Put(as_seen),
            4 => Item::Put(Condition::Absent),
            5 => Item::Delete(Condition::None),
            6 => Item::Delete(as_seen),
            _ => Item::Untouched,
        }
    }

    fn build_request(&self, number: u64, items: [Item; NAMES]) -> v1::WriteSecretsRequest {
        let mut request = v1::WriteSecretsRequest { store: Some(self.operator.store()), ..Default::default() };
        for ((name, item), seen) in SECRETS.into_iter().zip(items).zip(&self.seen) {
            let etag = |condition| match (condition, seen) {
                (Condition::WrittenBy(_), Some((_, etag))) => etag.clone(),
                _ => String::new(),
            };
            match item {
                Item::Untouched => {}
                Item::Delete(condition) => request.delete.push(v1::SecretDeletion {
                    name: name.into(),
                    etag: etag(condition),
                    ..Default::default()
                }),
                Item::Put(condition) => request.put.push(v1::SecretPut {
                    name: name.into(),
                    value: super::text(number),
                    comment: Some(number.to_string()),
                    etag: etag(condition),
                    must_not_exist: condition == Condition::Absent,
                    ..Default::default()
                }),
            }
        }
        request
    }

    async fn write(&mut self) {
        let items = std::array::from_fn(|index| self.choose_item(index));
        if items == [Item::Untouched; NAMES] {
            return;
        }
        self.last_number += 1;
        let number = self.last_number;

        let began = self.recorder.begin();
        let outcome = match self.operator.client.write_secrets(self.build_request(number, items)).await {
            Ok(reply) => {
                let mut created = [false; NAMES];
                for written in reply.secrets {
                    let index = SECRETS.iter().position(|name| *name == written.name).expect("a name that was put");
                    created[index] = written.created;
                    self.seen[index] = Some((number, written.etag));
                }
                Outcome::Applied { created }
            }
            Err(error) if super::outcome_of_error(&error) == linear::Outcome::Unknown => Outcome::Unknown,
            Err(error) => {
                if error.attempts > 1 {
                    println!("write {number} was rejected after {} attempts: {}", error.attempts, error.error);
                }
                Outcome::Rejected
            }
        };
        self.recorder.record_store_call(began, Op::Write { number, items, outcome });
    }
}

pub(super) fn is_eventful(history: &linear::History) -> bool {
    let mut creations = 0;
    let mut etags_passed = 0;
    let mut etags_rejected = 0;
    for call in &history.store_calls {
        let Op::Write { items, outcome, .. } = call.op else { continue };
        let etags = items.iter().filter(|item| matches!(item, Item::Put(Condition::WrittenBy(_)))).count();
        match outcome {
            Outcome::Applied { created } => {
                creations += created.iter().filter(|is_created| **is_created).count();
                etags_passed += etags;
            }
            Outcome::Rejected => etags_rejected += etags,
            Outcome::Unknown => {}
        }
    }

    creations > NAMES && etags_passed > 0 && etags_rejected > 0
}
