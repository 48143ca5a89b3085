//! Decides whether anything uses a secret. "Unused" needs a complete report from every node that could serve it.

use std::collections::{BTreeMap, BTreeSet};

use state::{RecordError, State, record::SecretRecord};
use types::{SecretId, StoreId};

use super::{HolderSurvey, Versions};
use crate::cluster::live::find_counted_domain;

/// The result of a question about use.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// The text says what shows the use.
    Used(String),
    Unused,
    /// The text says which evidence is missing.
    Unknown(String),
}

/// Tells for many secrets whether they have a holder, certain or not.
pub(crate) struct HeldSecrets {
    survey: HolderSurvey,
    listed: BTreeSet<SecretId>,
    /// For each store, where the survey has instances that hold all of it.
    stores: BTreeMap<StoreId, Vec<InstanceIndex>>,
}

struct InstanceIndex {
    node: usize,
    instance: usize,
}

impl HeldSecrets {
    pub(crate) fn new(survey: HolderSurvey) -> Self {
        let mut listed = BTreeSet::new();
        let mut stores = BTreeMap::<_, Vec<_>>::new();
        for (node, surveyed) in survey.nodes.iter().enumerate() {
            for (instance, reported) in surveyed.list_instances().iter().enumerate() {
                listed.extend(reported.versions.iter().map(|held| held.secret));
                for store in &reported.stores {
                    stores.entry(store.id).or_default().push(InstanceIndex { node, instance });
                }
            }
        }
        Self { survey, listed, stores }
    }

    pub(crate) fn judge(&self, state: &State, secret: SecretId, record: &SecretRecord) -> Result<Use, RecordError> {
        let holds_store = |index: &InstanceIndex| {
            let node = &self.survey.nodes[index.node];
            node.find_in_store(&self.survey, &node.list_instances()[index.instance], secret, record).is_some()
        };
        if self.listed.contains(&secret) || self.stores.get(&record.store).into_iter().flatten().any(holds_store) {
            return Ok(Use::Used("it has a holder".to_owned()));
        }

        let domain = find_counted_domain(state, record.store);
        let gap = self.survey.list_gaps(state, secret, record, Versions::All, domain.as_ref()).next().transpose()?;
        Ok(gap.map_or(Use::Unused, |gap| Use::Unknown(format!("{}: {}", gap.node, gap.reason))))
    }
}
