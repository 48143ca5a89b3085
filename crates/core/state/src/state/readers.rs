//! The consumers that recently read a secret.

use types::{SecretId, StoreId, UnixMillis};

use super::State;
use crate::{RecordError, ReportedRead, key, record::ReaderRecord};

impl State {
    /// The consumers that recently read a secret, most recent first.
    pub fn readers(&self, store: StoreId, secret: SecretId) -> Result<Vec<ReaderRecord>, RecordError> {
        let record = self.read_control(key::Readers { store, secret })?;
        let mut readers = record.unwrap_or_default().readers;
        readers.sort_by(|a, b| b.day.cmp(&a.day).then_with(|| (a.kind, &a.name).cmp(&(b.kind, &b.name))));
        Ok(readers)
    }

    /// When read tracking began; `None` if it is not enabled yet.
    pub fn readers_since(&self) -> Result<Option<UnixMillis>, RecordError> {
        let record = self.read_control(key::ReadersSince)?;
        Ok(record.map(|record| record.since))
    }

    /// Whether recording this read would change the state.
    pub fn is_new_read(&self, read: &ReportedRead) -> Result<bool, RecordError> {
        if self.secret(read.store, read.secret)?.is_none() {
            return Ok(false);
        }
        let record = self.read_control(key::Readers { store: read.store, secret: read.secret })?;
        Ok(record.unwrap_or_default().add(read, self.time))
    }
}
