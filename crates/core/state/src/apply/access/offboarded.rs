//! Remembers which stores an offboarded person could read. Once their access is gone, nothing else tells what to rotate.

use types::{AccountId, PrincipalName, StoreId};

use crate::{
    Keyspace, Prefix, RecordError, ReplyBody, State,
    apply::{Halt, Verdict, View},
    digest::hash_parts,
    key,
    limits::{OFFBOARDED_MAX, OFFBOARDED_STORES_MAX},
    record::OffboardedRecord,
};

/// Like the search for a person, this ignores case.
fn make_key(person: &PrincipalName) -> key::Offboarded {
    let name = person.as_str().to_ascii_lowercase();
    key::Offboarded { person: *hash_parts("cinnabar offboarded v1", &[name.as_bytes()]).as_bytes() }
}

impl State {
    pub fn offboarded(&self, person: &PrincipalName) -> Result<Option<OffboardedRecord>, RecordError> {
        self.read_control(make_key(person))
    }
}

/// Adds to the earlier list, because a second attempt finds only what the first has left.
pub(crate) fn note(view: &mut View<'_>, person: &PrincipalName, stores: &[(AccountId, StoreId)]) -> Verdict<ReplyBody> {
    let mut record = match view.read(make_key(person))? {
        Some(earlier) => OffboardedRecord { time: view.time, ..earlier },
        None => {
            evict_oldest_if_full(view)?;
            OffboardedRecord { time: view.time, stores: Default::default(), is_incomplete: false }
        }
    };

    record.stores.extend(stores);
    while record.stores.len() > OFFBOARDED_STORES_MAX {
        record.stores.pop_last();
        record.is_incomplete = true;
    }
    view.put(make_key(person), &record);
    Ok(ReplyBody::Ticked)
}

fn evict_oldest_if_full(view: &mut View<'_>) -> Result<(), Halt> {
    let mut all = Vec::new();
    for key::Offboarded { person } in view.state.keys_of(&Prefix::keyspace(Keyspace::Offboarded)) {
        all.extend(view.read(key::Offboarded { person })?.map(|record| (record.time, person)));
    }
    if all.len() >= OFFBOARDED_MAX
        && let Some(&(_, person)) = all.iter().min()
    {
        view.delete(key::Offboarded { person });
    }
    Ok(())
}
