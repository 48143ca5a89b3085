//! Records who wrote each version. The audit log also has this information, but its old entries are pruned, and few
//! operators are allowed to read it.

use types::SecretId;

use crate::{
    Feature, RecordError, State,
    apply::{Halt, View},
    key,
    record::{AuthorsRecord, SecretRecord},
};

pub(crate) fn note_newest(view: &mut View<'_>, secret: SecretId, record: &SecretRecord) -> Result<(), Halt> {
    let known = view.read(key::Authors { secret })?.unwrap_or_default();
    if let Some(author) = view.author
        && known.runs.last().is_none_or(|(_, last)| last != author)
        && view.supports(Feature::VersionAuthors)?
    {
        // A run is a range of consecutive versions by one author. Drop the runs whose versions have all been deleted.
        let versions = view.list_versions(secret, record)?;
        let mut runs: Vec<_> = versions.iter().filter_map(|entry| known.find_run(entry.version)).cloned().collect();
        runs.dedup();
        runs.push((record.newest, author.clone()));
        view.put(key::Authors { secret }, &AuthorsRecord { runs });
    }
    Ok(())
}

impl State {
    pub fn authors(&self, secret: SecretId) -> Result<AuthorsRecord, RecordError> {
        Ok(self.read_control(key::Authors { secret })?.unwrap_or_default())
    }
}
