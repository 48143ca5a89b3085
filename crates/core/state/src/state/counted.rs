//! Offset pagination for a store's secrets and an account's bindings. The map skips records without reading them, so
//! the last page of a million costs as much as the first.

use types::{AccountId, BindingName, ConsumerRef, SecretId, StoreId};

use crate::{
    Prefix, RecordError, State, TypedKey,
    limits::PAGE_MAX,
    propagated::decode_content as decode,
    record::{BindingRecord, SecretRecord},
};

impl State {
    /// How many secrets a store has, without those that are being deleted.
    pub fn count_secrets(&self, store: StoreId) -> Result<usize, RecordError> {
        Ok(match self.store(store)? {
            Some(_) => self.scan_skipping(&Prefix::secret_names(store), usize::MAX).0,
            None => 0,
        })
    }

    /// Counts the secrets of a store that would outlast the end of their rollouts.
    pub(crate) fn count_lasting_secrets(&self, store: StoreId) -> Result<usize, RecordError> {
        let mut count = self.count_secrets(store)?;
        for (secret, _) in self.all_staged()?.into_iter().filter(|(_, staged)| staged.store == store) {
            count -= usize::from(self.secret(store, secret)?.is_some_and(|record| record.is_provisional()));
        }
        Ok(count)
    }

    /// Lists a store's secrets by name, starting at offset `skip`. `limit` is capped at [`PAGE_MAX`].
    pub fn secrets_from(
        &self,
        store: StoreId,
        skip: usize,
        limit: usize,
    ) -> Result<Vec<(SecretId, SecretRecord)>, RecordError> {
        let mut found = Vec::new();
        if self.store(store)?.is_none() {
            return Ok(found);
        }

        let names = Prefix::secret_names(store);
        for (key, content) in self.scan_skipping(&names, skip).1.take(limit.min(PAGE_MAX)) {
            let secret: SecretId = decode(key, content)?;
            if let Some(record) = self.secret_even_deleting(store, secret)?.filter(|record| !record.deleting) {
                found.push((secret, record));
            }
        }
        Ok(found)
    }

    /// Counts the bindings of all consumers of an account.
    pub fn count_bindings(&self, account: AccountId) -> usize {
        self.scan_skipping(&Prefix::bindings_of_account(account), usize::MAX).0
    }

    /// Lists an account's bindings by consumer and name, starting at offset `skip`. `limit` is capped at [`PAGE_MAX`].
    pub fn bindings_from(
        &self,
        account: AccountId,
        skip: usize,
        limit: usize,
    ) -> Result<Vec<(ConsumerRef, BindingName, BindingRecord)>, RecordError> {
        let mut found = Vec::new();
        for (key, content) in
            self.scan_skipping(&Prefix::bindings_of_account(account), skip).1.take(limit.min(PAGE_MAX))
        {
            if let Ok(TypedKey::Binding { consumer, name }) = key.decode() {
                found.push((consumer, name, decode(key, content)?));
            }
        }
        Ok(found)
    }
}
