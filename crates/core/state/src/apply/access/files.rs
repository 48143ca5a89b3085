//! Records which access file lists each store, consumer and member, so that no other file prunes it or takes it by
//! accident. Since feature level 11.
//!
//! **Invariants**
//! 1. A listing is deleted with its object, so a new object of the same name belongs to no file.
//! 2. A file prunes what is recorded as its own. Recording an object therefore needs the right to delete it.

use types::AccountId;

use crate::{
    CommandKind, GrantScope, Key, Keyspace, Page, Prefix, Reason, RecordError, ReplyBody, Right, State, TypedKey,
    apply::{Verdict, View, reject},
    digest::hash_parts,
    key,
    limits::{FILE_NAME_BYTES_MAX, ITEMS_MAX},
    propagated::decode_content,
    record::{FileIdentity, FileObject, ListingRecord},
    state::page,
};

impl State {
    /// The objects of an account that files list. Only those that `keep` accepts are returned.
    pub fn listings(
        &self,
        account: AccountId,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(&ListingRecord) -> bool,
    ) -> Result<Page<ListingRecord>, RecordError> {
        let all = Prefix::listings(account);
        page(self.scan_control_after(&all, after), limit, |key, content| {
            Ok(Some(decode_content(key, content)?).filter(&keep))
        })
    }
}

fn make_key(account: AccountId, object: &Key) -> key::Listing {
    key::Listing { account, object: *hash_parts("cinnabar listed object v1", &[object.as_bytes()]).as_bytes() }
}

pub(crate) fn list_required_permissions(account: AccountId, object: &FileObject) -> Vec<(Right, GrantScope)> {
    let scope = GrantScope::Account(account);
    match object {
        FileObject::Store(..) => vec![(CommandKind::DeleteStore.right(), scope)],
        FileObject::Consumer(_) => vec![(CommandKind::DeleteConsumer.right(), scope)],
        // A listing shows that the member exists.
        FileObject::Member(member) => {
            vec![(CommandKind::DeleteMember.right(), scope), (Right::ReadTokens, member.home())]
        }
    }
}

pub(crate) fn record(
    view: &mut View<'_>,
    account: AccountId,
    file: &FileIdentity,
    objects: &[FileObject],
    take_from: &[String],
) -> Verdict<ReplyBody> {
    view.account(account)?;
    let is_foreign = |object: &FileObject| object.account().is_some_and(|home| home != account);
    if !(1..=FILE_NAME_BYTES_MAX).contains(&file.name.len())
        || !(1..=ITEMS_MAX).contains(&objects.len())
        || objects.iter().any(is_foreign)
    {
        return reject(Reason::FileMalformed { max: ITEMS_MAX, max_bytes: FILE_NAME_BYTES_MAX });
    }

    for object in objects {
        if view.stored(&object.key()).is_none() {
            continue;
        }

        let key = make_key(account, &object.key());
        if let Some(ListingRecord { file: other, .. }) = view.read(key.clone())?
            && other.name != file.name
            && !take_from.contains(&other.name)
        {
            return reject(Reason::ListedByOtherFile { object: object.to_string(), file: other.name });
        }
        view.put(key, &ListingRecord { object: object.clone(), file: file.clone() });
    }
    Ok(ReplyBody::FileRecorded)
}

/// Deletes the listings of the objects that this command has deleted.
pub(crate) fn forget_deleted_objects(view: &mut View<'_>) {
    let keyspaces = [Keyspace::StoreName, Keyspace::Consumer, Keyspace::Member];
    let writes = keyspaces.into_iter().flat_map(|keyspace| view.list_writes(keyspace));
    let deleted: Vec<Key> = writes.filter(|(_, record)| record.is_none()).map(|(key, _)| key.clone()).collect();

    for object in deleted {
        let home = match object.decode() {
            Ok(TypedKey::StoreName { account, .. }) => Some(account),
            Ok(TypedKey::Consumer { consumer }) => Some(consumer.account),
            Ok(TypedKey::Member { member }) => member.account,
            _ => continue,
        };
        let accounts: Vec<AccountId> = match home {
            Some(account) => vec![account],
            None => view
                .state
                .keys_of(&Prefix::keyspace(Keyspace::Account))
                .map(|key::Account { account }| account)
                .collect(),
        };

        for account in accounts {
            if view.has(make_key(account, &object)) {
                view.delete(make_key(account, &object));
            }
        }
    }
}
